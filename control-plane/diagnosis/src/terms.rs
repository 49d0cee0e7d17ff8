//! Advice uses the terms of the file that the user has written.

use copepod_api::{Object, compose::PROJECT_LABEL};

/// Returns whether an object was converted from a Compose file, or is a pod of such a workload.
pub fn is_of_compose(object: &Object) -> bool {
    object.meta.labels.contains_key(PROJECT_LABEL)
}

/// Chooses between the advice for a manifest and that for a Compose file.
pub fn in_own_terms<T>(object: &Object, for_manifest: T, for_compose: T) -> T {
    if is_of_compose(object) { for_compose } else { for_manifest }
}

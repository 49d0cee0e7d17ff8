//! Reports the `external` volumes of Compose projects that the namespace does not have.

use std::collections::BTreeSet;

use copepod_api::{
    compose::pod_template,
    json::{list_at, text_at},
};
use serde_json::Value;

use crate::manifest::ObjectManifest;

const CLAIM: &str = "PersistentVolumeClaim";

/// Returns a warning for each missing PVC. It is not an error, because a script may create the PVC after the apply.
pub(super) fn warnings(manifests: &[ObjectManifest], live: &[Value]) -> BTreeSet<String> {
    let existing = live.iter().filter(|it| text_at(it, "kind") == CLAIM).map(|it| text_at(it, "metadata.name"));
    let applied = manifests.iter().filter(|it| it.kind.name == CLAIM).map(|it| it.name.as_str());
    let known: BTreeSet<&str> = existing.chain(applied).collect();

    let mut warnings = BTreeSet::new();
    for manifest in manifests.iter().filter(|it| it.is_of_compose() && it.kind.name != "Secret") {
        let workload = manifest.value();
        for volume in list_at(pod_template(&workload), "spec.volumes") {
            let name = text_at(volume, "persistentVolumeClaim.claimName");
            if !name.is_empty() && !known.contains(name) {
                warnings.insert(format!(
                    "the external volume {name} does not exist, and its services cannot start until you create it: \
                     copepod create volume {name} -n {}",
                    manifest.namespace
                ));
            }
        }
    }
    warnings
}

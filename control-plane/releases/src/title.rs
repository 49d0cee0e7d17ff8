//! Chooses the name under which people see a project that nobody has named.
//!
//! The stored name of such a project is derived from a path, as in `helloyaml-ba777e`. It stays the project's key.

use std::collections::BTreeSet;

use copepod_api::{
    Key,
    json::text_at,
    projects::{ApplySetName, ObjectOwner},
    releases::{ReleaseHistory, ReleasedObject},
    resource::JOBS,
};
use copepod_store::View;
use serde_json::Value;

use crate::{ReleaseDraft, images};

/// Returns the title of a release. It is empty if the project is shown by its stored name.
pub fn choose(view: &View, draft: &ReleaseDraft) -> String {
    let ReleaseDraft { namespace, history, spec, content, .. } = draft;
    if content.manifests.iter().any(|manifest| names_project(manifest, &spec.project)) {
        return String::new();
    }

    // A release of a single file lists that file's objects first, which must not change the title.
    let members = spec.objects.iter().zip(&content.manifests);
    let first = members.min_by_key(|(object, manifest)| {
        let is_previous = titles(object, manifest).iter().any(|title| title == history.shown_name());
        (!images::has_template(&object.resource()), !is_previous, object.resource() == JOBS)
    });
    let Some((object, manifest)) = first else { return String::new() };

    let applied: BTreeSet<Key> = draft.targets().into_keys().collect();
    let histories = crate::histories(view, Some(namespace.as_str()));
    let mut taken = BTreeSet::new();
    for other in histories.iter().filter(|other| !is_absorbed(other, &applied)) {
        if let Some(newest) = other.newest().filter(|newest| newest.spec.project != spec.project) {
            taken.extend([newest.spec.project.as_str(), newest.spec.shown_name()]);
        }
    }
    titles(object, manifest).into_iter().find(|title| !taken.contains(title.as_str())).unwrap_or_default()
}

/// Returns whether a manifest shows that a person chose the project's name.
fn names_project(manifest: &Value, project: &str) -> bool {
    match ObjectOwner::of_manifest(manifest) {
        Some(ObjectOwner::Compose(_)) => true,
        Some(ObjectOwner::Set(set)) => ApplySetName::parse(&set).plain_project().as_deref() == Some(project),
        Some(ObjectOwner::Files { .. }) | None => false,
    }
}

/// Returns the titles that an object can give its project, the preferred one first.
fn titles(object: &ReleasedObject, manifest: &Value) -> Vec<String> {
    let label = format!("{}/{}", text_at(manifest, "kind").to_lowercase(), object.name);
    if images::has_template(&object.resource()) { vec![object.name.clone(), label] } else { vec![label] }
}

/// Returns whether a project of single files loses all its objects to this release, which ends it and frees its title.
fn is_absorbed(history: &ReleaseHistory, applied: &BTreeSet<Key>) -> bool {
    let Some(newest) = history.newest() else { return false };
    let mut keys = newest.spec.objects.iter().map(|object| object.key(&newest.metadata.namespace));
    history.is_of_single_files() && keys.all(|key| applied.contains(&key))
}

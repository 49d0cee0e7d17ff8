//! Decides whether an object that a release lists has since been taken by another project.
//!
//! The project label of an object identifies its owner. Without that label, its apply set does.

use std::collections::BTreeSet;

use copepod_api::{Key, compose::PROJECT_LABEL, json::at, releases::APPLY_SET};
use copepod_store::View;
use serde_json::Value;

/// The project labels and apply sets that identify one project.
pub struct ProjectMarks {
    projects: BTreeSet<String>,
    sets: BTreeSet<String>,
}

impl ProjectMarks {
    pub fn new<'a>(project: &str, manifests: impl IntoIterator<Item = &'a Value>) -> ProjectMarks {
        let mut marks =
            ProjectMarks { projects: BTreeSet::from([project.to_owned()]), sets: BTreeSet::from([project.to_owned()]) };

        for manifest in manifests {
            marks.projects.extend(at(manifest, "metadata.labels")[PROJECT_LABEL].as_str().map(str::to_owned));
            marks.sets.extend(at(manifest, "metadata.annotations")[APPLY_SET].as_str().map(canonical_set));
        }
        marks
    }

    /// Returns whether the object exists and belongs to another project.
    pub fn is_taken(&self, view: &View, key: &Key) -> bool {
        let Some(object) = view.object(key) else { return false };
        if let Some(project) = object.meta.labels.get(PROJECT_LABEL) {
            return !self.projects.contains(project);
        }

        object.meta.annotations.get(APPLY_SET).is_some_and(|set| !self.sets.contains(&canonical_set(set)))
    }
}

/// The sets `prod:shop/k8s`, `prod:shop/k8s/**` and `prod:shop-k8s` are all the project `shop-k8s`.
fn canonical_set(set: &str) -> String {
    let name = set.split_once(':').map_or(set, |(_, name)| name);
    name.trim_end_matches("/**").replacen('/', "-", 1)
}

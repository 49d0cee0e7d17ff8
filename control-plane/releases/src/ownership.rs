//! Decides which of the objects that a release lists still belong to its project, and which other projects need.

use std::collections::BTreeSet;

use copepod_api::{
    Key,
    json::{at, text_at},
    projects::{ApplySetName, ObjectOwner},
    releases::{APPLY_SET, ReleaseHistory},
    request::managers::CLI_MANAGER,
    resource::NAMESPACES,
};
use copepod_store::View;
use serde_json::Value;

/// Returns whether an entry of `managedFields` belongs to `copepod apply`.
pub fn is_own_apply(entry: &Value) -> bool {
    text_at(entry, "manager") == CLI_MANAGER && text_at(entry, "operation") == "Apply"
}

/// The names under which objects record one project.
pub struct ProjectMarks {
    labels: BTreeSet<String>,
    sets: BTreeSet<String>,
}

impl ProjectMarks {
    /// A project can have two names, because manifests beside a Compose file record only their common apply set.
    pub fn new<'a>(project: &str, manifests: impl IntoIterator<Item = &'a Value>) -> ProjectMarks {
        let mut labels = BTreeSet::from([project.to_owned()]);
        let mut sets = labels.clone();
        for manifest in manifests {
            if let Some(ObjectOwner::Compose(label)) = ObjectOwner::of_manifest(manifest) {
                let set = at(manifest, "metadata.annotations")[APPLY_SET].as_str();
                labels.insert(label);
                sets.extend(set.map(|set| ApplySetName::parse(set).project()));
            }
        }
        ProjectMarks { labels, sets }
    }

    /// Returns whether the object exists and belongs to another project.
    pub fn is_taken(&self, view: &View, key: &Key) -> bool {
        match view.object(key).and_then(|object| ObjectOwner::of(object)) {
            Some(ObjectOwner::Compose(label)) => !self.labels.contains(&label),
            Some(owner) => !self.sets.contains(&owner.project()),
            None => false,
        }
    }
}

/// Returns the shown name of another project that has this object in its files, and a workload that may need it.
pub fn other_user_among(view: &View, histories: &[ReleaseHistory], project: &str, key: &Key) -> Option<String> {
    for history in histories {
        let Some(live) = history.live().filter(|live| live.spec.project != project && history.shares(key)) else {
            continue;
        };

        let mut workloads = live.spec.objects.iter().filter(|object| !object.images.is_empty());
        if workloads.any(|it| project_of(view, &it.key(&live.metadata.namespace)).as_ref() == Some(&live.spec.project))
        {
            return Some(history.shown_name().to_owned());
        }
    }
    None
}

/// Returns whether a project of single files has no object left. Its releases are then deleted, or a script that pipes
/// Jobs with new names into `apply` would collect projects without limit.
pub fn has_ended(view: &View, history: &ReleaseHistory) -> bool {
    if !history.is_of_single_files() || history.migrating().is_some() {
        return false;
    }

    history.all().iter().all(|release| {
        let marks = ProjectMarks::new(&release.spec.project, []);
        let mut keys = release.spec.objects.iter().map(|object| object.key(&release.metadata.namespace));
        keys.all(|key| key.resource == NAMESPACES || view.object(&key).is_none() || marks.is_taken(view, &key))
    })
}

fn project_of(view: &View, key: &Key) -> Option<String> {
    Some(ObjectOwner::of(view.object(key)?)?.project())
}

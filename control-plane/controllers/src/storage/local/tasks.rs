//! What nodes have to do for clones and snapshots, and what is written when they have answered. The leader carries the
//! tasks to them (`storage/src/local_copies.rs`). Each may be done twice.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Request, Timestamp,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{self, COPY_ERROR_ANNOTATION, DISPOSABLE_ANNOTATION},
    resource::PERSISTENT_VOLUMES,
    time,
};
use copepod_store::View;
use serde_json::json;

use super::{
    clones::{CloneSource, SOURCE_ANNOTATION},
    snapshots::{self, SNAPSHOT_CONTENTS},
    user,
};
use crate::requests;

#[derive(Clone)]
pub struct LocalTask {
    /// The new volume, or the content of the snapshot.
    pub object: Arc<Object>,
    pub node: String,
    /// The directory to make or to remove.
    pub handle: String,
    /// The directory to copy; `None` to remove.
    pub source: Option<String>,
    /// The claim whose pods write to the source.
    pub claim: Option<Key>,
    size: i64,
}

impl LocalTask {
    pub fn all(view: &View) -> Vec<LocalTask> {
        let volumes = view.objects(&PERSISTENT_VOLUMES, None).filter(|volume| !volume.meta.is_terminating());
        let mut tasks: Vec<LocalTask> = volumes.filter_map(|volume| LocalTask::of_clone(view, volume)).collect();
        for content in view.objects(&SNAPSHOT_CONTENTS, None).filter(|content| snapshots::is_local(content)) {
            // A snapshot stays while a clone of it is not filled.
            let is_needed = |task: &LocalTask| tasks.iter().any(|clone| clone.source.as_ref() == Some(&task.handle));
            let task = LocalTask::of_content(view, content).filter(|task| task.source.is_some() || !is_needed(task));
            tasks.extend(task);
        }
        tasks
    }

    /// Returns the tasks in the groups that a node does at one moment. Only a preview's copies share a group.
    ///
    /// Each attempt may pause the parent, so a preview's failed copy is left out until a renewal removes its error.
    pub fn groups(view: &View) -> Vec<Vec<LocalTask>> {
        let mut groups: Vec<Vec<LocalTask>> = Vec::new();
        for task in LocalTask::all(view) {
            if task.is_of_parent() && task.object.meta.annotations.contains_key(COPY_ERROR_ANNOTATION) {
                continue;
            }
            match groups.iter_mut().find(|group| group[0].is_copied_with(&task)) {
                Some(group) => group.push(task),
                None => groups.push(vec![task]),
            }
        }
        groups
    }

    /// Returns the namespace of the claim or the VolumeSnapshot that the task is for.
    pub fn namespace(&self) -> &str {
        let owner = if self.makes_volume() { "claimRef" } else { "volumeSnapshotRef" };
        self.object.value()["spec"][owner]["namespace"].as_str().unwrap_or_default()
    }

    /// Returns whether a directory has to stay on its node for this task. A preview's copy follows its source instead,
    /// so that a pull request cannot block a drain.
    pub fn holds(&self, handle: &str) -> bool {
        self.source.as_deref() == Some(handle) && !self.is_of_parent()
    }

    /// Returns whether this copies a volume of a parent into its preview.
    pub fn is_of_parent(&self) -> bool {
        self.object.meta.annotations.contains_key(DISPOSABLE_ANNOTATION)
            && self.claim.as_ref().is_some_and(|source| source.namespace() != self.namespace())
    }

    fn is_copied_with(&self, other: &LocalTask) -> bool {
        self.node == other.node && self.is_of_parent() && other.is_of_parent() && self.namespace() == other.namespace()
    }

    fn of_clone(view: &View, volume: &Arc<Object>) -> Option<LocalTask> {
        let source = volume.meta.annotations.get(SOURCE_ANNOTATION)?;
        let CloneSource { node, handle, .. } = CloneSource::of(&volume.decoded().ok()?)?;
        let claim = claim_of(view, source);
        Some(LocalTask { object: volume.clone(), node, handle, source: Some(source.to_owned()), claim, size: 0 })
    }

    fn of_content(view: &View, content: &Arc<Object>) -> Option<LocalTask> {
        let ((node, handle), value) = (snapshots::place(content)?, content.value());
        let (node, handle) = (node.to_owned(), handle.to_owned());
        let removal = LocalTask { object: content.clone(), node, handle, source: None, claim: None, size: 0 };
        if content.meta.is_terminating() {
            let is_due = snapshots::is_held(content)
                && value["spec"]["deletionPolicy"] == "Delete"
                && !snapshots::has_snapshot(view, content);
            return is_due.then_some(removal);
        }
        let source =
            value["spec"]["source"]["volumeHandle"].as_str().filter(|_| value["status"]["readyToUse"] != true)?;
        let size = snapshots::source_volume(view, content).map_or(0, |volume| volume.size.value());
        Some(LocalTask { source: Some(source.to_owned()), claim: claim_of(view, source), size, ..removal })
    }

    pub fn makes_volume(&self) -> bool {
        self.object.key.resource == PERSISTENT_VOLUMES
    }

    /// Records the node's answer on the object as it is in `view`; `None` if there is nothing new.
    pub fn finish(&self, view: &View, failure: Option<&str>, now: Timestamp) -> Option<Request> {
        let object = view.object(&self.object.key).filter(|object| object.meta.uid == self.object.meta.uid)?;
        let annotate =
            |annotations| requests::patch(&user(), object, json!({"metadata": {"annotations": annotations}}));
        match (self.makes_volume(), failure) {
            (true, None) => Some(annotate(json!({SOURCE_ANNOTATION: null, COPY_ERROR_ANNOTATION: null}))),
            (true, Some(why)) => (object.meta.annotations.get(COPY_ERROR_ANNOTATION) != Some(why))
                .then(|| annotate(json!({COPY_ERROR_ANNOTATION: why}))),
            (false, None) if self.source.is_none() => snapshots::release(object),
            (false, None) => {
                let status = json!({
                    "readyToUse": true, "error": null, "snapshotHandle": format!("{}/{}", self.node, self.handle),
                    "creationTime": now.as_nanosecond() as i64, "restoreSize": self.size,
                });
                Some(snapshots::status_patch(object, status))
            }
            (false, Some(why)) => (object.value()["status"]["error"]["message"] != why).then(|| {
                snapshots::status_patch(object, json!({"error": {"message": why, "time": time::rfc3339(now)}}))
            }),
        }
    }
}

fn claim_of(view: &View, handle: &str) -> Option<Key> {
    let is_it = |volume: &PersistentVolume| CloneSource::of(volume).is_some_and(|it| it.handle == handle);
    persistent_volumes::claim_of_volume(&*view.list::<PersistentVolume>(None).find(|volume| is_it(volume))?)
}

#[cfg(test)]
mod tests {
    use copepod_api::RequestAction;

    use super::*;
    use crate::fixture::ControllerFixture;

    #[test]
    fn files_are_removed_although_the_usual_controller_has_replaced_our_finalizer() {
        let mut world = ControllerFixture::read("node n1");
        let content = json!({
            "metadata": {
                "annotations": {"local.copepod.io/place": "n1/snapshot-1"}, "deletionTimestamp": "2001-09-09T01:46:40Z",
                "finalizers": ["snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection", "example.org/other"],
            },
            "spec": {"driver": persistent_volumes::LOCAL_PROVISIONER, "deletionPolicy": "Delete"},
        });
        world.create(snapshots::GROUP, "volumesnapshotcontents", "VolumeSnapshotContent", "", "c", content);
        let [task] = &LocalTask::all(&world.view)[..] else { panic!("not one task") };
        assert_eq!((&*task.node, &*task.handle, &task.source), ("n1", "snapshot-1", &None));
        let released = task.finish(&world.view, None, Timestamp::UNIX_EPOCH).unwrap();
        let RequestAction::Patch { patch: copepod_api::Patch::Merge(patch) } = released.action else { panic!() };
        assert_eq!(patch["metadata"]["finalizers"], json!(["example.org/other"]));
    }
}

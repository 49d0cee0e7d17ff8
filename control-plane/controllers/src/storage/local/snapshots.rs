//! VolumeSnapshots of local volumes, where their definitions are installed. Those of other drivers are left alone.
//!
//! This gives a snapshot its VolumeSnapshotContent, shows the content's status on it, and deletes the content with it.
//! The usual snapshot controller does the same under the same name, so either may come first. Towards the content,
//! this and `tasks` are what a driver's sidecar is.

use std::sync::Arc;

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Quantity, RequestAction, Resource, Timestamp,
    json::set_field,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    persistent_volumes::{FILES_FINALIZER, LOCAL_PROVISIONER},
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
    time,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use super::{clones::CloneSource, text, user};
use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "local-snapshot-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

pub(super) const GROUP: &str = "snapshot.storage.k8s.io";
pub const SNAPSHOTS: Resource = Resource::known(GROUP, "volumesnapshots");
pub const SNAPSHOT_CONTENTS: Resource = Resource::known(GROUP, "volumesnapshotcontents");
const CLASSES: Resource = Resource::known(GROUP, "volumesnapshotclasses");

const DEFAULT_CLASS_ANNOTATION: &str = "snapshot.storage.kubernetes.io/is-default-class";

/// The usual controller adds it to a content, and leaves it to the driver's sidecar to remove it.
const BOUND_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";

/// On a content, from before anything is copied: its node and its directory, as `NODE/DIRECTORY`.
const PLACE_ANNOTATION: &str = "local.copepod.io/place";

fn all(view: &View) -> Vec<Key> {
    view.objects(&SNAPSHOTS, None).chain(view.objects(&SNAPSHOT_CONTENTS, None)).map(|it| it.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (object, key) = (&event.object, &event.object.key);
    match &key.resource {
        own if *own == SNAPSHOTS => vec![key.clone(), content_key(object)],
        own if *own == SNAPSHOT_CONTENTS => vec![key.clone(), snapshot_key(object)],
        own if *own == PERSISTENT_VOLUME_CLAIMS => {
            let snapshots = view.objects(&SNAPSHOTS, Some(key.namespace()));
            snapshots.filter(|it| source_claim(it) == key.name()).map(|it| it.key.clone()).collect()
        }
        own if *own == CLASSES || *own == NODES && event.kind == WatchEventKind::Deleted => all(view),
        _ => Vec::new(),
    }
}

fn source_claim(snapshot: &Object) -> &str {
    text(&snapshot.value()["spec"]["source"]["persistentVolumeClaimName"])
}

fn content_key(snapshot: &Object) -> Key {
    let named = snapshot.value()["spec"]["source"]["volumeSnapshotContentName"].as_str();
    Key::new(SNAPSHOT_CONTENTS, "", named.map_or_else(|| format!("snapcontent-{}", snapshot.meta.uid), str::to_owned))
}

fn snapshot_key(content: &Object) -> Key {
    let reference = &content.value()["spec"]["volumeSnapshotRef"];
    Key::new(SNAPSHOTS, text(&reference["namespace"]), text(&reference["name"]))
}

pub(super) fn is_local(content: &Object) -> bool {
    content.value()["spec"]["driver"] == LOCAL_PROVISIONER
}

/// Anybody may name any content in a snapshot, so the content must name the snapshot too.
fn is_bound(snapshot: &Object, content: &Object) -> bool {
    snapshot_key(content) == snapshot.key && content.value()["spec"]["volumeSnapshotRef"]["uid"] == snapshot.meta.uid
}

/// The node and the directory of a content.
pub fn place(content: &Object) -> Option<(&str, &str)> {
    content
        .meta
        .annotations
        .get(PLACE_ANNOTATION)?
        .split_once('/')
        .filter(|(_, handle)| handle.starts_with("snapshot-"))
}

/// Returns the PVC that a content is a snapshot of, as `NAMESPACE/NAME`, while its VolumeSnapshot exists.
pub fn claim_label(view: &View, content: &Object) -> Option<String> {
    let snapshot = view.object(&snapshot_key(content)).filter(|snapshot| is_bound(snapshot, content))?;
    let claim = source_claim(snapshot);
    (!claim.is_empty()).then(|| format!("{}/{claim}", snapshot.key.namespace()))
}

/// Whether the snapshot of a content is there, and stays.
pub(super) fn has_snapshot(view: &View, content: &Object) -> bool {
    view.object(&snapshot_key(content)).is_some_and(|it| is_bound(it, content) && !it.meta.is_terminating())
}

/// The volume that a content is to be a copy of.
pub(super) fn source_volume(view: &View, content: &Object) -> Option<CloneSource> {
    let handle = text(&content.value()["spec"]["source"]["volumeHandle"]);
    view.list::<PersistentVolume>(None).filter_map(|volume| CloneSource::of(&volume)).find(|it| it.handle == handle)
}

pub(super) fn as_source(view: &View, namespace: &str, name: &str) -> Option<CloneSource> {
    let snapshot = view.object(&Key::new(SNAPSHOTS, namespace, name)).filter(|it| !it.meta.is_terminating())?;
    let content = view.object(&content_key(snapshot)).filter(|it| is_local(it) && is_bound(snapshot, it))?;
    let status = &content.value()["status"];
    let (node, handle) = place(content).filter(|_| status["readyToUse"] == true && !content.meta.is_terminating())?;
    let size = Quantity::from_bytes(status["restoreSize"].as_i64().unwrap_or_default());
    Some(CloneSource { node: node.to_owned(), handle: handle.to_owned(), size })
}

/// Whether a finalizer waits for a content's files to go. Either one counts: the usual controller writes its own over ours when it
/// has seen the content without any.
pub(super) fn is_held(content: &Object) -> bool {
    content.meta.finalizers().iter().any(|name| waits_for_files(name))
}

fn waits_for_files(finalizer: &str) -> bool {
    finalizer == FILES_FINALIZER || finalizer == BOUND_FINALIZER
}

/// Lets a content go.
pub(super) fn release(content: &Object) -> Option<copepod_api::Request> {
    let left: Vec<&String> = content.meta.finalizers().iter().filter(|name| !waits_for_files(name)).collect();
    is_held(content).then(|| requests::patch(&user(), content, json!({"metadata": {"finalizers": left}})))
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    match view.object(key) {
        Some(content) if key.resource == SNAPSHOT_CONTENTS && is_local(content) => of_content(&mut plan, view, content),
        Some(snapshot) if key.resource == SNAPSHOTS && !snapshot.meta.is_terminating() => {
            match view.object(&content_key(snapshot)) {
                Some(content) if is_local(content) => show_content(&mut plan, snapshot, content),
                Some(_) => (),
                None => create_content(&mut plan, view, snapshot),
            }
        }
        _ => (),
    }
    plan
}

fn create_content(plan: &mut Plan, view: &View, snapshot: &Arc<Object>) {
    let claim = view.get::<PersistentVolumeClaim>(snapshot.key.namespace(), source_claim(snapshot));
    let Some(source) =
        claim.and_then(|claim| CloneSource::of(&*view.bound_volume(claim.key().namespace(), claim.key().name())?))
    else {
        return plan
            .because("the source is not a PVC with a local volume; other drivers need their own snapshot controller");
    };
    let mut fail = |message: String| {
        let status = json!({"readyToUse": false, "error": {"message": message}});
        let is_told =
            snapshot.value()["status"]["error"].is_object() && snapshot.value()["status"]["readyToUse"] == false;
        plan.requests.extend(requests::set_status_fields(&user(), snapshot, &status).filter(|_| !is_told));
    };
    // A second content would have later data under the old name.
    if !snapshot.value()["status"]["boundVolumeSnapshotContentName"].is_null() {
        return fail("its VolumeSnapshotContent was deleted".to_owned());
    }
    let named = snapshot.value()["spec"]["volumeSnapshotClassName"].as_str();
    let class =
        view.objects(&CLASSES, None).filter(|class| class.value()["driver"] == LOCAL_PROVISIONER).find(|class| {
            named.map_or(class.meta.annotations.get(DEFAULT_CLASS_ANNOTATION) == Some("true"), |name| {
                class.key.name() == name
            })
        });
    if let (Some(name), None) = (named, class) {
        return fail(format!("spec.volumeSnapshotClassName: {name} is not a class of the driver {LOCAL_PROVISIONER}"));
    }
    let key = content_key(snapshot);
    let mut spec = json!({
        "driver": LOCAL_PROVISIONER, "source": {"volumeHandle": source.handle}, "sourceVolumeMode": "Filesystem",
        "deletionPolicy": class.map_or("Delete", |class| text(&class.value()["deletionPolicy"])),
        "volumeSnapshotRef": {
            "apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshot", "namespace": snapshot.key.namespace(),
            "name": snapshot.key.name(), "uid": snapshot.meta.uid,
        },
    });
    if let Some(class) = class {
        set_field(&mut spec, ["volumeSnapshotClassName"], json!(class.key.name()));
    }
    let object = json!({"apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshotContent", "metadata": {"name": key.name()}, "spec": spec});
    let mut request = requests::request_for(&user(), snapshot, RequestAction::Create { object });
    (request.target.resource, request.target.namespace, request.target.name) =
        (SNAPSHOT_CONTENTS, "".into(), key.name().into());
    plan.push(request);
}

fn show_content(plan: &mut Plan, snapshot: &Object, content: &Object) {
    if !is_bound(snapshot, content) {
        // An administrator has made the content for a snapshot of this name.
        if snapshot_key(content) == snapshot.key
            && text(&content.value()["spec"]["volumeSnapshotRef"]["uid"]).is_empty()
        {
            plan.push(requests::patch(
                &user(),
                content,
                json!({"spec": {"volumeSnapshotRef": {"uid": snapshot.meta.uid}}}),
            ));
        }
        return plan.because("its VolumeSnapshotContent is for another snapshot");
    }
    let (own, before) = (&content.value()["status"], &snapshot.value()["status"]);
    let taken = own["creationTime"].as_i64().and_then(|at| Timestamp::from_nanosecond(at.into()).ok());
    let status = json!({
        "boundVolumeSnapshotContentName": content.key.name(), "readyToUse": own["readyToUse"] == true,
        "creationTime": taken.map(time::rfc3339), "error": own["error"],
        "restoreSize": own["restoreSize"].as_i64().map(|size| Quantity::from_bytes(size).to_string()),
    });
    // Only these are compared, so that two controllers do not take turns over how the rest is spelled.
    let differs = |field: &str| status[field] != before[field];
    let has_new_error = status["error"].is_object() && status["error"]["message"] != before["error"]["message"];
    if differs("boundVolumeSnapshotContentName") || differs("readyToUse") || has_new_error {
        plan.push(status_patch(snapshot, status));
    }
}

pub(super) fn status_patch(object: &Object, status: Value) -> copepod_api::Request {
    requests::patch_status(&user(), object, json!({ "status": status }))
}

fn of_content(plan: &mut Plan, view: &View, content: &Object) {
    let spec = &content.value()["spec"];
    let is_deleted = spec["deletionPolicy"] == "Delete";
    if content.meta.is_terminating() {
        let has_files = place(content).is_some_and(|(node, _)| view.object(&Key::new(NODES, "", node)).is_some());
        match (has_snapshot(view, content), is_deleted && has_files) {
            (true, _) => plan.because("its VolumeSnapshot still exists"),
            (false, true) => plan.because("waiting for the node to delete the files"),
            (false, false) => plan.requests.extend(release(content)),
        }
    } else if is_deleted && !text(&spec["volumeSnapshotRef"]["uid"]).is_empty() && !has_snapshot(view, content) {
        plan.push(requests::delete(&user(), content, DeleteOptions::default()));
    } else if content.meta.annotations.get(PLACE_ANNOTATION).is_none() {
        let new =
            || source_volume(view, content).map(|source| format!("{}/snapshot-{}", source.node, content.meta.uid));
        let Some(place) = spec["source"]["snapshotHandle"].as_str().map(str::to_owned).or_else(new) else {
            return plan.because("the source volume no longer exists");
        };
        let mut finalizers = content.meta.finalizers().to_vec();
        finalizers.retain(|name| name != FILES_FINALIZER);
        finalizers.push(FILES_FINALIZER.to_owned());
        let metadata = json!({"finalizers": finalizers, "annotations": {PLACE_ANNOTATION: place}});
        plan.push(requests::patch(&user(), content, json!({ "metadata": metadata })));
    } else if spec["source"]["snapshotHandle"].is_string() && content.value()["status"]["readyToUse"] != true {
        plan.push(status_patch(
            content,
            json!({"readyToUse": true, "snapshotHandle": spec["source"]["snapshotHandle"]}),
        ));
    }
}

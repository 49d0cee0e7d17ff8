//! Claims of the local class that begin as a copy of a claim or of a snapshot of their namespace.
//!
//! The volume is created first, on the node of the source and with the source's directory in an annotation, so that
//! whatever is copied has an object that removes it. The claim is bound when the leader has had it copied (`tasks`).

use copepod_api::{
    Key, Quantity, Request, TypedObject,
    k8s_openapi::api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim},
        storage::v1::StorageClass,
    },
    persistent_volumes::{self, COPY_ERROR_ANNOTATION, LOCAL_PROVISIONER},
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
};
use copepod_store::{View, WatchEvent};
use serde_json::Value;

use super::{is_directory, new_volume, snapshots, text, volume_name};

/// On a volume, until it is filled: the directory of its node to copy.
pub(super) const SOURCE_ANNOTATION: &str = "local.copepod.io/source";

/// What a claim with a source waits for.
pub enum CloneProgress {
    /// Volumes have to be created or deleted first.
    Write(Vec<Request>),
    Copying(String),
    Failed(String),
}

/// A directory that can be copied.
pub(super) struct CloneSource {
    pub node: String,
    pub handle: String,
    pub size: Quantity,
}

fn source_of(claim: &Value) -> Option<&Value> {
    let source = ["dataSourceRef", "dataSource"].iter().map(|field| &claim["spec"][field]).find(|it| !it.is_null())?;
    let kind = (text(&source["apiGroup"]), text(&source["kind"]));
    [("", "PersistentVolumeClaim"), (snapshots::GROUP, "VolumeSnapshot")].contains(&kind).then_some(source)
}

/// The claims that may wait for the object of an event as their source.
pub fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource != PERSISTENT_VOLUME_CLAIMS && key.resource != snapshots::SNAPSHOTS {
        return Vec::new();
    }
    let claims = view.list::<PersistentVolumeClaim>(Some(key.namespace())).filter(|claim| {
        let Some(spec) = claim.spec.as_ref().filter(|spec| spec.volume_name.is_none()) else { return false };
        spec.data_source_ref
            .as_ref()
            .map(|it| &it.name)
            .or(spec.data_source.as_ref().map(|it| &it.name))
            .is_some_and(|name| name == key.name())
    });
    claims.map(|claim| claim.key().clone()).collect()
}

/// `None` for a claim that is no clone of the local class, and for one whose volume is filled.
pub fn progress(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> Option<CloneProgress> {
    let (source, spec) = (source_of(claim.object().value())?, claim.spec.as_ref()?);
    let class = view.get::<StorageClass>("", spec.storage_class_name.as_deref()?);
    if let Some(volume) = view.object(&Key::new(PERSISTENT_VOLUMES, "", volume_name(claim.uid()))) {
        volume.meta.annotations.get(SOURCE_ANNOTATION)?;
        return Some(match volume.meta.annotations.get(COPY_ERROR_ANNOTATION) {
            Some(why) => CloneProgress::Failed(format!("failed to copy the data source: {why}")),
            None => CloneProgress::Copying("copying the data source".to_owned()),
        });
    }
    let class = class.filter(|class| class.provisioner == LOCAL_PROVISIONER)?;
    let (namespace, name) = (claim.key().namespace(), text(&source["name"]));
    let found = match text(&source["kind"]) {
        _ if !["", namespace].contains(&text(&source["namespace"])) => Err("must be in the PVC's namespace"),
        "VolumeSnapshot" => {
            snapshots::as_source(view, namespace, name).ok_or("is not a ready snapshot of a local volume")
        }
        _ => claim_as_source(view, namespace, name).ok_or("is not a PVC that is bound to a local volume"),
    };
    Some(match found {
        _ if !is_directory(claim) => {
            CloneProgress::Failed("a clone requires a writable access mode and volumeMode Filesystem".to_owned())
        }
        Err(why) => CloneProgress::Failed(format!("spec.dataSource: {name} {why}")),
        Ok(CloneSource { size, .. }) if persistent_volumes::requested_size(claim) < size => CloneProgress::Failed(
            format!("spec.resources.requests.storage: must be at least {size}, the size of {name}"),
        ),
        Ok(it) => CloneProgress::Write(vec![new_volume(view, claim, &class, &it.node, Some(&it.handle))]),
    })
}

fn claim_as_source(view: &View, namespace: &str, name: &str) -> Option<CloneSource> {
    let claim = view.get::<PersistentVolumeClaim>(namespace, name).filter(|claim| !claim.meta().is_terminating())?;
    CloneSource::of(&*view.bound_volume(claim.key().namespace(), claim.key().name())?)
}

impl CloneSource {
    pub fn of(volume: &PersistentVolume) -> Option<CloneSource> {
        let spec = volume.spec.as_ref()?;
        let (node, handle) = persistent_volumes::local(spec)?;
        Some(CloneSource { node: node.to_owned(), handle: handle.to_owned(), size: persistent_volumes::size(spec) })
    }
}

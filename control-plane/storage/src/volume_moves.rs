//! Moves local volumes to another node, for as long as the client that asked is connected to the leader, or the drain
//! that asked lasts (`drains.rs`).
//!
//! | step | in the store | on the nodes |
//! |---|---|---|
//! | begin | the PVs get the move's id, and the target as a leftover | the target gets the pods' images |
//! | copy | | passes of a mirror (`archive/src/mirror.rs`), while the pods run |
//! | stop | the PVs get a hold, and the pods are evicted, in one transaction | |
//! | finish | | the last pass; the target syncs its copy and names it |
//! | switch | the PVs get the target's `nodeAffinity` and a new generation, lose id and hold, and have the source as a leftover | |
//! | arrive | the pods become ready, or another move takes the volumes back | the target records the generation |
//!
//! Every transaction of a move requires its id on the PVs, and `clean_up` removes the id of a move that does not run on
//! this leader. So after any failure, either the switch was committed or it never will be. Only then are the copies on
//! other nodes set aside, once the PV's own node has recorded the generation. No move is resumed.
//!
//! A move to the node of the standbys sends rounds in place of passes (`run/to_standby.rs`).

mod arrival;
mod clean_up;
mod drains;
pub(crate) mod images;
mod orders;
mod plan;
mod promoting;
mod relay;
mod returns;
mod rounds;
mod run;

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, Mutex},
};

pub use clean_up::clean_up;
use copepod_api::{
    DeleteOptions, Object, Request, User,
    json::set_field,
    k8s_openapi::api::core::v1::{PersistentVolume, Pod},
    persistent_volumes::LEFTOVERS_ANNOTATION,
};
use copepod_archive::{VolumeOperation, VolumePlace, VolumeTransfer};
use copepod_base::lock;
use copepod_store::ClusterStore;
pub use drains::move_for_drains;
pub(crate) use orders::OrderError;
pub(crate) use plan::take_room;
pub(crate) use promoting::{finish_promotion, hold_for_promotion};
pub(crate) use rounds::{GroupStandbys, RoundMeter};
pub(crate) use run::OnBudgetRefusal;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::backups::ClusterBackups;

pub struct VolumeMoves {
    pub(crate) backups: Arc<ClusterBackups>,
    /// The PVs and PVCs that a move, a clean-up, a survey or an adoption is working on.
    busy: Mutex<BTreeSet<String>>,
    freed: Notify,
}

pub(crate) struct VolumeReservation<'a>(&'a VolumeMoves, Vec<String>);

impl Drop for VolumeReservation<'_> {
    fn drop(&mut self) {
        lock(&self.0.busy).retain(|name| !self.1.contains(name));
        self.0.freed.notify_one();
    }
}

impl VolumeMoves {
    pub fn new(backups: Arc<ClusterBackups>) -> Arc<VolumeMoves> {
        Arc::new(VolumeMoves { backups, busy: Mutex::default(), freed: Notify::new() })
    }

    pub(crate) fn store(&self) -> &dyn ClusterStore {
        &*self.backups.store
    }

    pub(crate) fn reserve(&self, volumes: &[String]) -> Option<VolumeReservation<'_>> {
        let mut busy = lock(&self.busy);
        if volumes.iter().any(|name| busy.contains(name)) {
            return None;
        }
        busy.extend(volumes.iter().cloned());
        Some(VolumeReservation(self, volumes.to_vec()))
    }

    /// Asks a node about one of its directories.
    pub(crate) async fn ask<T>(&self, node: &str, handle: &str, operation: VolumeOperation) -> io::Result<T>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let (namespace, claim, place) =
            (String::new(), String::new(), VolumePlace::Local { handle: handle.to_owned() });
        self.backups
            .ask_node(node, VolumeTransfer { namespace, claim, place, operation, companions: Vec::new(), size: None })
            .await
    }
}

pub(crate) fn mover() -> User {
    User::system("system:controller:volume-mover")
}

/// Refused if the PV has changed since it was read.
pub(crate) fn patch_volume(volume: &Object, mut patch: Value) -> Request {
    set_field(&mut patch, ["metadata", "resourceVersion"], json!(volume.revision.to_string()));
    Request::merge::<PersistentVolume>(&mover(), "", volume.key.name(), patch)
}

pub(crate) fn delete_pod(pod: &Object) -> Request {
    let options = DeleteOptions { uid: Some(pod.meta.uid.clone()), ..DeleteOptions::default() };
    Request::delete::<Pod>(&mover(), pod.key.namespace(), pod.key.name(), options)
}

pub(crate) fn leftovers(volume: &Object) -> impl Iterator<Item = &str> {
    volume.meta.annotations.get(LEFTOVERS_ANNOTATION).into_iter().flat_map(|nodes| nodes.split(','))
}

/// The annotation's value with one node less and perhaps one more.
pub(crate) fn leftovers_with(volume: &Object, without: &str, with: Option<&str>) -> Option<String> {
    let nodes: BTreeSet<&str> = leftovers(volume).filter(|node| *node != without).chain(with).collect();
    (!nodes.is_empty()).then(|| Vec::from_iter(nodes).join(","))
}

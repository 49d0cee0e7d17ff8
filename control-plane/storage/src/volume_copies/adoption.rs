//! Gives a copy to a claim, which is created if it is missing.
//!
//! The claim carries `ADOPT_ANNOTATION` from the first step to the last. That holds its pods, and lets the next leader
//! finish the adoption. Whoever may write a claim can set it too, for the copies of that namespace's own claims.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use copepod_api::{
    DeleteOptions, Key, NodeReadiness, Object, Plan, Request, RequestAction, Status, StatusResult, Timestamp,
    TypedObject,
    json::set_field,
    k8s_openapi::api::{
        core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim},
        storage::v1::StorageClass,
    },
    persistent_volumes::{
        self, AWAITS_RESTORE_ANNOTATION, AWAITS_RESTORE_IF_LOST, HELD_ANNOTATION, LEFTOVERS_ANNOTATION,
        LOCAL_PROVISIONER, MOVE_ANNOTATION, SELECTED_NODE_ANNOTATION,
    },
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS},
    volume_copies::{
        ADOPT_ANNOTATION, CopyAdoption, CopyClaim, CopyOrder, CopyQuery, CopyRole, CopyState, StoredCopy,
        UNVERIFIED_ANNOTATION, VolumeRecord,
    },
};
use copepod_backup::ADOPTED_FROM_ANNOTATION;
use copepod_base::task;
use copepod_controllers::{ControllerEvent, record_repeated_event, storage::claim_users};
use copepod_store::View;
use futures::{StreamExt, stream::FuturesUnordered};
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::{
    inventory::{CopyInventory, CopyUsers, conflict},
    treatment::{bound_claim, node_key, switch_patch},
};
use crate::volume_moves::{VolumeMoves, delete_pod, leftovers_with, mover, patch_volume};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// For pods to stop, and for controllers and nodes to act.
const STEP_MAX: Duration = Duration::from_secs(600);

/// After an adoption that a claim asks for could not be made yet.
const RETRY: Duration = Duration::from_secs(3);

/// So many claims are served at once. Each asks all nodes.
const ADOPTIONS_AT_ONCE: usize = 8;

struct Adoption<'a> {
    moves: &'a VolumeMoves,
    copy: StoredCopy,
    claim: Key,
    tell: &'a (dyn Fn(String) + Sync),
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AdoptionOptions {
    /// The leader only says whether it would.
    pub dry_run: bool,
    /// The user has named a PV, and not this copy.
    pub only_last_files: bool,
}

/// Returns what has happened. `tell` gets the steps.
pub async fn adopt_for_admin(
    moves: &VolumeMoves,
    request: &CopyAdoption,
    AdoptionOptions { dry_run, only_last_files }: AdoptionOptions,
    tell: &(dyn Fn(String) + Sync),
) -> StatusResult<String> {
    let claim = Key::new(PERSISTENT_VOLUME_CLAIMS, request.namespace.as_str(), request.claim.as_str());
    let view = moves.store().linearizable_view().await?;
    let copy = CopyInventory::of_all(moves, &view, &CopyQuery::default()).await.find(&request.id)?.clone();
    if only_last_files && !may_be_last_files(&copy) {
        let StoredCopy { id, handle, .. } = &copy;
        return Err(conflict(format!(
            "it lacks the last writes to PV {handle}; if the PVC lacks its data, restore it from a backup, or name the \
             id {id} to take this older copy"
        )));
    }
    if dry_run {
        return Adoption { moves, copy, claim, tell }.preview(&view);
    }
    let began = Instant::now();
    let _reserved = loop {
        match moves.reserve(&[claim.to_string()]) {
            Some(reserved) => break reserved,
            None if began.elapsed() > RETRY => return Err(conflict("the PVC is adopting a copy already".to_owned())),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    Adoption { moves, copy, claim, tell }.run().await
}

/// Serves the claims that ask for a copy.
pub(super) async fn run(moves: &VolumeMoves) {
    let turns = tokio::sync::Semaphore::new(ADOPTIONS_AT_ONCE);
    let (store, mut under_way, mut served) = (moves.store(), FuturesUnordered::new(), BTreeSet::new());
    loop {
        let view = store.view();
        let mut events = store.watch(Some(PERSISTENT_VOLUME_CLAIMS), view.revision());
        for claim in view.objects(&PERSISTENT_VOLUME_CLAIMS, None) {
            let asks = claim.meta.annotations.contains_key(ADOPT_ANNOTATION) && !claim.meta.is_terminating();
            if asks && served.insert(claim.key.clone()) {
                under_way.push(serve(moves, &turns, claim.key.clone()));
            }
        }
        drop(view);
        tokio::select! {
            Some(key) = under_way.next(), if !under_way.is_empty() => drop(served.take(&key)),
            _ = events.next() => (),
        }
    }
}

async fn serve(moves: &VolumeMoves, turns: &tokio::sync::Semaphore, claim: Key) -> Key {
    let turn = turns.acquire().await;
    let served = task::contain_async("volume adoption", &claim, serve_now(moves, &claim)).await;
    drop(turn);
    if let Ok(Err(status)) = served {
        // A refusal is final. Whatever else has failed is tried again.
        let is_final = status.code() == 409;
        let next = if is_final { "the PVC goes on without it" } else { "it is tried again" };
        let message = format!("failed to adopt a copy: {}; {next}", status.message());
        let (view, mut plan) = (moves.store().view(), Plan::nothing());
        if let Some(object) = view.object(&claim) {
            let event = ControllerEvent { kind: "Warning", reason: "FailedAdoption", message };
            record_repeated_event(&mut plan, &view, &mover(), object, event, Timestamp::now());
            plan.requests.extend(is_final.then(|| annotate(&claim, json!({ADOPT_ANNOTATION: null}))));
        }
        if !plan.requests.is_empty() {
            drop(moves.store().submit(plan.requests).await);
        }
    }
    tokio::time::sleep(RETRY).await;
    claim
}

async fn serve_now(moves: &VolumeMoves, claim: &Key) -> StatusResult<()> {
    let Some(_reserved) = moves.reserve(&[claim.to_string()]) else { return Ok(()) };
    let view = moves.store().linearizable_view().await?;
    let Some(wanted) = view.object(claim).and_then(|it| it.meta.annotations.get(ADOPT_ANNOTATION)) else {
        return Ok(());
    };
    let inventory = CopyInventory::of_all(moves, &view, &CopyQuery::default()).await;
    let is_wanted = |copy: &&StoredCopy| {
        let is_own = copy.marker.claim.as_ref().is_some_and(|former| former.namespace == claim.namespace());
        // To go on with a standby is to give up writes, which takes an administrator.
        let is_own = is_own && copy.marker.role != CopyRole::Standby;
        is_own && (copy.id == wanted || copy.handle == wanted && may_be_last_files(copy))
    };
    let newest = inventory.copies().filter(is_wanted).max_by_key(|copy| copy.marker.generation);
    let Some(copy) = newest.cloned() else {
        return Err(match inventory.silent().first() {
            Some(node) => Status::unavailable(format!("node {node} may have {wanted}, and does not answer")),
            None => conflict(format!("no node has a copy {wanted} of a PVC of this namespace")),
        });
    };
    let volume = view.get::<PersistentVolume>("", &copy.handle).filter(|volume| !volume.meta().is_terminating());
    if volume.is_some_and(|it| it.spec.as_ref().is_some_and(persistent_volumes::is_retained) && is_released(&view, &it))
    {
        return Err(conflict(format!("PV {} is retained, and only an administrator can give it away", copy.handle)));
    }
    Adoption { moves, copy, claim: claim.clone(), tell: &|_| () }.run().await.map(drop)
}

/// Whether the name of its PV may stand for a copy. Without that PV, only the copy's marker still tells what it was.
fn may_be_last_files(copy: &StoredCopy) -> bool {
    let is_older = matches!(copy.marker.role, CopyRole::Standby | CopyRole::Arriving | CopyRole::Replaced);
    !is_older && copy.marker.successor.is_none()
}

fn is_released(view: &View, volume: &PersistentVolume) -> bool {
    bound_claim(view, volume).is_none()
}

/// Whether the pods of a claim get this copy as things are. A restore that was cut off keeps them from it.
fn has_copy(view: &View, claim: &Key, copy: &StoredCopy) -> bool {
    let is_settled = |volume: &TypedObject<PersistentVolume>| {
        let is_held =
            [HELD_ANNOTATION, UNVERIFIED_ANNOTATION].iter().any(|it| volume.meta().annotations.contains_key(it));
        let is_current = |it: VolumeRecord<'_>| it.names(copy) && !copy.marker.is_outdated(it.generation);
        !is_held && VolumeRecord::of(volume).is_some_and(is_current)
    };
    let Some(found) = view.object(claim) else { return false };
    !found.meta.is_terminating()
        && found.meta.annotations.get(AWAITS_RESTORE_ANNOTATION).is_none_or(|hold| hold == AWAITS_RESTORE_IF_LOST)
        && view.bound_volume(claim.namespace(), claim.name()).is_some_and(|it| is_settled(&it))
}

fn delete_volume(volume: &TypedObject<PersistentVolume>) -> Request {
    let options = DeleteOptions { uid: Some(volume.uid().to_owned()), ..DeleteOptions::default() };
    Request::delete::<PersistentVolume>(&mover(), "", volume.key().name(), options)
}

fn annotate(claim: &Key, annotations: serde_json::Value) -> Request {
    let patch = json!({"metadata": {"annotations": annotations}});
    Request::merge::<PersistentVolumeClaim>(&mover(), claim.namespace(), claim.name(), patch)
}

impl Adoption<'_> {
    async fn run(&self) -> StatusResult<String> {
        let (store, StoredCopy { id, node, .. }) = (self.moves.store(), &self.copy);
        let view = store.linearizable_view().await?;
        self.check(&view)?;
        if has_copy(&view, &self.claim, &self.copy) {
            store.submit(vec![annotate(&self.claim, json!({ADOPT_ANNOTATION: null}))]).await?;
            return Ok(format!("already has copy {id}"));
        }
        self.hold_claim().await?;
        self.stop_pods().await?;
        self.remove_former_volume().await?;
        let (_reserved, volume) = self
            .until("the PVC has no volume", |view| {
                let volume = view.bound_volume(self.claim.namespace(), self.claim.name())?;
                Some((self.moves.reserve(&[volume.key().name().to_owned()])?, volume))
            })
            .await?;
        self.switch(&volume).await?;
        Ok(format!("has adopted copy {id} on {node}"))
    }

    fn preview(&self, view: &View) -> StatusResult<String> {
        let StoredCopy { id, node, .. } = &self.copy;
        self.check(view)?;
        Ok(match has_copy(view, &self.claim, &self.copy) {
            true => format!("already has copy {id}"),
            false => format!("would adopt copy {id} on {node}"),
        })
    }

    fn found_claim(&self, view: &View) -> Option<TypedObject<PersistentVolumeClaim>> {
        view.get(self.claim.namespace(), self.claim.name())
    }

    /// Refuses before anything is changed.
    fn check(&self, view: &View) -> StatusResult<()> {
        let (users, StoredCopy { id, handle, .. }) = (CopyUsers::of(view), &self.copy);
        let (state, former) = (users.state_of(&self.copy), users.volumes.get(handle));
        let other = former.and_then(|it| bound_claim(view, it)).filter(|holder| *holder.key() != self.claim);
        let own = view.bound_volume(self.claim.namespace(), self.claim.name());
        let has = |volume: &TypedObject<PersistentVolume>, name: &str| volume.meta().annotations.contains_key(name);
        let claim = self.found_claim(view);
        let mut finalizers = claim.iter().filter(|it| it.meta().is_terminating()).flat_map(|it| it.meta().finalizers());
        if let Some(finalizer) = finalizers.find(|it| *it != persistent_volumes::PVC_PROTECTION_FINALIZER) {
            return Err(conflict(format!("the PVC is being deleted, and waits for its finalizer {finalizer}")));
        }
        let class = match (&claim, &self.copy.marker.claim) {
            (Some(claim), _) => claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref()),
            (None, Some(former)) => former.spec["storageClassName"].as_str(),
            (None, None) => return Err(conflict(format!("copy {id} does not know its claim; create the PVC first"))),
        };
        let is_local = match &own {
            Some(volume) => VolumeRecord::of(volume).is_some(),
            None => view
                .get::<StorageClass>("", class.unwrap_or_default())
                .is_some_and(|it| it.provisioner == LOCAL_PROVISIONER),
        };
        let why = match other {
            _ if state == CopyState::Snapshot => {
                format!("copy {id} is a snapshot; create a PVC from its VolumeSnapshot")
            }
            _ if !is_local => "the PVC is not of a local StorageClass".to_owned(),
            _ if former.into_iter().chain(&own).any(|volume| has(volume, MOVE_ANNOTATION)) => {
                "the volume is being moved; try again when that has ended".to_owned()
            }
            Some(other) if state == CopyState::InUse || former.is_some_and(|it| has(it, HELD_ANNOTATION)) => {
                format!("copy {id} belongs to PVC {}/{}", other.key().namespace(), other.key().name())
            }
            _ => return Ok(()),
        };
        Err(conflict(why))
    }

    /// Waits until `found` finds something. The error begins with `what`.
    async fn until<T>(&self, what: &str, found: impl Fn(&View) -> Option<T>) -> StatusResult<T> {
        let began = Instant::now();
        while began.elapsed() < STEP_MAX {
            if let Some(found) = found(&self.moves.store().view()) {
                return Ok(found);
            }
            tokio::time::sleep(POLL_INTERVAL.max(began.elapsed() / 20).min(RETRY)).await;
        }
        Err(Status::timeout(format!("{what} after {} minutes", STEP_MAX.as_secs() / 60)))
    }

    /// Submits what `requests` makes of the view, again if an object has changed meanwhile.
    async fn submit(&self, requests: impl Fn(&View) -> Vec<Request>) -> StatusResult<()> {
        let (store, began) = (self.moves.store(), Instant::now());
        loop {
            let requests = requests(&store.view());
            if requests.is_empty() {
                return Ok(());
            }
            match store.submit(requests).await {
                Ok(_) => return Ok(()),
                Err(status) if ![404, 409].contains(&status.code()) => return Err(status),
                Err(status) if began.elapsed() > RETRY => return Err(Status::unavailable(status.message())),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn hold_claim(&self) -> StatusResult<()> {
        let (namespace, name) = (self.claim.namespace(), self.claim.name());
        self.submit(|view| match self.found_claim(view) {
            Some(deleted) if deleted.meta().is_terminating() => self.replace_claim(view, &deleted),
            Some(_) => {
                let node = Some(&self.copy.node).filter(|_| view.bound_volume(namespace, name).is_none());
                let mut annotations = json!({ADOPT_ANNOTATION: self.copy.id});
                if let Some(node) = node {
                    set_field(&mut annotations, [SELECTED_NODE_ANNOTATION], json!(node));
                }
                vec![annotate(&self.claim, annotations)]
            }
            None => {
                let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
                let home = Request::of::<Namespace>(&mover(), "", namespace, "", RequestAction::Create { object });
                let is_missing = view.object(&Key::new(NAMESPACES, "", namespace)).is_none();
                let claim = self.create_claim(self.copy.marker.claim.clone().unwrap_or_default());
                is_missing.then_some(home).into_iter().chain([claim]).collect()
            }
        })
        .await
    }

    fn create_claim(&self, mut former: CopyClaim) -> Request {
        let (namespace, name) = (self.claim.namespace(), self.claim.name());
        // With the labels of another claim, that one's owners would take it for their own, and prune it.
        if former.namespace != namespace || former.name != name {
            former = CopyClaim { spec: former.spec, ..CopyClaim::default() };
        }
        former.annotations.insert(ADOPT_ANNOTATION.to_owned(), self.copy.id.clone());
        former.annotations.insert(SELECTED_NODE_ANNOTATION.to_owned(), self.copy.node.clone());
        let metadata =
            json!({"namespace": namespace, "name": name, "labels": former.labels, "annotations": former.annotations});
        let object =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": former.spec});
        Request::of::<PersistentVolumeClaim>(&mover(), namespace, name, "", RequestAction::Create { object })
    }

    /// A deletion cannot be cancelled. In one transaction, no StatefulSet comes between with an empty claim. The copy's
    /// PV goes as a retained one, so that its node never counts the files among those that a full disk may cost.
    fn replace_claim(&self, view: &View, deleted: &TypedObject<PersistentVolumeClaim>) -> Vec<Request> {
        let (namespace, name, mut requests) = (self.claim.namespace(), self.claim.name(), Vec::new());
        let is_of_copy = |volume: &PersistentVolume| VolumeRecord::of(volume).is_some_and(|it| it.names(&self.copy));
        if let Some(volume) = view.bound_volume(namespace, name).filter(|volume| is_of_copy(volume)) {
            let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
            requests.extend([patch_volume(volume.object(), retain), delete_volume(&volume)]);
        }
        let release = json!({"metadata": {"uid": deleted.uid(), "finalizers": null}});
        requests.push(Request::merge::<PersistentVolumeClaim>(&mover(), namespace, name, release));
        requests.push(self.create_claim(CopyClaim::of(deleted)));
        requests
    }

    fn bound_pods(&self, view: &View) -> Vec<Arc<Object>> {
        let pods = claim_users::pods_of(view, self.claim.namespace(), self.claim.name());
        pods.filter(|pod| pod.node.is_some()).cloned().collect()
    }

    /// Pods on a node that does not report cannot be waited for.
    async fn stop_pods(&self) -> StatusResult<()> {
        let pods = self.bound_pods(&self.moves.store().view());
        let remaining = |view: &View| -> Vec<Arc<Object>> {
            self.bound_pods(view)
                .into_iter()
                .filter(|now| pods.iter().any(|pod| pod.meta.uid == now.meta.uid))
                .collect()
        };
        self.submit(|view| {
            remaining(view).iter().filter(|it| !it.meta.is_terminating()).map(|it| delete_pod(it)).collect()
        })
        .await?;
        let is_reported = |view: &View, pod: &Object| {
            let node = pod.node.as_deref().and_then(|node| view.object(&node_key(node)));
            node.is_some_and(|node| node.node_facts().health != NodeReadiness::Unknown)
        };
        for pod in &pods {
            let (name, node) = (pod.key.name(), pod.node.as_deref().unwrap_or_default());
            (self.tell)(match is_reported(&self.moves.store().view(), pod) {
                true => format!("waiting for pod {name} to stop"),
                false => format!(
                    "pod {name} stays Terminating until {node} returns, or you run `copepod delete node/{node}`"
                ),
            });
        }
        self.until("its pods have not stopped", |view| {
            remaining(view).iter().all(|it| !is_reported(view, it)).then_some(())
        })
        .await
    }

    /// The PV of a claim that is gone must not name the directory any more, or it would release it later.
    async fn remove_former_volume(&self) -> StatusResult<()> {
        let former = |view: &View| {
            let volume = view.get::<PersistentVolume>("", &self.copy.handle);
            let is_for_claim = |volume: &PersistentVolume| {
                let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
                view.object(&self.claim).is_some_and(|claim| Some(claim.meta.uid.as_str()) == holder)
            };
            volume.filter(|it| !is_for_claim(it) && VolumeRecord::of(it).is_some_and(|record| record.names(&self.copy)))
        };
        self.submit(|view| {
            let retained = former(view).filter(|volume| !volume.meta().is_terminating());
            retained
                .filter(|volume| is_released(view, volume))
                .map(|volume| delete_volume(&volume))
                .into_iter()
                .collect()
        })
        .await?;
        self.until("its former PV is not gone", |view| former(view).is_none().then_some(())).await
    }

    async fn switch(&self, volume: &TypedObject<PersistentVolume>) -> StatusResult<()> {
        let record =
            VolumeRecord::of(volume).ok_or_else(|| conflict("the PVC's volume is not a local one".to_owned()))?;
        let claim = self.found_claim(&self.moves.store().view());
        let claim = claim.ok_or_else(|| conflict("the PVC was deleted".to_owned()))?;
        let (StoredCopy { id, node, .. }, generation) = (&self.copy, record.next_generation(Timestamp::now()));
        let order = CopyOrder::Adopt {
            id: id.clone(),
            handle: record.handle.to_owned(),
            generation,
            claim: CopyClaim::of(&claim),
        };
        let mut patch = switch_patch(node, self.moves.order::<u64>(node, order).await?);
        // Of two copies of one volume, the one that is passed over stays until somebody deletes it.
        let replaced = Some(record.node).filter(|former| former != node && record.handle != self.copy.handle);
        let leftovers = leftovers_with(volume.object(), node, replaced);
        set_field(&mut patch, ["metadata", "annotations", LEFTOVERS_ANNOTATION], json!(leftovers));
        if record.handle != self.copy.handle {
            set_field(&mut patch, ["metadata", "annotations", ADOPTED_FROM_ANNOTATION], json!(self.copy.handle));
        }
        self.submit(|view| {
            let misplaced = self.bound_pods(view).into_iter();
            let misplaced = misplaced.filter(|pod| pod.node.as_deref() != Some(node) && !pod.meta.is_terminating());
            let mut requests = vec![
                Request::merge::<PersistentVolume>(&mover(), "", volume.key().name(), patch.clone()),
                annotate(&self.claim, json!({ADOPT_ANNOTATION: null, AWAITS_RESTORE_ANNOTATION: null})),
            ];
            requests.extend(misplaced.map(|pod| delete_pod(&pod)));
            requests
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Revision, persistent_volumes::AWAITS_RESTORE_UNTIL_DONE, resource::PERSISTENT_VOLUMES,
    };

    use super::*;

    #[test]
    fn a_claim_that_waits_for_a_restore_has_yet_to_adopt_its_own_copy() {
        let key = Key::new(PERSISTENT_VOLUME_CLAIMS, "shop", "data");
        let copy = StoredCopy { node: "n1".to_owned(), handle: "pv".to_owned(), ..StoredCopy::default() };
        let has_it = |annotations: serde_json::Value| {
            let claim = json!({
                "metadata": {"namespace": "shop", "name": "data", "uid": "data", "annotations": annotations},
                "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"},
            });
            let volume = json!({"metadata": {"name": "pv", "uid": "pv"}, "spec": {
                "csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": "pv"},
                "nodeAffinity": persistent_volumes::affinity_to("n1"),
                "claimRef": {"namespace": "shop", "name": "data", "uid": "data"},
            }});
            let objects = [(key.clone(), claim), (Key::new(PERSISTENT_VOLUMES, "", "pv"), volume)]
                .map(|(key, value)| Object::store(key, &EncodedObject::encode(&value), Revision(1)).unwrap());
            has_copy(&View::restore(Revision(1), Timestamp::UNIX_EPOCH, objects), &key, &copy)
        };
        assert!(has_it(json!({})));
        assert!(!has_it(json!({AWAITS_RESTORE_ANNOTATION: AWAITS_RESTORE_UNTIL_DONE})));
    }
}

//! Keeps a pod from its volumes while another pod of this node has them.
//!
//! All pods of a local volume are on one node, and only that node knows whether a pod has exited: its object may be gone
//! after a forced deletion. So a pod is admitted here before its volumes are prepared, and released when its sandbox is
//! gone. A new agent finds the admitted pods by their containers. After a reboot there are none, and of two pods that
//! exclude each other, the one that ran before goes first.
//!
//! A pod waits for another one in three cases:
//!
//! - Both belong to one workload and write to an unshared PVC that is stored on the node (`store/src/writers.rs`).
//! - Both use a `ReadWriteOncePod` PVC.
//! - It replaces a deleted pod that writes to the same volume of any kind. The control plane holds such a replacement
//!   back too (`controllers/src/workloads/compose.rs`), but only while the old object exists.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use copepod_api::{
    Timestamp,
    compose::{self, PROJECT_LABEL},
    persistent_volumes::{self, SHARING_ADVICE, WRITER_ANNOTATION, WrittenVolume},
    pod::obstacles::VolumeFailureKind,
};
use copepod_assignments::NodeView;
use copepod_base::lock;
use copepod_host::{pod_ref, workload_of};
use copepod_pods::spec;
use copepod_volumes::{VolumeError, VolumeFailure};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeSpec, Pod};
use serde_json::json;

use crate::checkpoints::PodCheckpoints;

type Waker = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub struct VolumeWriters(Mutex<Admissions>);

#[derive(Default)]
struct Admissions {
    /// The uids of the pods that may have a process with their volumes.
    admitted: BTreeSet<String>,
    /// For the uid of each held pod, that of the pod that it waits for.
    waiting: BTreeMap<String, (String, Waker)>,
}

/// A pod of this node, with what decides its turn.
#[derive(Clone, Copy)]
struct Contender<'a> {
    pod: &'a Pod,
    is_admitted: bool,
    /// Its object is gone.
    is_deleted: bool,
    /// Its last status says that it runs, which may be from before a reboot.
    has_run: bool,
}

/// How many pods may write to a PVC.
#[derive(Clone, Copy, PartialEq)]
enum ClaimSharing {
    Any,
    OnePerWorkload,
    OnePod,
}

impl VolumeWriters {
    /// Admits a pod whose containers an earlier agent has started.
    pub fn adopt(&self, uid: &str) {
        lock(&self.0).admitted.insert(uid.to_owned());
    }

    /// Admits a pod, or says which pod it waits for. `wake` is called when that one is released.
    pub fn admit(
        &self,
        view: &NodeView,
        checkpoints: &PodCheckpoints,
        pod: &Pod,
        wake: impl FnOnce() + Send + 'static,
    ) -> Result<(), VolumeError> {
        if !has_lasting_volume(pod) {
            return Ok(());
        }
        let own = pod_ref(pod);
        let mut state = lock(&self.0);
        if state.admitted.contains(&own.uid) {
            return Ok(());
        }

        let contender = Contender { pod, is_admitted: false, is_deleted: false, has_run: checkpoints.is_running(&own) };
        let assigned = view.all::<Pod>().map(|(_, other)| (other, false));
        for (other, is_deleted) in assigned.chain(view.leaving().map(|other| (other.clone(), true))) {
            if other.metadata.namespace != pod.metadata.namespace || !has_lasting_volume(&other) {
                continue;
            }

            let theirs = pod_ref(&other);
            let is_admitted = state.admitted.contains(&theirs.uid);
            let has_run = !is_admitted && checkpoints.is_running(&theirs);
            let other = Contender { pod: &other, is_admitted, is_deleted, has_run };
            if theirs.uid != own.uid
                && let Some(error) = conflict(contender, other, &|claim| sharing(view, &own.namespace, claim))
            {
                state.waiting.insert(own.uid, (theirs.uid, Box::new(wake)));
                return Err(error);
            }
        }

        state.waiting.remove(&own.uid);
        state.admitted.insert(own.uid);
        Ok(())
    }

    /// The pod has no process, and will start none.
    pub fn release(&self, uid: &str) {
        let mut state = lock(&self.0);
        state.admitted.remove(uid);
        state.waiting.remove(uid);

        for (_, (_, wake)) in state.waiting.extract_if(.., |_, (awaited, _)| awaited.as_str() == uid) {
            wake();
        }
    }
}

fn has_lasting_volume(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|it| it.persistent_volume_claim.is_some() || it.host_path.is_some() || it.nfs.is_some())
}

fn sharing(view: &NodeView, namespace: &str, name: &str) -> ClaimSharing {
    let claim = view.get::<PersistentVolumeClaim>(namespace, name);
    let volume = view.bound_volume(namespace, name);
    sharing_of(claim.as_deref(), volume.as_deref().and_then(|volume| volume.spec.as_ref()))
}

/// A PVC that is not bound yet may become local, and two pods must not both be admitted before that.
fn sharing_of(claim: Option<&PersistentVolumeClaim>, volume: Option<&PersistentVolumeSpec>) -> ClaimSharing {
    let may_be_local =
        claim.zip(volume).is_none_or(|(claim, volume)| persistent_volumes::is_node_storage(claim, volume));

    if claim.is_some_and(persistent_volumes::is_single_pod) {
        ClaimSharing::OnePod
    } else if may_be_local && !claim.is_some_and(persistent_volumes::is_shared) {
        ClaimSharing::OnePerWorkload
    } else {
        ClaimSharing::Any
    }
}

/// Returns why `own` has to wait for `other`, if it has to.
fn conflict(own: Contender<'_>, other: Contender<'_>, sharing: &dyn Fn(&str) -> ClaimSharing) -> Option<VolumeError> {
    let is_ahead = other.is_admitted || !other.is_ending() && other.turn() < own.turn();
    if !is_ahead {
        return None;
    }

    let name = other.pod.metadata.name.as_deref().unwrap_or_default();
    for (volume, claim, _) in persistent_volumes::claims(own.pod) {
        if !persistent_volumes::claims(other.pod).any(|(_, theirs, _)| theirs == claim) {
            continue;
        }

        let sharing = sharing(&claim);
        if sharing == ClaimSharing::OnePod {
            let why = "volume uses the ReadWriteOncePod access mode and is already in use by another pod";
            let what = format!("{why}: {name} uses persistentvolumeclaim {claim:?}");
            return Some(VolumeFailure::from(what).of_volume(volume));
        }
        if sharing == ClaimSharing::OnePerWorkload
            && let Some(workload) = common_workload(own.pod, other.pod)
            && writes(own.pod, &claim)
            && writes(other.pod, &claim)
        {
            return Some(second_writer(other, workload, &claim).of_volume(volume));
        }
    }

    if other.is_deleted { replaced_writer(own.pod, other.pod) } else { None }
}

impl Contender<'_> {
    fn is_ending(&self) -> bool {
        self.is_deleted || self.pod.metadata.deletion_timestamp.is_some() || spec::final_phase(self.pod).is_some()
    }

    /// The lowest goes first. A pod without the mark comes before the others, because it would not wait for them.
    fn turn(&self) -> (bool, bool, Option<Timestamp>, Option<&str>) {
        (marked_workload(self.pod).is_some(), !self.has_run, created(self.pod), self.pod.metadata.name.as_deref())
    }
}

/// Returns the workload of a marked pod if the other pod belongs to it too.
///
/// A pod has no mark if its Compose service starts first, or if a server of 0.5.0 has created it. Of two pods, the
/// younger one has the newer decision. So a pod without the mark counts only if it is not younger.
fn common_workload<'a>(pod: &'a Pod, other: &Pod) -> Option<&'a str> {
    let (workload, owner) = (marked_workload(pod)?, workload_of(pod)?);
    let has_same_owner = workload_of(other).is_some_and(|it| it.kind == owner.kind && it.name == owner.name);

    let is_common = match marked_workload(other) {
        Some(theirs) => theirs == workload || has_same_owner,
        None => has_same_owner && created(other) <= created(pod),
    };
    is_common.then_some(workload)
}

fn marked_workload(pod: &Pod) -> Option<&str> {
    pod.metadata.annotations.as_ref()?.get(WRITER_ANNOTATION).map(String::as_str)
}

fn created(pod: &Pod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|time| time.0)
}

fn writes(pod: &Pod, claim: &str) -> bool {
    WrittenVolume::of(&json!(pod)).contains(&WrittenVolume::Claim(claim))
}

fn second_writer(first: Contender<'_>, workload: &str, claim: &str) -> VolumeFailure {
    let name = first.pod.metadata.name.as_deref().unwrap_or_default();
    if first.is_ending() {
        return format!("waiting for pod {name} to exit, which still writes to the PVC {claim}").into();
    }

    let what = format!(
        "pod {name} writes to the PVC {claim}, and a second writer corrupts a database; scale {workload} to 1 replica, \
         or {SHARING_ADVICE}"
    );
    VolumeFailure { kind: VolumeFailureKind::SecondWriter, what }
}

/// A pod replaces a deleted one of its name, as in a StatefulSet, or one of its Compose project.
fn replaced_writer(pod: &Pod, old: &Pod) -> Option<VolumeError> {
    let (pod, old) = (json!(pod), json!(old));
    let (ours, theirs) = (&pod["metadata"], &old["metadata"]);
    let is_of_project =
        compose::stops_before_replacement(&pod) && ours["labels"][PROJECT_LABEL] == theirs["labels"][PROJECT_LABEL];
    if !is_of_project && ours["name"] != theirs["name"] {
        return None;
    }

    let written = WrittenVolume::of(&old);
    let shared = WrittenVolume::of(&pod).into_iter().find(|volume| written.contains(volume))?;
    let name = theirs["name"].as_str()?;
    let what =
        format!("waiting for the deleted pod {name} to exit: it still runs on this node and writes to the volume");
    Some(VolumeError::Missing { volume: shared.to_string(), what })
}

#[cfg(test)]
mod tests {
    use copepod_api::{compose::SERVICE_LABEL, pod::obstacles::StartObstacle};

    use super::*;

    /// `NAME SECOND FLAG...`. The pod `db-1-a` belongs to the ReplicaSet `db-1` of the Deployment `db`.
    fn pod(text: &str) -> Pod {
        let words: Vec<&str> = text.split(' ').collect();
        let has = |flag: &str| words.contains(&flag);
        let (set, _) = words[0].rsplit_once('-').unwrap();
        let (deployment, hash) = set.split_once('-').unwrap();

        let mut metadata = json!({
            "name": words[0], "creationTimestamp": format!("2026-01-01T00:00:0{}Z", words[1]),
            "labels": {"pod-template-hash": hash},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set, "uid": set, "controller": true}],
        });
        if !has("unmarked") {
            metadata["annotations"] = json!({WRITER_ANNOTATION: format!("deployment/{deployment}")});
        }
        if has("terminating") {
            metadata["deletionTimestamp"] = json!("2026-01-01T00:01:00Z");
        }
        if has("compose") {
            metadata["labels"][PROJECT_LABEL] = json!("shop");
            metadata["labels"][SERVICE_LABEL] = json!(deployment);
        }

        let mount = json!({"name": "v", "mountPath": "/v", "readOnly": has("reads")});
        let claim = if has("elsewhere") { "other" } else { "data" };
        let spec = json!({
            "containers": [{"name": "c", "volumeMounts": [mount]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}],
        });
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn outcome(own: &str, other: &str, sharing: ClaimSharing) -> &'static str {
        fn contender<'a>(pod: &'a Pod, text: &str) -> Contender<'a> {
            let has = |flag: &str| text.split(' ').any(|word| word == flag);
            Contender { pod, is_admitted: has("admitted"), is_deleted: has("deleted"), has_run: has("ran") }
        }

        let pods = (pod(own), pod(other));
        match conflict(contender(&pods.0, own), contender(&pods.1, other), &|_| sharing).map(|it| it.obstacle()) {
            None => "starts",
            Some(StartObstacle::Volume { kind: VolumeFailureKind::SecondWriter, .. }) => "is held",
            Some(_) => "waits",
        }
    }

    #[test]
    fn a_workload_has_one_writer() {
        for (own, other, expected) in [
            ("db-1-b 2", "db-1-a 1 admitted", "is held"),
            ("db-1-a 1", "db-2-b 2 admitted", "is held"),
            ("db-2-b 2", "db-1-a 1 admitted terminating", "waits"),
            ("db-2-b 2", "db-1-a 1 admitted deleted", "waits"),
            ("db-2-b 2", "db-1-a 1 deleted ran", "starts"),
            ("db-1-b 2 reads", "db-1-a 1 admitted", "starts"),
            ("db-2-b 2", "db-1-a 1 admitted reads", "starts"),
            ("db-2-b 2", "db-1-a 1 admitted elsewhere", "starts"),
            ("web-1-b 2", "db-1-a 1 admitted", "starts"),
            // The other pod is from before the upgrade, or this one starts first.
            ("db-2-b 2", "db-1-a 1 admitted unmarked", "is held"),
            ("db-2-b 2 unmarked", "db-1-a 1 admitted", "starts"),
            ("db-1-a 1 ran", "db-1-b 2 admitted unmarked", "starts"),
        ] {
            assert_eq!(outcome(own, other, ClaimSharing::OnePerWorkload), expected, "{own} beside {other}");
        }
    }

    #[test]
    fn of_two_pods_that_have_not_started_exactly_one_goes_first() {
        for (first, second) in [
            ("db-1-b 1", "db-1-a 2"),
            ("db-1-a 1", "db-1-b 1"),
            ("db-1-b 2 ran", "db-1-a 1"),
            ("db-1-a 1 unmarked", "db-1-b 2 ran"),
        ] {
            for sharing in [ClaimSharing::OnePerWorkload, ClaimSharing::OnePod] {
                assert_eq!(outcome(first, second, sharing), "starts", "{first} beside {second}");
                assert_ne!(outcome(second, first, sharing), "starts", "{second} beside {first}");
            }
        }
    }

    #[test]
    fn on_a_shared_volume_only_the_replacement_of_a_deleted_pod_waits() {
        for (own, other, expected) in [
            ("db-1-b 2", "db-1-a 1 admitted", "starts"),
            ("db-1-b 2", "db-1-a 1 admitted deleted", "starts"),
            ("db-1-a 2", "db-1-a 1 admitted deleted", "waits"),
            ("db-1-b 2 compose", "db-1-a 1 admitted deleted compose", "waits"),
            ("db-1-b 2 compose", "db-1-a 1 admitted deleted compose elsewhere", "starts"),
        ] {
            assert_eq!(outcome(own, other, ClaimSharing::Any), expected, "{own} beside {other}");
        }
    }

    #[test]
    fn a_hand_made_volume_on_the_node_has_one_writer() {
        for (source, mode, expected) in [
            ("hostPath", "ReadWriteOnce", "is held"),
            ("local", "ReadWriteOnce", "is held"),
            ("hostPath", "ReadWriteMany", "starts"),
            ("hostPath", "ReadOnlyMany", "starts"),
            ("nfs", "ReadWriteOnce", "starts"),
        ] {
            let claim: PersistentVolumeClaim =
                serde_json::from_value(json!({"metadata": {}, "spec": {"accessModes": [mode]}})).unwrap();
            let volume: PersistentVolumeSpec =
                serde_json::from_value(json!({source: {"path": "/srv", "server": "nas"}})).unwrap();
            let sharing = sharing_of(Some(&claim), Some(&volume));
            assert_eq!(outcome("db-1-b 2", "db-1-a 1 admitted", sharing), expected, "{source} {mode}");

            // The Deployment was deleted and created again while its pod was stopping.
            let is_free = outcome("db-2-b 2", "db-1-a 1 admitted terminating", sharing) == "starts";
            assert_eq!(is_free, expected == "starts", "{source} {mode}");
        }
    }
}

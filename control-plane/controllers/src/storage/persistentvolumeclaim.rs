//! Gives every PersistentVolumeClaim a volume: an existing one that matches, or a new one.
//!
//! If the claim's class has the local provisioner (`persistent_volumes::LOCAL_PROVISIONER`), a new volume is a
//! directory on the node that the scheduler has chosen for the first pod with the claim. For other classes an external
//! provisioner makes it. The controller names the provisioner on the claim, which is all that such programs watch for.
//!
//! Where a class waits for the first pod, the scheduler also chooses among the existing volumes, since it knows where
//! the pod can run, and reserves one for the claim.

use copepod_api::{
    CollectMap, Key, Object, Patch, Plan, Quantity, Request, RequestAction, Timestamp, TypedObject, User,
    json::set_field,
    k8s_openapi::api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimStatus, Pod},
        storage::v1::StorageClass,
    },
    persistent_volumes,
    previews::PreviewCopyState,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STORAGE_CLASSES},
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use super::{
    claim_users,
    local::{
        self,
        clones::{self, CloneProgress},
    },
};
use crate::{Controller, pods, requests};

pub const CONTROLLER: Controller =
    Controller { name: "persistentvolumeclaim-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// Operators and other schedulers look for this on a claim that is bound.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

fn all(view: &View) -> Vec<Key> {
    view.keys(&PERSISTENT_VOLUME_CLAIMS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let mut woken = wakes_in_namespace(view, event);
    woken.extend(local::previews::wakes(view, event));
    woken
}

fn wakes_in_namespace(view: &View, event: &WatchEvent) -> Vec<Key> {
    let object = &event.object;
    if object.key.resource == PERSISTENT_VOLUME_CLAIMS {
        return [vec![object.key.clone()], clones::wakes(view, event)].concat();
    }
    if object.key.resource == PODS {
        // The pod may have been the last one that used its claims. It is decoded only if the namespace has claims.
        let has_left = event.kind == WatchEventKind::Deleted || pods::has_ended(object) || is_shut_down(object);
        let namespace = object.key.namespace();
        let may_have_claims = || view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace)).next().is_some();
        let pod = (has_left && may_have_claims()).then(|| object.decoded::<Pod>().ok()).flatten();
        let claims = pod.iter().flat_map(persistent_volumes::claims);
        return claims.map(|(_, claim, _)| Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim)).collect();
    }
    let holder = match object.key.resource == PERSISTENT_VOLUMES {
        true => claim_of(object),
        false if object.key.resource == STORAGE_CLASSES => None,
        false => return clones::wakes(view, event),
    };
    // It loses the volume, or takes it again if nobody else has.
    let former = event.previous.as_deref().and_then(claim_of).filter(|former| Some(former) != holder.as_ref());
    let mut woken = match holder {
        Some(holder) => vec![holder],
        None => {
            view.list::<PersistentVolumeClaim>(None).filter(|it| !has_volume(it)).map(|it| it.key().clone()).collect()
        }
    };
    woken.extend(former);
    woken
}

/// `None` for a free volume, and for an object of another kind.
fn claim_of(volume: &Object) -> Option<Key> {
    if volume.key.resource != PERSISTENT_VOLUMES {
        return None;
    }
    let volume = volume.decoded::<PersistentVolume>().ok()?;
    persistent_volumes::claim_of_volume(&volume)
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(claim) = view.get::<PersistentVolumeClaim>(key.namespace(), key.name()) else { return plan };
    let user = User::system("system:controller:persistent-volume-binder");
    if claim.meta().is_terminating() {
        let held = claim.meta().finalizers();
        match held
            .iter()
            .any(|name| name == persistent_volumes::PVC_PROTECTION_FINALIZER)
            .then(|| pod_that_uses(view, &claim))
        {
            Some(Some(pod)) => plan.because(format!("pod {pod} still uses the PVC")),
            Some(None) => {
                plan.push(requests::remove_finalizer(
                    &user,
                    claim.object(),
                    persistent_volumes::PVC_PROTECTION_FINALIZER,
                ));
                plan.requests.extend(local::deletions::record(view, &claim, now));
            }
            None => {}
        }
        return plan;
    }
    let mut copy = None;
    let mut progress = || {
        let of_parent = local::previews::progress(view, &claim);
        copy = of_parent.as_ref().map(|progress| match progress {
            CloneProgress::Failed(why) => PreviewCopyState::Failed(why.clone()),
            _ => PreviewCopyState::Running,
        });
        of_parent.or_else(|| clones::progress(view, &claim))
    };
    let found = match claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).filter(|name| !name.is_empty()) {
        Some(name) => named(view, &claim, name),
        None => match progress() {
            Some(CloneProgress::Write(requests)) => {
                plan.requests = requests;
                return plan;
            }
            Some(CloneProgress::Copying(why)) => Err(pending(EXTERNAL_PROVISIONING, why)),
            Some(CloneProgress::Failed(why)) => Err(pending("ProvisioningFailed", why)),
            None => find_matching_volume(view, &claim)
                .map_or_else(|| provision(view, &claim), |volume| Ok(BindingStep::Bind(volume))),
        },
    };
    match found {
        Ok(BindingStep::Bind(volume)) => {
            plan.push(requests::patch(&user, volume.object(), json!({"spec": {"claimRef": reference(&claim)}})));
            plan.requests.extend(bound(&user, &claim, volume.key().name(), &volume.object().value()["spec"]));
        }
        Ok(BindingStep::Provision(volume)) => {
            if let RequestAction::Create { object } = &volume.action {
                plan.requests.extend(bound(&user, &claim, volume.target.key().name(), &object["spec"]));
            }
            plan.push(*volume);
        }
        Ok(BindingStep::Bound(volume)) => update_bound_claim(&mut plan, view, &user, &claim, &volume),
        Ok(BindingStep::AskProvisioner(provisioner)) => {
            let asked =
                persistent_volumes::STORAGE_PROVISIONER_ANNOTATIONS.map(|name| (name.to_owned(), json!(provisioner)));
            let annotations: serde_json::Map<String, Value> = asked.into_iter().collect_map();
            plan.push(requests::patch(&user, claim.object(), json!({"metadata": {"annotations": annotations}})));
        }
        Err(PendingReason { phase, reason, message }) => {
            let mut status = PersistentVolumeClaimStatus {
                phase: Some(phase.to_owned()),
                ..claim.status.clone().unwrap_or_default()
            };
            if PreviewCopyState::of(&claim) != copy {
                status.conditions = copy.map(|state| vec![state.condition()]);
            }
            if claim.status.as_ref() != Some(&status) {
                plan.push(requests::update_status(&user, &claim, &status));
            }
            plan.because(message.clone());
            let kind =
                if [WAIT_FOR_FIRST_CONSUMER, EXTERNAL_PROVISIONING].contains(&reason) { "Normal" } else { "Warning" };
            requests::record_event(
                &mut plan,
                view,
                &user,
                claim.object(),
                requests::ControllerEvent { kind, reason, message },
                now,
            );
        }
    }
    plan
}

enum BindingStep {
    /// The claim is bound to this volume.
    Bound(TypedObject<PersistentVolume>),
    /// The claim is to be bound to this existing volume.
    Bind(TypedObject<PersistentVolume>),
    /// This volume is to be created for the claim.
    Provision(Box<Request>),
    /// This external provisioner is to be asked for a volume.
    AskProvisioner(String),
}

/// Why a claim has no volume.
struct PendingReason {
    phase: &'static str,
    reason: &'static str,
    message: String,
}

const WAIT_FOR_FIRST_CONSUMER: &str = "WaitForFirstConsumer";
const EXTERNAL_PROVISIONING: &str = "ExternalProvisioning";

fn pending(reason: &'static str, message: impl Into<String>) -> PendingReason {
    PendingReason { phase: "Pending", reason, message: message.into() }
}

/// For which claim a volume is, as seen by one claim.
#[derive(PartialEq, Eq)]
enum Holder {
    Nobody,
    /// It is reserved for the claim, which has not taken it yet.
    Kept,
    This,
    Another,
}

fn holder(volume: &PersistentVolume, claim: &TypedObject<PersistentVolumeClaim>) -> Holder {
    let Some(key) = persistent_volumes::claim_of_volume(volume) else { return Holder::Nobody };
    let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref()).unwrap_or_default();
    match key == *claim.key() {
        true if uid.is_empty() => Holder::Kept,
        true if uid == claim.uid() => Holder::This,
        _ => Holder::Another,
    }
}

fn has_volume(claim: &PersistentVolumeClaim) -> bool {
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    name.is_some_and(|name| !name.is_empty())
}

fn reference(claim: &TypedObject<PersistentVolumeClaim>) -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.key().namespace(),
        "name": claim.key().name(), "uid": claim.uid(), "resourceVersion": claim.object().revision.to_string(),
    })
}

/// Records on the claim which volume it has, and that it is bound: its pods wait for both.
fn bound(user: &User, claim: &TypedObject<PersistentVolumeClaim>, volume: &str, spec: &Value) -> [Request; 2] {
    let patch = json!({"metadata": {"annotations": {BIND_COMPLETED: "yes"}}, "spec": {"volumeName": volume}});
    let named = requests::patch(user, claim.object(), patch);
    let mut status = json!({"phase": "Bound", "accessModes": spec["accessModes"], "capacity": spec["capacity"]});
    if PreviewCopyState::of(claim).is_some() {
        set_field(&mut status, ["conditions"], Value::Null);
    }
    if let Some(class) = spec.get("volumeAttributesClassName") {
        set_field(&mut status, ["currentVolumeAttributesClassName"], class.clone());
    }
    // The request before this one checks the revision that was read, and then changes it. So this one checks the uid
    // alone.
    let patch = Patch::Merge(json!({"metadata": {"uid": claim.uid()}, "status": status}));
    let mut bound = requests::request_for(user, claim.object(), RequestAction::Patch { patch });
    bound.target.subresource = "status".into();
    [named, bound]
}

/// The volume that the claim names, either from the start or since it was bound.
fn named(view: &View, claim: &TypedObject<PersistentVolumeClaim>, name: &str) -> Result<BindingStep, PendingReason> {
    let was_bound = claim.status.as_ref().is_some_and(|status| status.phase.as_deref() != Some("Pending"));
    let Some(volume) = view.get::<PersistentVolume>("", name) else {
        return Err(match was_bound {
            true => PendingReason {
                phase: "Lost",
                reason: "ClaimLost",
                message: format!("PV {name} no longer exists, and its data is lost"),
            },
            false => pending("FailedBinding", format!("PV {name} does not exist yet")),
        });
    };
    match holder(&volume, claim) {
        Holder::This => Ok(BindingStep::Bound(volume)),
        // A volume populator hands its volume to the user's claim, and waits for this phase of its own claim.
        Holder::Another if was_bound => Err(PendingReason {
            phase: "Lost",
            reason: "ClaimMisbound",
            message: format!("PV {name} now belongs to another PVC"),
        }),
        Holder::Another => Err(pending(
            "FailedBinding",
            format!("volume {name} is already bound to a different claim, or reserved for it"),
        )),
        _ if volume.meta().is_terminating() => Err(pending("FailedBinding", format!("volume {name} is being deleted"))),
        _ => Ok(BindingStep::Bind(volume)),
    }
}

/// The volume that is reserved for the claim, or the smallest free one that is large enough.
fn find_matching_volume(
    view: &View,
    claim: &TypedObject<PersistentVolumeClaim>,
) -> Option<TypedObject<PersistentVolume>> {
    let is_kept = |volume: &TypedObject<PersistentVolume>| {
        let is_for_it =
            [Holder::Kept, Holder::This].contains(&holder(volume, claim)) && !volume.meta().is_terminating();
        is_for_it && persistent_volumes::satisfies_reserved_claim(volume, claim)
    };
    let kept = view.list::<PersistentVolume>(None).find(is_kept);
    let waits = class(view, claim).is_some_and(|class| persistent_volumes::waits_for_pod(&class));
    kept.or_else(|| match waits {
        true => None,
        false => persistent_volumes::available_volumes(view.list(None), claim).into_iter().next(),
    })
}

fn class(view: &View, claim: &PersistentVolumeClaim) -> Option<TypedObject<StorageClass>> {
    let name = claim.spec.as_ref()?.storage_class_name.as_deref().filter(|name| !name.is_empty())?;
    view.get("", name)
}

/// Makes a directory on the node of the claim's first pod, or leaves it to an external provisioner.
fn provision(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> Result<BindingStep, PendingReason> {
    let spec = claim.spec.clone().unwrap_or_default();
    let Some(name) = spec.storage_class_name.filter(|name| !name.is_empty()) else {
        let why = "no persistent volumes available for this claim and no storage class is set";
        return Err(pending("FailedBinding", why));
    };
    let class = class(view, claim);
    let class = class.ok_or_else(|| pending("ProvisioningFailed", format!("storageclass {name:?} not found")))?;
    let node = claim.meta().annotations.get(persistent_volumes::SELECTED_NODE_ANNOTATION);
    if class.provisioner != persistent_volumes::LOCAL_PROVISIONER {
        if node.is_none() && persistent_volumes::waits_for_pod(&class) {
            return Err(pending(WAIT_FOR_FIRST_CONSUMER, FIRST_CONSUMER_MESSAGE));
        }
        return asked(claim, &class.provisioner);
    }
    if !local::is_directory(claim) {
        let why = "volumes of this StorageClass are directories on one node: use ReadWriteOnce or ReadWriteMany, and \
                   volumeMode Filesystem";
        return Err(pending("ProvisioningFailed", why));
    }
    let Some(node) = node else { return Err(pending(WAIT_FOR_FIRST_CONSUMER, FIRST_CONSUMER_MESSAGE)) };
    Ok(BindingStep::Provision(Box::new(local::new_volume(view, claim, &class, node, None))))
}

const FIRST_CONSUMER_MESSAGE: &str = "waiting for first consumer to be created before binding";

/// Names the external provisioner on the claim, which asks it for a volume.
fn asked(claim: &TypedObject<PersistentVolumeClaim>, provisioner: &str) -> Result<BindingStep, PendingReason> {
    if provisioner == persistent_volumes::NO_PROVISIONER {
        return Err(pending(
            "FailedBinding",
            "no persistent volumes available for this claim, and its StorageClass has no provisioner",
        ));
    }
    let annotations = &claim.meta().annotations;
    if persistent_volumes::STORAGE_PROVISIONER_ANNOTATIONS.iter().any(|name| annotations.get(name) != Some(provisioner))
    {
        return Ok(BindingStep::AskProvisioner(provisioner.to_owned()));
    }
    let hint = "check that the provisioner is running and serves this StorageClass";
    Err(pending(EXTERNAL_PROVISIONING, format!("waiting for {provisioner} to provision a volume: {hint}")))
}

/// Updates the status of a claim that has its volume. If the claim has grown, the volume grows too, where its size is
/// nothing but a number.
fn update_bound_claim(
    plan: &mut Plan,
    view: &View,
    user: &User,
    claim: &TypedObject<PersistentVolumeClaim>,
    volume: &TypedObject<PersistentVolume>,
) {
    let spec = volume.spec.clone().unwrap_or_default();
    if let Some((node, _)) = persistent_volumes::local(&spec)
        && view.object(&Key::new(NODES, "", node)).is_none()
    {
        plan.because(format!(
            "the volume of PVC {} is on node {node}, which is no longer in the cluster",
            claim.key().name()
        ));
    }
    let asked: Quantity = persistent_volumes::requested_size(claim);
    if persistent_volumes::local(&spec).is_some() && persistent_volumes::size(&spec) < asked {
        let patch = json!({"spec": {"capacity": {"storage": asked.to_string()}}});
        plan.push(requests::patch(user, volume.object(), patch));
        return;
    }
    let before = claim.status.clone().unwrap_or_default();
    // A driver's volume is larger than its file system until resizer and node are done, and they write the capacity.
    let is_theirs =
        spec.csi.is_some() && persistent_volumes::local(&spec).is_none() && before.phase.as_deref() == Some("Bound");
    let status = PersistentVolumeClaimStatus {
        phase: Some("Bound".to_owned()),
        access_modes: spec.access_modes,
        capacity: before.capacity.clone().filter(|_| is_theirs).or(spec.capacity),
        ..before
    };
    if claim.status.as_ref() != Some(&status) {
        plan.push(requests::update_status(user, claim, &status));
    }
}

/// A pod without a node has mounted nothing, and gets no node while its claim is being deleted. One that is deleted in the foreground
/// waits for the claims that it owns, so these cannot wait for it.
fn pod_that_uses(view: &View, claim: &TypedObject<PersistentVolumeClaim>) -> Option<String> {
    let owns = |pod: &Object| persistent_volumes::is_owned_by_pod(claim, &pod.meta.uid);
    let mut users = claim_users::pods_of(view, claim.key().namespace(), claim.key().name());
    let user = users.find(|pod| pod.node.is_some() && !(is_shut_down(pod) && owns(pod)));
    user.map(|pod| pod.key.name().to_owned())
}

/// Only finalizers keep such a pod.
fn is_shut_down(pod: &Object) -> bool {
    pod.meta.is_terminating() && pod.meta.deletion_grace_period_seconds() == Some(0)
}

#[cfg(test)]
mod tests;

//! `deletes-data`: a volume would lose its files, directly or through an owner, a namespace or a retention policy.
//!
//! Most deletions show in the view after the requests. The controllers run only for those that they have to carry out,
//! and the rule reports `unchecked` if they do not finish.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use copepod_api::{
    Key, Object, Request, RequestAction, TypedObject,
    hazards::{Hazard, HazardKind},
    json::text_at,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{self, PROVISIONED_BY_ANNOTATION},
    request::TxnPurpose,
    resource::{
        CUSTOM_RESOURCE_DEFINITIONS, NAMESPACES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, STATEFUL_SETS,
    },
    stops,
};
use copepod_releases::holds_data;
use copepod_store::View;

use super::WriteReview;
use crate::fork::{Fork, PlayLimit};

/// The number of steps that controllers and nodes may take. A limit in time would let a busy server refuse a write.
const STEPS_MAX: usize = 50_000;

const HIDDEN_EFFECT: &str = "delete the files of volumes that you may not read";

pub fn find(review: &WriteReview) -> Vec<Hazard> {
    find_within(review, STEPS_MAX)
}

fn find_within(review: &WriteReview, steps_max: usize) -> Vec<Hazard> {
    let WriteReview { before, after, requests, .. } = *review;
    if before.count(&PERSISTENT_VOLUMES) == 0 {
        return Vec::new();
    }

    let indirect: Vec<Request> = requests.iter().filter(|it| may_delete_indirectly(review, it)).cloned().collect();
    let is_direct =
        |it: &Request| it.target.resource == PERSISTENT_VOLUMES || is_deletion(it) && holds_data(&it.target.resource);
    if indirect.is_empty() && !requests.iter().any(is_direct) {
        return Vec::new();
    }

    let mut hazards = Vec::new();
    let mut settled = None;
    if !indirect.is_empty() {
        let (view, is_complete) =
            WriteReview { requests: &indirect, ..*review }.with_fork(|fork| settle(fork, &indirect, steps_max));
        hazards.extend(indirect.iter().filter(|_| !is_complete).map(unchecked));
        settled = Some(view);
    }

    // A request outside a transaction asks for nothing but the deletion of its own object.
    let operands: BTreeSet<Key> = requests
        .iter()
        .filter(|it| is_deletion(it) && it.options.purpose.is_none())
        .map(|it| it.target.key())
        .collect();

    let mut by_namespace: BTreeMap<String, Vec<Key>> = BTreeMap::new();
    for volume in before.list::<PersistentVolume>(None) {
        let Some(claim) = persistent_volumes::claim_of_volume(&volume) else { continue };
        let becomes_lost = !is_lost(before, &volume) && settled.iter().chain([after]).any(|it| is_lost(it, &volume));
        let is_ephemeral = before.object(&claim).is_some_and(|claim| is_owned_by_pod(claim));
        let is_disposable = volume.meta().annotations.contains_key(persistent_volumes::DISPOSABLE_ANNOTATION);
        if !becomes_lost
            || is_ephemeral
            || is_disposable
            || operands.contains(&claim)
            || operands.contains(volume.key())
        {
            continue;
        }

        if is_namespace_deleted(after, &claim) && !is_namespace_deleted(before, &claim) {
            by_namespace.entry(claim.namespace().to_owned()).or_default().push(claim);
        } else {
            hazards.push(of_claim(review, &claim, &volume));
        }
    }

    hazards.extend(by_namespace.iter().map(|(namespace, claims)| of_namespace(review, namespace, claims)));
    hazards.sort_by(|one, other| one.id.cmp(&other.id));
    hazards
}

fn of_claim(review: &WriteReview, claim: &Key, volume: &TypedObject<PersistentVolume>) -> Hazard {
    let mut effect = format!("delete the files of the PVC {}/{}", claim.namespace(), claim.name());
    if volume.spec.as_ref().and_then(persistent_volumes::local).is_some() {
        effect += " (its node keeps them for a week if it has room)";
    }

    let fix = format!("to keep the files, set the reclaim policy of the PV {} to Retain", volume.key().name());
    review.hazard_to(claim, HazardKind::DeletesData, effect, Some(fix), HIDDEN_EFFECT)
}

fn of_namespace(review: &WriteReview, namespace: &str, claims: &[Key]) -> Hazard {
    let mut effect = format!("{HIDDEN_EFFECT} in the namespace {namespace}");
    if claims.iter().all(review.may_read) {
        let names: BTreeSet<&str> = claims.iter().map(Key::name).collect();
        let noun = if names.len() == 1 { "PVC" } else { "PVCs" };
        let names = Vec::from_iter(names).join(", ");
        effect = format!("delete the namespace {namespace} with the files of its {noun} {names}");
    }

    Hazard::new(HazardKind::DeletesData, namespace, effect)
        .with_fix("to keep the files, delete only the workloads, or set the reclaim policy of each PV to Retain")
}

fn unchecked(request: &Request) -> Hazard {
    let target = &request.target;
    let subject = if target.namespace.is_empty() { &target.name } else { &target.namespace };
    let effect = "change more objects than the server can simulate, which may delete the files of volumes";
    Hazard::new(HazardKind::Unchecked, subject, effect).with_fix("to have it checked, change fewer objects at a time")
}

/// Runs the controllers. Returns the last view, and whether nothing is left to do.
fn settle(fork: &mut Fork, requests: &[Request], steps_max: usize) -> (View, bool) {
    let n_steps = Cell::new(0);
    let goes_on = || n_steps.replace(n_steps.get() + 1) < steps_max;

    // A StatefulSet scales down only when its other pods are ready, which they may be at any later time.
    let view = fork.view.clone();
    let sets = requests.iter().filter(|it| it.target.resource == STATEFUL_SETS);
    for set in sets.filter_map(|it| view.object(&it.target.key())) {
        let pods = view.dependents(&set.meta.uid).map(|pod| &pod.key).filter(|key| key.resource == PODS);
        fork.play_nodes(pods.collect(), &goes_on);
    }

    let is_complete = fork.run_until_stable(PlayLimit::Horizon, &goes_on);
    (fork.view.clone(), is_complete)
}

/// Returns whether a controller may delete data because of a request.
///
/// A StatefulSet's retention policy states what scaling or deleting it does, so that needs no consent. A stop, a prune
/// and an undo do not ask for either.
fn may_delete_indirectly(review: &WriteReview, request: &Request) -> bool {
    let key = request.target.key();
    let Some(old) = review.before.object(&key) else { return false };
    let purpose = &request.options.purpose;

    if is_deletion(request) {
        let is_asked_for = matches!(purpose, None | Some(TxnPurpose::Delete | TxnPurpose::DeleteInOrder));
        return match &key.resource {
            resource if *resource == STATEFUL_SETS && is_asked_for => false,
            resource if *resource == CUSTOM_RESOURCE_DEFINITIONS => {
                review.before.objects(&PERSISTENT_VOLUME_CLAIMS, None).any(|it| !it.meta.owner_references().is_empty())
            }
            _ => owns_data(review.before, old),
        };
    }

    let Some(new) = review.after.object(&key).filter(|new| new.revision != old.revision) else { return false };
    if key.resource == STATEFUL_SETS {
        let is_stop = stops::is_stopped(new.value()) && !stops::is_stopped(old.value());
        return (is_stop || matches!(purpose, Some(TxnPurpose::Undo(_))))
            && text_at(new.value(), "spec.persistentVolumeClaimRetentionPolicy.whenScaled") == "Delete";
    }
    holds_data(&key.resource) && new.meta.owner_references() != old.meta.owner_references()
}

/// Returns whether the garbage collector would reach data from an object. The volumes of pods are ephemeral.
fn owns_data(view: &View, object: &Object) -> bool {
    let mut seen = BTreeSet::new();
    let mut owners = vec![object];
    while let Some(owner) = owners.pop() {
        if owner.key.resource == PODS || !seen.insert(&owner.key) {
            continue;
        }
        for dependent in view.dependents(&owner.meta.uid) {
            if holds_data(&dependent.key.resource) {
                return true;
            }
            owners.push(dependent);
        }
    }
    false
}

/// Returns whether the files of a volume are deleted, or will be without a further request.
fn is_lost(view: &View, known: &TypedObject<PersistentVolume>) -> bool {
    let stored = view.get::<PersistentVolume>("", known.key().name()).filter(|it| it.uid() == known.uid());
    let volume = stored.as_ref().unwrap_or(known);
    let Some(spec) = volume.spec.as_ref().filter(|spec| !persistent_volumes::is_retained(spec)) else { return false };

    // Nothing reclaims other volumes, whatever their policy.
    if spec.csi.is_none() && volume.meta().annotations.get(PROVISIONED_BY_ANNOTATION).is_none() {
        return false;
    }

    let holder = spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_deref()).filter(|uid| !uid.is_empty());
    let claim = persistent_volumes::claim_of_volume(volume).and_then(|key| view.object(&key));
    match claim.filter(|claim| Some(claim.meta.uid.as_str()) == holder) {
        Some(claim) => claim.meta.is_terminating() || is_namespace_deleted(view, &claim.key),
        None => holder.is_some() || stored.as_ref().is_none_or(|volume| volume.meta().is_terminating()),
    }
}

fn is_namespace_deleted(view: &View, claim: &Key) -> bool {
    view.object(&Key::new(NAMESPACES, "", claim.namespace())).is_none_or(|namespace| namespace.meta.is_terminating())
}

fn is_owned_by_pod(claim: &Object) -> bool {
    claim.meta.owner_references().iter().any(|owner| owner.kind == "Pod")
}

fn is_deletion(request: &Request) -> bool {
    matches!(request.action, RequestAction::Delete { .. })
}

#[cfg(test)]
pub(super) mod tests {
    use copepod_api::{
        DeleteOptions, Patch, Resource, Revision, Timestamp, TypedResource, User,
        k8s_openapi::api::{
            apps::v1::StatefulSet,
            core::v1::{ConfigMap, Namespace, PersistentVolumeClaim, Pod},
            storage::v1::StorageClass,
        },
    };
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        hazards::review,
        tests::{cluster, roll},
    };

    const NONE: [&str; 0] = [];

    pub fn request<T: TypedResource>(name: &str, action: RequestAction) -> Request {
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        Request::of::<T>(&User::system("admin"), namespace, name, "", action)
    }

    fn create<T: TypedResource>(name: &str, mut object: Value) -> Request {
        copepod_api::json::set(&mut object, "metadata", json!({"name": name.rsplit('/').next()}));
        request::<T>(name, RequestAction::Create { object })
    }

    fn patch<T: TypedResource>(name: &str, spec: Value) -> Request {
        request::<T>(name, RequestAction::Patch { patch: Patch::Merge(json!({"spec": spec})) })
    }

    pub fn delete<T: TypedResource>(name: &str) -> Request {
        request::<T>(name, RequestAction::Delete { options: DeleteOptions::default() })
    }

    pub fn after(view: &View, requests: &[Request]) -> View {
        let mut seed = view.revision().0;
        let dice = &mut || roll(&mut seed);
        let mut fork = Fork::of(view, Timestamp::UNIX_EPOCH, dice);
        fork.commit(requests).unwrap();
        assert!(fork.run_until_stable(PlayLimit::Horizon, &|| true));
        fork.view
    }

    /// A StatefulSet `shop/db` of two pods with this retention policy, and a pod `shop/job` with an ephemeral volume.
    pub fn shop(policy: &str) -> View {
        let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
            "provisioner": persistent_volumes::LOCAL_PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer"});
        let namespace = create::<Namespace>("shop", json!({"apiVersion": "v1", "kind": "Namespace"}));
        let view = after(&cluster(), &[create::<StorageClass>("local", class), namespace]);
        let claim = json!({"storageClassName": "local", "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}});
        let (containers, labels) = (json!([{"name": "c", "image": "i"}]), json!({"app": "db"}));
        let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": {
            "replicas": 2, "selector": {"matchLabels": labels},
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": policy, "whenScaled": policy},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
            "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
        }});
        let volumes = json!([{"name": "tmp", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]);
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": containers, "volumes": volumes}});
        let view = after(&view, &[create::<StatefulSet>("shop/db", set), create::<Pod>("shop/job", pod)]);
        assert_eq!(view.count(&PERSISTENT_VOLUMES), 3);
        view
    }

    pub fn with_purpose(mut request: Request, purpose: TxnPurpose) -> Request {
        request.options.purpose = Some(purpose);
        request
    }

    pub fn ids(view: &View, requests: &[Request]) -> Vec<String> {
        review(view, requests, Timestamp::UNIX_EPOCH, &|_| true).iter().map(|it| it.id.to_string()).collect()
    }

    #[test]
    fn a_retention_policy_covers_scaling_and_deleting_but_no_stop_prune_or_undo() {
        let (keeping, deleting) = (shop("Retain"), shop("Delete"));
        let scale = patch::<StatefulSet>("shop/db", json!({"replicas": 1}));
        let deletion = delete::<StatefulSet>("shop/db");
        let stop = Patch::Merge(stops::stop_patch(&json!({"kind": "StatefulSet"})));
        let both = ["deletes-data:shop/data-db-0", "deletes-data:shop/data-db-1"];

        for (request, expected) in [
            (scale.clone(), &NONE[..]),
            (deletion.clone(), &NONE[..]),
            (delete::<Pod>("shop/db-0"), &NONE[..]),
            (delete::<Pod>("shop/job"), &NONE[..]),
            (request::<StatefulSet>("shop/db", RequestAction::Patch { patch: stop }), &both[..]),
            (with_purpose(deletion, TxnPurpose::Apply("".into())), &both[..]),
            (with_purpose(scale, TxnPurpose::Undo(Revision(1))), &both[1..]),
        ] {
            let requests = [request];
            assert_eq!(ids(&deleting, &requests), expected, "{requests:?}");
            assert_eq!(ids(&keeping, &requests), NONE, "{requests:?}");
        }
    }

    #[test]
    fn a_simulation_that_reaches_its_limit_is_a_hazard() {
        let view = shop("Delete");
        let requests = [with_purpose(delete::<StatefulSet>("shop/db"), TxnPurpose::Apply("".into()))];
        let now = Timestamp::UNIX_EPOCH;
        let review = WriteReview { before: &view, after: &view, requests: &requests, now, may_read: &|_| true };

        let found = find_within(&review, 0);
        assert_eq!(Vec::from_iter(found.iter().map(|hazard| hazard.id.as_str())), ["unchecked:shop"]);
    }

    #[test]
    fn a_pvc_needs_consent_once_unless_it_is_the_operand() {
        let view = shop("Retain");
        let among_others = [with_purpose(delete::<PersistentVolumeClaim>("shop/data-db-0"), TxnPurpose::Delete)];

        assert_eq!(ids(&view, &[delete::<PersistentVolumeClaim>("shop/data-db-0")]), NONE);
        assert_eq!(ids(&view, &among_others), ["deletes-data:shop/data-db-0"]);
        assert_eq!(ids(&after(&view, &among_others), &among_others), NONE);
        assert_eq!(ids(&view, &[delete::<Namespace>("shop")]), ["deletes-data:shop"]);
        assert_eq!(ids(&view, &[delete::<Namespace>("default")]), NONE);

        for requests in [among_others, [delete::<Namespace>("shop")]] {
            let hidden = review(&view, &requests, Timestamp::UNIX_EPOCH, &|_| false);
            assert_eq!(hidden[0].id.as_str(), "deletes-data:shop");
            assert!(!format!("{hidden:?}").contains("data-db"), "{hidden:?}");
        }
    }

    #[test]
    fn a_pvc_goes_with_its_owner_whatever_webhooks_there_are() {
        let view = shop("Retain");
        let view = after(&view, &[create::<ConfigMap>("shop/owner", json!({"apiVersion": "v1", "kind": "ConfigMap"}))]);
        let uid = view.get::<ConfigMap>("shop", "owner").unwrap().uid().to_owned();
        let owners = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}]);
        let patch = Patch::Merge(json!({"metadata": {"ownerReferences": owners}}));
        let adoption = [request::<PersistentVolumeClaim>("shop/data-db-1", RequestAction::Patch { patch })];
        assert_eq!(ids(&view, &adoption), NONE);

        let webhooks = json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "webhooks": [{
            "name": "all.example.org", "clientConfig": {"url": "https://example.org"}, "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "rules": [{"apiGroups": [""], "apiVersions": ["*"], "resources": ["*"], "operations": ["DELETE"]}],
        }]});
        let mut creation = create::<ConfigMap>("all", webhooks);
        creation.target.resource = Resource::new("admissionregistration.k8s.io", "validatingwebhookconfigurations");
        let view = after(&after(&view, &adoption), &[creation]);
        assert_eq!(ids(&view, &[delete::<ConfigMap>("shop/owner")]), ["deletes-data:shop/data-db-1"]);
    }

    #[test]
    fn the_reclaim_policy_decides() {
        let view = shop("Delete");
        let volume = view.bound_volume("shop", "job-tmp").unwrap().key().name().to_owned();
        let policy =
            |policy: &str| [patch::<PersistentVolume>(&volume, json!({"persistentVolumeReclaimPolicy": policy}))];
        let retained = after(&view, &policy("Retain"));

        assert_eq!(ids(&retained, &policy("Delete")), NONE);
        let released = after(&retained, &[delete::<Pod>("shop/job")]);
        assert_eq!(ids(&released, &policy("Delete")), ["deletes-data:shop/job-tmp"]);
    }
}

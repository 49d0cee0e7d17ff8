//! Forecasts which volumes would lose their files: directly, or through owners, namespaces and retention policies.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object, Request, RequestAction, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes::{self, PROVISIONED_BY_ANNOTATION},
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
};
use copepod_store::View;

use crate::fork::{Fork, PlayLimit};

/// What becomes of the files of a volume, from the safest to the most final.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VolumeFate {
    Kept,
    /// The volume is terminating, and its claim holds it.
    DeletedWithClaim,
    /// Its claim is terminating, and a pod or a finalizer holds that.
    DeletedWhenUnused,
    Deleted,
}

pub struct DeletedVolume {
    /// As it is now.
    pub volume: TypedObject<PersistentVolume>,
    pub fate: VolumeFate,
}

pub struct VolumeForecast {
    pub volumes: Vec<DeletedVolume>,
    /// False if the simulation was cut short, so that there may be more.
    pub is_settled: bool,
}

/// The volumes that these requests bring closer to deletion. A request that is refused is skipped, as a client that
/// sends them one by one would go on without it.
pub fn deleted_volumes(
    view: &View,
    requests: &[Request],
    now: Timestamp,
    dice: &mut dyn FnMut() -> u64,
    goes_on: &dyn Fn() -> bool,
) -> VolumeForecast {
    let nothing = VolumeForecast { volumes: Vec::new(), is_settled: true };
    if view.count(&PERSISTENT_VOLUMES) == 0 {
        return nothing;
    }
    let mut fork = Fork::of(view, now, dice);
    for request in requests.chunks(1).take_while(|_| goes_on()) {
        let _ = fork.commit(request);
    }
    if goes_on() && !may_delete_files(&fork.view, requests) {
        return nothing;
    }
    // A StatefulSet scales down only when its other pods are ready, which they may be at any later time.
    let sets: BTreeSet<Key> = requests.iter().map(|it| it.target.key()).filter(is_stateful_set).collect();
    for set in &sets {
        let is_own = |pod: &Object| pod.meta.controller().is_some_and(|owner| owner.name == set.name());
        let pods = view.objects(&PODS, Some(set.namespace())).filter(|pod| is_own(pod));
        fork.play_nodes(pods.map(|pod| &pod.key).collect(), goes_on);
    }
    let is_settled = fork.run_until_stable(PlayLimit::Horizon, goes_on);
    let volumes = view.list::<PersistentVolume>(None).filter_map(|volume| {
        let after = fate(&fork.view, &volume);
        (after > fate(view, &volume)).then_some(DeletedVolume { volume, fate: after })
    });
    VolumeForecast { volumes: volumes.collect(), is_settled }
}

fn is_stateful_set(key: &Key) -> bool {
    key.resource.group == "apps" && key.resource.plural == "statefulsets"
}

/// Spares most commands the simulation. `view` has the requests in it.
fn may_delete_files(view: &View, requests: &[Request]) -> bool {
    let is_direct = |request: &Request| {
        let key = request.target.key();
        let deletes_claims = |set: &Object| {
            let policy = &set.value()["spec"]["persistentVolumeClaimRetentionPolicy"];
            policy["whenDeleted"] == "Delete" || policy["whenScaled"] == "Delete"
        };
        [PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS].contains(&key.resource)
            || key.namespace().is_empty() && matches!(request.action, RequestAction::Delete { .. })
            || is_stateful_set(&key) && view.object(&key).is_some_and(|set| deletes_claims(set))
    };
    let has_dependent_claims = |namespace: &str| {
        let mut claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace));
        claims.any(|claim| claim.meta.is_terminating() || !claim.meta.owner_references().is_empty())
    };
    let namespaces: BTreeSet<&str> = requests.iter().map(|request| &*request.target.namespace).collect();
    requests.iter().any(is_direct) || namespaces.into_iter().any(has_dependent_claims)
}

fn fate(view: &View, known: &TypedObject<PersistentVolume>) -> VolumeFate {
    let stored = view.get::<PersistentVolume>("", known.key().name()).filter(|it| it.uid() == known.uid());
    let is_going = stored.as_ref().is_none_or(|volume| volume.meta().is_terminating());
    let volume = stored.as_ref().unwrap_or(known);
    let Some(spec) = volume.spec.as_ref().filter(|spec| !persistent_volumes::is_retained(spec)) else {
        return VolumeFate::Kept;
    };
    // Nothing reclaims other volumes, whatever their policy.
    if spec.csi.is_none() && volume.meta().annotations.get(PROVISIONED_BY_ANNOTATION).is_none() {
        return VolumeFate::Kept;
    }
    let holder = spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_deref()).filter(|uid| !uid.is_empty());
    let claim = persistent_volumes::claim_of_volume(volume).and_then(|key| view.object(&key));
    match claim.filter(|claim| Some(claim.meta.uid.as_str()) == holder) {
        Some(claim) if claim.meta.is_terminating() => VolumeFate::DeletedWhenUnused,
        Some(_) if is_going => VolumeFate::DeletedWithClaim,
        None if is_going || holder.is_some() => VolumeFate::Deleted,
        _ => VolumeFate::Kept,
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        DeleteOptions, Patch, TypedResource, User,
        k8s_openapi::api::{
            apps::v1::StatefulSet,
            core::v1::{Namespace, PersistentVolumeClaim, Pod},
            storage::v1::StorageClass,
        },
    };
    use serde_json::{Value, json};

    use super::{VolumeFate::*, *};
    use crate::tests::{cluster, roll};

    fn request<T: TypedResource>(name: &str, action: RequestAction) -> Request {
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        Request::of::<T>(&User::system("admin"), namespace, name, "", action)
    }

    fn create<T: TypedResource>(name: &str, mut object: Value) -> Request {
        object["metadata"] = json!({"name": name.rsplit('/').next()});
        request::<T>(name, RequestAction::Create { object })
    }

    fn patch<T: TypedResource>(name: &str, spec: Value) -> Request {
        request::<T>(name, RequestAction::Patch { patch: Patch::Merge(json!({"spec": spec})) })
    }

    fn delete<T: TypedResource>(name: &str) -> Request {
        request::<T>(name, RequestAction::Delete { options: DeleteOptions::default() })
    }

    fn after(view: &View, requests: &[Request]) -> View {
        let mut seed = view.revision().0;
        let dice = &mut || roll(&mut seed);
        let mut fork = Fork::of(view, Timestamp::UNIX_EPOCH, dice);
        fork.commit(requests).unwrap();
        assert!(fork.run_until_stable(PlayLimit::Horizon, &|| true));
        fork.view
    }

    /// A StatefulSet `shop/db` of two pods with this retention policy, and a pod `shop/job` with an ephemeral volume.
    fn shop(policy: &str) -> View {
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

    fn deleted(view: &View, requests: &[Request]) -> Vec<(String, VolumeFate)> {
        let mut seed = 7_777;
        let forecast = deleted_volumes(view, requests, Timestamp::UNIX_EPOCH, &mut || roll(&mut seed), &|| true);
        assert!(forecast.is_settled);
        let claim = |it: &DeletedVolume| persistent_volumes::claim_of_volume(&it.volume).unwrap().name().to_owned();
        let mut found: Vec<_> = forecast.volumes.iter().map(|it| (claim(it), it.fate)).collect();
        found.sort();
        found
    }

    fn all(claims: &[&str], fate: VolumeFate) -> Vec<(String, VolumeFate)> {
        claims.iter().map(|claim| ((*claim).to_owned(), fate)).collect()
    }

    #[test]
    fn volumes_go_with_their_owners_and_namespaces() {
        let (keeping, deleting) = (shop("Retain"), shop("Delete"));
        let scale = || patch::<StatefulSet>("shop/db", json!({"replicas": 1}));
        assert_eq!(deleted(&keeping, &[scale(), delete::<StatefulSet>("shop/db")]), []);
        assert_eq!(deleted(&deleting, &[scale()]), all(&["data-db-1"], Deleted));
        let requests = [delete::<Pod>("shop/missing"), delete::<StatefulSet>("shop/db")];
        assert_eq!(deleted(&deleting, &requests), all(&["data-db-0", "data-db-1"], Deleted));
        assert_eq!(deleted(&keeping, &[delete::<Pod>("shop/job")]), all(&["job-tmp"], Deleted));
        assert_eq!(deleted(&deleting, &[delete::<Pod>("shop/db-0")]), []);
        assert_eq!(
            deleted(&keeping, &[delete::<Namespace>("shop")]),
            all(&["data-db-0", "data-db-1", "job-tmp"], Deleted)
        );
    }

    #[test]
    fn a_deletion_that_has_to_wait_is_named_at_each_step() {
        let view = shop("Retain");
        let volume = view.bound_volume("shop", "data-db-0").unwrap().key().name().to_owned();
        assert_eq!(deleted(&view, &[delete::<PersistentVolume>(&volume)]), all(&["data-db-0"], DeletedWithClaim));
        let claim = [delete::<PersistentVolumeClaim>("shop/data-db-0")];
        assert_eq!(deleted(&view, &claim), all(&["data-db-0"], DeletedWhenUnused));
        assert_eq!(deleted(&after(&view, &claim), &[delete::<Pod>("shop/db-0")]), all(&["data-db-0"], Deleted));
    }

    #[test]
    fn the_reclaim_policy_decides() {
        let view = shop("Delete");
        let volume = view.bound_volume("shop", "job-tmp").unwrap().key().name().to_owned();
        let policy =
            |policy: &str| [patch::<PersistentVolume>(&volume, json!({"persistentVolumeReclaimPolicy": policy}))];
        let (retained, pod) = (after(&view, &policy("Retain")), [delete::<Pod>("shop/job")]);
        assert_eq!(deleted(&retained, &pod), []);
        assert_eq!(deleted(&after(&retained, &pod), &policy("Delete")), all(&["job-tmp"], Deleted));
    }
}

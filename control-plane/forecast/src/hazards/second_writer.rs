//! `second-writer`: a workload goes from at most one pod to several on a volume that is not declared shared.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object,
    compose::{PROJECT_LABEL, data_paths, pod_template},
    hazards::{Hazard, HazardKind},
    json::{find_number, text_at},
    persistent_volumes::SHARING_ADVICE,
    releases::APPLY_SET,
    resource::{DAEMON_SETS, HORIZONTAL_POD_AUTOSCALERS, PERSISTENT_VOLUME_CLAIMS},
};
use copepod_store::{
    View,
    writers::{
        WORKLOADS, autoscaler_target, exclusive_claims, has_several_replicas, has_surge, may_have_several_replicas,
        single_writer_claims, starts_first, written_claims,
    },
};

use super::WriteReview;

pub(super) fn hazards(review: &WriteReview) -> Vec<Hazard> {
    let keys: BTreeSet<Key> =
        review.requests.iter().filter_map(|request| workload_of(review.after, request.target.key())).collect();

    let mut hazards = Vec::new();
    for workload in keys.iter().filter_map(|key| review.after.object(key)) {
        let mut claims = single_writer_claims(review.after, workload.key.namespace(), workload.value());
        hazards.extend(rename_hazards(review, workload, &claims));

        // Other host paths are sockets, logs and the like, which pods share by design.
        let mut paths = data_paths(pod_template(workload.value()));
        paths.retain(|_| !starts_first(workload.value()));
        if claims.is_empty() && paths.is_empty() || !runs_several_pods(review.after, workload) {
            continue;
        }

        // Such a DaemonSet stops first, whatever its strategy.
        if workload.key.resource == DAEMON_SETS {
            let exclusive = exclusive_claims(review.after, workload.key.namespace(), workload.value());
            claims.retain(|claim| !exclusive.contains(claim));
        }

        // An autoscaler may never have been reviewed, so it does not cover a step to several replicas.
        let had_several = |old: &Object| {
            has_several_replicas(old) || !has_several_replicas(workload) && runs_several_pods(review.before, old)
        };
        if let Some(old) = review.before.object(&workload.key).filter(|old| had_several(old)) {
            let known = written_claims(pod_template(old.value()));
            claims.retain(|claim| !known.contains(claim));
            let known = data_paths(pod_template(old.value()));
            paths.retain(|path| !known.contains(path));
        }
        hazards.extend(claims.into_iter().map(|claim| hazard(review, workload, claim)));
        hazards.extend(paths.into_iter().map(|path| host_path_hazard(review, workload, path)));
    }
    hazards
}

/// Returns the hazards of a new workload whose PVCs are still written by one that is missing from the same manifests.
fn rename_hazards(review: &WriteReview, workload: &Object, claims: &[&str]) -> Vec<Hazard> {
    let Some(set) = workload.meta.annotations.get(APPLY_SET) else { return Vec::new() };
    let is_service = workload.meta.labels.get(PROJECT_LABEL).is_some();
    if claims.is_empty() || is_service || is_at_zero(workload) || review.before.object(&workload.key).is_some() {
        return Vec::new();
    }

    let namespace = workload.key.namespace();
    let mut hazards = Vec::new();
    for (kind, resource) in &WORKLOADS {
        for old in review.after.objects(resource, Some(namespace)) {
            let is_left_running = old.meta.annotations.get(APPLY_SET) == Some(set)
                && old.meta.controller().is_none()
                && !old.meta.is_terminating()
                && !is_at_zero(old)
                && review.requests.iter().all(|request| request.target.key() != old.key);
            if !is_left_running {
                continue;
            }

            let (name, label) = (workload.key.name(), format!("{}/{}", kind.to_lowercase(), old.key.name()));
            for claim in written_claims(pod_template(old.value())).into_iter().filter(|it| claims.contains(it)) {
                let effect = format!("let both {name} and {label} write to the PVC {claim}, which corrupts a database");
                let fix = format!("{label} is missing from the files but still runs; pass --prune to delete it");
                let key = Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim);
                let hidden_effect = "let several pods write to one volume";
                hazards.push(review.hazard_to(&key, HazardKind::SecondWriter, effect, Some(fix), hidden_effect));
            }
        }
    }
    hazards
}

fn is_at_zero(workload: &Object) -> bool {
    find_number(workload.value(), "spec.replicas") == Some(0)
}

fn hazard(review: &WriteReview, workload: &Object, claim: &str) -> Hazard {
    let kind = text_at(workload.value(), "kind").to_lowercase();
    let name = workload.key.name();
    let effect = if exclusive_claims(review.after, workload.key.namespace(), workload.value()).contains(&claim) {
        format!(
            "add pods to {kind}/{name} that cannot start, because a second writer on the PVC {claim} corrupts a database"
        )
    } else {
        format!("let several pods of {kind}/{name} write to the PVC {claim}, which corrupts a database")
    };
    let fix = SHARING_ADVICE.to_owned();

    let key = Key::new(PERSISTENT_VOLUME_CLAIMS, workload.key.namespace(), claim);
    review.hazard_to(&key, HazardKind::SecondWriter, effect, Some(fix), "let several pods write to one volume")
}

fn host_path_hazard(review: &WriteReview, workload: &Object, path: &str) -> Hazard {
    let namespace = workload.key.namespace();
    if !(review.may_read)(&workload.key) {
        let effect = format!("let several pods write to one volume in the namespace {namespace}");
        return Hazard::new(HazardKind::SecondWriter, namespace, effect);
    }

    let name = workload.key.name();
    let effect = format!("let several pods of the service {name} write to {path}, which corrupts a database");
    Hazard::new(HazardKind::SecondWriter, format!("{namespace}/{name}:{path}"), effect)
        .with_fix("if the pods can share these files, set `deploy.update_config.order: start-first` on the service")
}

/// Returns the workload whose number of pods a write to this object may change.
fn workload_of(view: &View, key: Key) -> Option<Key> {
    if key.resource == HORIZONTAL_POD_AUTOSCALERS {
        return autoscaler_target(key.namespace(), view.object(&key)?.value());
    }
    WORKLOADS.iter().any(|(_, resource)| *resource == key.resource).then_some(key)
}

/// Returns whether a workload may run several pods on one node: now, when it is started again, or under load.
fn runs_several_pods(view: &View, workload: &Object) -> bool {
    if workload.key.resource == DAEMON_SETS {
        return has_surge(workload.value());
    }

    may_have_several_replicas(view, workload)
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Patch, Request, RequestAction, Timestamp, TypedResource, User,
        compose::SERVICE_LABEL,
        k8s_openapi::api::{
            apps::v1::{DaemonSet, Deployment, StatefulSet},
            autoscaling::v2::HorizontalPodAutoscaler,
            core::v1::PersistentVolumeClaim,
            storage::v1::StorageClass,
        },
        persistent_volumes::{LOCAL_PROVISIONER, SHARED_ANNOTATION},
        stops::{self, STOPPED},
    };
    use copepod_registry::{TxnEnv, transact};
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::{cluster, roll};

    fn create<T: TypedResource>(namespace: &str, name: &str, mut object: Value) -> Request {
        object["apiVersion"] = json!(T::API_VERSION);
        object["kind"] = json!(T::KIND);
        object["metadata"]["name"] = json!(name);
        Request::of::<T>(&User::system("admin"), namespace, name, "", RequestAction::Create { object })
    }

    fn patch(subresource: &str, patch: Value) -> Request {
        let action = RequestAction::Patch { patch: Patch::Merge(patch) };
        Request::of::<Deployment>(&User::system("admin"), "default", "db", subresource, action)
    }

    fn scale(replicas: u32) -> Request {
        patch("scale", json!({"spec": {"replicas": replicas}}))
    }

    fn claim(edit: fn(&mut Value)) -> Request {
        let mut claim = json!({"spec": {
            "storageClassName": "local", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
        }});
        edit(&mut claim);
        create::<PersistentVolumeClaim>("default", "data", claim)
    }

    /// Creates the workload `db`, which writes to the PVC `data`. `edit` gets its spec.
    fn workload<T: TypedResource>(edit: impl FnOnce(&mut Value)) -> Request {
        let pod = json!({
            "containers": [{"name": "c", "image": "db:1", "volumeMounts": [{"name": "d", "mountPath": "/data"}]}],
            "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}],
        });
        let labels = json!({"app": "db"});
        let mut spec =
            json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
        edit(&mut spec);
        create::<T>("default", "db", json!({"spec": spec}))
    }

    fn database(replicas: u32) -> Request {
        workload::<Deployment>(|spec| spec["replicas"] = json!(replicas))
    }

    fn commit(view: &View, requests: &[Request]) -> View {
        let mut seed = view.revision().0 + 100;
        transact(view, requests, &mut TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut || roll(&mut seed) })
            .unwrap()
            .view
    }

    /// Returns whether a request is refused after these earlier ones.
    fn is_refused(earlier: &[Request], request: Request) -> bool {
        are_refused(earlier, &[request])
    }

    fn are_refused(earlier: &[Request], requests: &[Request]) -> bool {
        let class = create::<StorageClass>("", "local", json!({"provisioner": LOCAL_PROVISIONER}));
        let before = commit(&commit(&cluster(), &[class]), earlier);
        let after = &commit(&before, requests);

        let review = WriteReview { before: &before, after, requests, now: Timestamp::UNIX_EPOCH, may_read: &|_| true };
        let found = hazards(&review);
        let ids = ["second-writer:default/data", "second-writer:default/db:/srv/db"];
        assert!(found.iter().all(|hazard| ids.contains(&hazard.id.as_str())), "{found:?}");
        !found.is_empty()
    }

    #[test]
    fn only_the_step_to_several_replicas_is_refused() {
        for (from, to, expected) in [(1, 2, true), (0, 3, true), (0, 1, false), (2, 3, false), (2, 1, false)] {
            assert_eq!(is_refused(&[claim(|_| ()), database(from)], scale(to)), expected, "{from} to {to}");
        }

        assert!(is_refused(&[claim(|_| ())], database(2)));
        assert!(is_refused(&[claim(|_| ())], workload::<StatefulSet>(|spec| spec["replicas"] = json!(2))));
    }

    #[test]
    fn a_stopped_workload_starts_with_its_previous_replicas() {
        let stop = patch("", stops::stop_patch(&json!({"spec": {"replicas": 2}})));
        let start = patch("", stops::start_patch(&json!({"metadata": {"annotations": {STOPPED: "2"}}}), 0));
        assert!(!is_refused(&[claim(|_| ()), database(2), stop], start));
    }

    #[test]
    fn shared_and_read_only_volumes_may_have_several_pods() {
        for claim in [
            claim(|it| it["spec"]["accessModes"] = json!(["ReadWriteMany"])),
            claim(|it| it["metadata"]["annotations"][SHARED_ANNOTATION] = json!("true")),
        ] {
            assert!(!is_refused(&[claim, database(1)], scale(2)));
        }

        let reader = workload::<Deployment>(|spec| {
            spec["template"]["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);
        });
        assert!(!is_refused(&[claim(|_| ()), reader], scale(2)));
    }

    #[test]
    fn a_disk_and_the_host_path_of_a_service_have_one_writer_too() {
        assert!(is_refused(&[claim(|it| it["spec"]["storageClassName"] = json!("disks")), database(1)], scale(2)));

        for (label, path, expected) in
            [(SERVICE_LABEL, "/srv/db", true), (SERVICE_LABEL, "/run/db.sock", false), ("tier", "/srv/db", false)]
        {
            let service = workload::<Deployment>(|spec| {
                spec["template"]["metadata"]["labels"][label] = json!("db");
                spec["template"]["spec"]["volumes"] = json!([{"name": "d", "hostPath": {"path": path}}]);
                spec["strategy"] = json!({"type": "Recreate"});
            });
            assert_eq!(is_refused(&[service], scale(2)), expected, "{label} {path}");
        }
    }

    #[test]
    fn starting_first_is_consent_only_in_a_compose_file() {
        for (label, surge, expected) in [(SERVICE_LABEL, 1, false), (SERVICE_LABEL, 0, true), ("tier", 1, true)] {
            let service = workload::<Deployment>(|spec| {
                spec["template"]["metadata"]["labels"][label] = json!("db");
                spec["strategy"] = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1}});
            });
            assert_eq!(is_refused(&[claim(|_| ()), service], scale(2)), expected, "{label} {surge}");
        }
    }

    #[test]
    fn an_autoscaler_counts_with_its_maximum() {
        let autoscaler = |name: &str, max: u32| {
            let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": name});
            let spec = json!({"scaleTargetRef": target, "maxReplicas": max});
            create::<HorizontalPodAutoscaler>("default", "auto", json!({"spec": spec}))
        };

        for (name, max, expected) in [("db", 3, true), ("db", 1, false), ("web", 3, false)] {
            assert_eq!(is_refused(&[claim(|_| ()), database(1)], autoscaler(name, max)), expected, "{name} {max}");
        }
        assert!(is_refused(&[claim(|_| ()), database(1), autoscaler("db", 3)], scale(2)));
        assert!(!is_refused(&[claim(|_| ()), database(1), autoscaler("db", 3)], scale(1)));
        assert!(!is_refused(&[claim(|_| ()), database(2), autoscaler("db", 3)], scale(3)));
    }

    #[test]
    fn a_renamed_workload_does_not_run_beside_the_old_one() {
        let member = |name: &str, set: &str, replicas: u32| {
            let RequestAction::Create { mut object } = database(replicas).action else { unreachable!() };
            object["metadata"]["annotations"][APPLY_SET] = json!(set);
            create::<Deployment>("default", name, object)
        };

        for (set, replicas, expected) in [("a", 1, true), ("a", 0, false), ("b", 1, false)] {
            let earlier = [claim(|_| ()), member("db", set, replicas)];
            assert_eq!(is_refused(&earlier, member("pg", "a", 1)), expected, "{set} {replicas}");
        }
        assert!(!are_refused(&[claim(|_| ()), member("db", "a", 1)], &[scale(1), member("pg", "a", 1)]));
    }

    #[test]
    fn a_daemon_set_has_two_pods_on_a_node_only_with_a_surge_on_another_kind_of_volume() {
        let disk = || claim(|it| it["spec"]["storageClassName"] = json!("disks"));
        let surge = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
        let surging = || workload::<DaemonSet>(|spec| spec["updateStrategy"] = surge.clone());

        assert!(is_refused(&[disk()], surging()));
        assert!(!is_refused(&[disk()], workload::<DaemonSet>(|_| ())));
        assert!(!is_refused(&[claim(|_| ())], surging()));
    }

    #[test]
    fn a_write_that_is_not_reviewed_gets_a_warning() {
        let warns = |earlier: &[Request], request: Request| {
            let class = create::<StorageClass>("", "local", json!({"provisioner": LOCAL_PROVISIONER}));
            let view = commit(&commit(&cluster(), &[class]), earlier);
            let mut seed = 7;
            let env = &mut TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut || roll(&mut seed) };
            let done = transact(&view, &[request], env).unwrap();
            done.replies[0].warnings.iter().any(|it| it.contains("only one pod of deployment/db will start"))
        };
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "db"});
        let autoscaler = json!({"spec": {"scaleTargetRef": target, "maxReplicas": 3}});
        let shared = claim(|it| it["spec"]["accessModes"] = json!(["ReadWriteMany"]));

        assert!(warns(&[claim(|_| ())], database(2)));
        assert!(warns(&[claim(|_| ()), database(1)], scale(2)));
        assert!(warns(&[claim(|_| ()), database(1)], create::<HorizontalPodAutoscaler>("default", "a", autoscaler)));
        assert!(!warns(&[claim(|_| ()), database(2)], scale(1)));
        assert!(!warns(&[shared, database(1)], scale(2)));
    }
}

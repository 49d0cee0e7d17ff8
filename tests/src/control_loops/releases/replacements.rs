//! A release neither gives a volume a second writer nor stops a pod whose replacement cannot start.

use copepod_api::{
    config_copies::ROLL_ON_CHANGE,
    k8s_openapi::api::{
        core::v1::{Node, PersistentVolume, ResourceQuota},
        storage::v1::StorageClass,
    },
    persistent_volumes::{LOCAL_PROVISIONER, SHARED_ANNOTATION, WRITER_ANNOTATION},
    pod::obstacles::PullFailureKind,
    pulled_images::{self, SHARES_IMAGES},
    pushed_images::KEEPS_IMAGES,
    rollouts::{
        CANNOT_START,
        next_images::{NextImages, PrefetchState},
    },
};
use copepod_controllers::workloads::rollout_hold;
use copepod_forecast::hazards::review;

use super::*;

/// Returns a cluster whose nodes can download images in advance.
fn prepared() -> Cluster {
    let mut cluster = cluster();
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": LOCAL_PROVISIONER,
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    });
    cluster.create::<StorageClass>("", class);

    let annotations = json!({"metadata": {"annotations": {KEEPS_IMAGES: "true", SHARES_IMAGES: "false"}}});
    cluster.submit(&[Request::merge::<Node>(&Cluster::admin(), "", "n1", annotations)]);
    cluster
}

fn claim(name: &str) -> Request {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    apply::<PersistentVolumeClaim>(name, json!({"spec": spec}))
}

/// Returns a workload with the default strategy that writes to the PVC `data` and reads the ConfigMap `settings`.
fn database(image: &str) -> Value {
    let container = json!({
        "name": "c", "image": image, "envFrom": [{"configMapRef": {"name": "settings"}}],
        "volumeMounts": [{"name": "d", "mountPath": "/data"}],
    });
    let template = json!({
        "metadata": {"labels": {"app": "db"}, "annotations": {MIN_UPTIME: "0"}},
        "spec": {"containers": [container], "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]},
    });
    json!({"spec": {"selector": {"matchLabels": {"app": "db"}}, "template": template}})
}

fn files<T: TypedResource>(workload: Value, level: &str) -> Vec<Request> {
    vec![apply::<ConfigMap>("settings", json!({"data": {"LOG": level}})), claim("data"), apply::<T>("db", workload)]
}

fn stopping_first<T: TypedResource>(image: &str, level: &str) -> Vec<Request> {
    let mut workload = database(image);
    if T::KIND == "Deployment" {
        workload["spec"]["strategy"] = json!({"type": "Recreate"});
    }
    files::<T>(workload, level)
}

fn pinned(digit: &str) -> String {
    pulled_images::pinned("db:latest", &format!("sha256:{}", digit.repeat(64))).unwrap()
}

fn cordon(is_on: bool) -> Request {
    Request::merge::<Node>(&Cluster::admin(), "", "n1", json!({"spec": {"unschedulable": is_on}}))
}

fn not_found() -> PrefetchState {
    let reason = PullFailureKind::NotFound.reason().to_owned();
    PrefetchState::Failed { image: "db:typo".to_owned(), reason, message: "manifest unknown".to_owned() }
}

impl Cluster {
    /// Reports this state for all images that were requested in advance.
    fn downloads_are(&mut self, state: &PrefetchState) {
        let report = |pod: &Arc<Object>| {
            let next = NextImages { state: state.clone(), ..NextImages::of(pod)? };
            Some(rollout_hold::record(pod, Some(&next)))
        };
        let reports: Vec<Request> = self.view.objects(&PODS, None).filter_map(report).collect();
        self.submit(&reports);
        for _ in 0..3 {
            self.wait(2);
        }
    }

    /// Reports that the container of the only pod has just started.
    fn container_starts(&mut self) {
        let state = json!({"running": {"startedAt": copepod_api::time::rfc3339(self.now)}});
        let status = json!({"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0, "state": state});
        let patch = Patch::Merge(json!({"status": {"containerStatuses": [status]}}));

        let name = self.view.objects(&PODS, None).next().unwrap().key.name().to_owned();
        let action = RequestAction::Patch { patch };
        self.submit(&[Request::of::<Pod>(&Cluster::admin(), "default", &name, "status", action)]);
        self.wait(30);
    }

    fn declare_shared(&mut self, is_shared: bool) {
        let annotations = json!({SHARED_ANNOTATION: is_shared.to_string()});
        self.patch::<PersistentVolumeClaim>("data", json!({"metadata": {"annotations": annotations}}));
    }

    /// Like `wait`, with a node that starts no marked pod while another pod runs.
    fn wait_with_one_writer(&mut self) {
        let mut play_node = |cluster: &mut Cluster| {
            let pods: Vec<_> = cluster.view.objects(&PODS, None).filter(|pod| pod.node.is_some()).cloned().collect();
            let is_free = pods.iter().all(|pod| !pod.facts().is_ready);
            let may_start = |pod: &&Arc<Object>| {
                !pod.facts().is_ready && (is_free || !pod.meta.annotations.contains_key(WRITER_ANNOTATION))
            };

            let request = if let Some(pod) = pods.iter().find(|pod| pod.meta.is_terminating()) {
                let options = copepod_api::DeleteOptions { grace_period_seconds: Some(0), ..Default::default() };
                Request::delete::<Pod>(&Cluster::admin(), "default", pod.key.name(), options)
            } else if let Some(pod) = pods.iter().find(may_start) {
                let since = copepod_api::time::rfc3339(cluster.now);
                let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": since});
                let patch = Patch::Merge(json!({"status": {"phase": "Running", "conditions": [ready]}}));
                Request::of::<Pod>(
                    &Cluster::admin(),
                    "default",
                    pod.key.name(),
                    "status",
                    RequestAction::Patch { patch },
                )
            } else {
                return false;
            };
            cluster.submit(&[request]);
            true
        };

        for _ in 0..3 {
            self.advance_clock(10);
            self.settle_with(&mut play_node);
        }
    }

    fn ready_pods(&self) -> Vec<String> {
        self.view.objects(&PODS, None).filter(|pod| pod.facts().is_ready).map(|pod| pod.meta.uid.clone()).collect()
    }

    fn pod_uids(&self) -> Vec<String> {
        self.view.objects(&PODS, None).map(|pod| pod.meta.uid.clone()).collect()
    }

    fn newest_phase(&self) -> ReleasePhase {
        self.history().newest().unwrap().status.phase
    }
}

#[test]
fn a_change_that_the_user_did_not_write_and_its_rollback_never_run_two_writers() {
    for (annotations, image, level) in [
        (json!({}), "1", "debug"),
        (json!({ROLL_ON_CHANGE: "true"}), "1", "debug"),
        (json!({AUTO_ROLLBACK: "true"}), "2", "debug"),
        (json!({}), "2", "info"),
    ] {
        let version = |digit: &str, level: &str| {
            let mut workload = database(&pinned(digit));
            workload["metadata"]["annotations"] = annotations.clone();
            files::<Deployment>(workload, level)
        };
        let mut cluster = prepared();
        cluster.release(version("1", "info")).unwrap();

        for is_rollback in [false, true] {
            let before = cluster.pod_uids();
            if is_rollback {
                cluster.roll_back();
            } else {
                cluster.release(version(image, level)).unwrap();
            }
            cluster.downloads_are(&PrefetchState::Pulled);

            assert_ne!(cluster.pod_uids(), before, "{annotations} {image} {level}");
            assert_eq!((cluster.most_pods, cluster.newest_phase()), (1, ReleasePhase::Succeeded), "{annotations}");
        }
    }
}

#[test]
fn a_new_image_gives_a_host_path_or_an_nfs_export_no_second_writer() {
    for volume in [
        json!({"name": "d", "hostPath": {"path": "/srv/db"}}),
        json!({"name": "d", "nfs": {"server": "nas", "path": "/db"}}),
    ] {
        for (is_read_only, most_pods) in [(false, 1), (true, 2)] {
            let version = |image: &str| {
                let mut workload = database(image);
                let pod = &mut workload["spec"]["template"]["spec"];
                pod["volumes"] = json!([volume]);
                pod["containers"][0]["volumeMounts"][0]["readOnly"] = json!(is_read_only);
                files::<Deployment>(workload, "info")
            };
            let mut cluster = prepared();
            cluster.release(version("db:1")).unwrap();

            cluster.release(version("db:2")).unwrap();
            cluster.downloads_are(&PrefetchState::Pulled);

            assert_eq!((cluster.most_pods, cluster.newest_phase()), (most_pods, ReleasePhase::Succeeded), "{volume}");
        }
    }
}

#[test]
fn a_volume_without_a_single_writer_keeps_the_strategy() {
    let mut reader = database("db:1");
    reader["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);
    let mut pair = database("db:1");
    pair["spec"]["replicas"] = json!(2);

    for (workload, is_shared, most_pods) in [(database("db:1"), true, 2), (reader, false, 2), (pair, true, 3)] {
        let mut cluster = prepared();
        cluster.release(files::<Deployment>(workload.clone(), "info")).unwrap();
        cluster.declare_shared(is_shared);
        cluster.release(files::<Deployment>(workload, "debug")).unwrap();
        assert!(cluster.most_pods >= most_pods && cluster.newest_phase() == ReleasePhase::Succeeded);
    }
}

#[test]
fn a_pod_that_stops_first_runs_until_its_node_has_the_next_image() {
    fn check<T: TypedResource>(strategy: &Value) {
        let version = |image: &str| {
            let mut workload = database(image);
            if !strategy.is_null() {
                workload["spec"]["strategy"] = strategy.clone();
            }
            files::<T>(workload, "info")
        };
        let mut cluster = prepared();
        cluster.release(version("db:1")).unwrap();
        let first = cluster.pod_uids();

        cluster.release(version("db:typo")).unwrap();
        cluster.downloads_are(&not_found());
        assert_eq!((cluster.newest_phase(), &cluster.pod_uids()), (ReleasePhase::Failed, &first), "{}", T::KIND);
        assert!(cluster.history().newest().unwrap().status.message.contains("db:typo: manifest unknown"));

        cluster.release(version("db:2")).unwrap();
        cluster.downloads_are(&PrefetchState::Pulling { image: "db:2".to_owned(), percent: 40 });
        assert_eq!((cluster.newest_phase(), &cluster.pod_uids()), (ReleasePhase::Progressing, &first), "{}", T::KIND);

        cluster.downloads_are(&PrefetchState::Pulled);
        assert_eq!(cluster.newest_phase(), ReleasePhase::Succeeded, "{}", T::KIND);
        assert_ne!(cluster.pod_uids(), first);
    }

    check::<Deployment>(&Value::Null);
    check::<Deployment>(&json!({"type": "Recreate"}));
    check::<Deployment>(&json!({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}));
    check::<StatefulSet>(&Value::Null);
    check::<DaemonSet>(&Value::Null);
}

#[test]
fn a_release_does_not_fail_with_the_download_of_the_previous_one() {
    fn check<T: TypedResource>() {
        let mut cluster = prepared();
        cluster.release(stopping_first::<T>("db:1", "info")).unwrap();
        cluster.release(stopping_first::<T>("db:typo", "info")).unwrap();
        cluster.downloads_are(&not_found());

        cluster.release(stopping_first::<T>("db:typo", "debug")).unwrap();
        assert_eq!(cluster.newest_phase(), ReleasePhase::Progressing, "{}", T::KIND);

        cluster.downloads_are(&PrefetchState::Pulled);
        assert_eq!(cluster.newest_phase(), ReleasePhase::Succeeded, "{}", T::KIND);
    }

    check::<Deployment>();
    check::<StatefulSet>();
    check::<DaemonSet>();
}

#[test]
fn a_service_with_a_bound_volume_does_not_wait_for_the_services_that_share_it() {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

    let mut service = database("db:1");
    let labels = json!({"app": "db", PROJECT_LABEL: "shop", SERVICE_LABEL: "db"});
    let selector = json!({"matchExpressions": [{"key": SERVICE_LABEL, "operator": "In", "values": ["db", "app"]}]});
    let terms = json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}]);

    let mut cluster = prepared();
    cluster.release(files::<Deployment>(service.clone(), "info")).unwrap();
    service["spec"]["template"]["metadata"]["labels"] = labels;
    service["spec"]["template"]["spec"]["affinity"] = json!({"podAffinity": {REQUIRED: terms}});
    cluster.release(files::<Deployment>(service, "info")).unwrap();

    let pods: Vec<_> = cluster.view.objects(&PODS, None).collect();
    assert!(pods.len() == 1 && pods[0].meta.labels.contains_key(SERVICE_LABEL));
    assert!(pods[0].value()["spec"]["affinity"]["podAffinity"][REQUIRED].is_null());
}

#[test]
fn a_missing_image_is_rolled_back_without_a_restart() {
    let version = |image: &str| {
        let mut workload = database(image);
        workload["metadata"]["annotations"] = json!({AUTO_ROLLBACK: "true"});
        workload["spec"]["strategy"] = json!({"type": "Recreate"});
        files::<Deployment>(workload, "info")
    };
    let mut cluster = prepared();
    cluster.release(version("db:1")).unwrap();
    let first = cluster.pod_uids();

    cluster.release(version("db:typo")).unwrap();
    cluster.downloads_are(&not_found());
    assert_eq!(cluster.phases(), [ReleasePhase::Succeeded, ReleasePhase::RolledBack, ReleasePhase::Succeeded]);
    assert_eq!(cluster.pod_uids(), first);
}

#[test]
fn a_rollback_restarts_only_a_pod_that_has_started_with_other_configuration() {
    fn check<T: TypedResource>(image: &str, key: &str, interference: &str) {
        let version = |image: &str, key: &str, level: &str| {
            let mut workload = database(image);
            let template = &mut workload["spec"]["template"];
            let source = json!({"configMapKeyRef": {"name": "settings", "key": "LOG"}});
            template["spec"]["containers"][0]["env"] = json!([{"name": "LOG", "valueFrom": source}]);
            template["metadata"] = json!({"labels": {"app": "db"}});
            if T::KIND == "Deployment" {
                workload["spec"]["strategy"] = json!({"type": "Recreate"});
            }

            let mut requests = files::<T>(workload, level);
            requests[0] = apply::<ConfigMap>("settings", json!({"data": {key: level}}));
            requests
        };
        let mut cluster = prepared();
        cluster.release(version("db:1", "LOG", "info")).unwrap();
        if interference == "earlier edit" {
            cluster.patch::<ConfigMap>("settings", json!({"data": {"LOG": "debug"}}));
        }
        cluster.container_starts();
        let first = cluster.pod_uids();

        cluster.release(version(image, key, "debug")).unwrap();
        cluster.downloads_are(&not_found());
        if interference == "crash" {
            cluster.container_starts();
        }
        assert_eq!(cluster.pod_uids(), first);

        cluster.roll_back();
        cluster.wait(30);
        assert_eq!(cluster.pod_uids() == first, interference.is_empty(), "{} {image} {interference}", T::KIND);
        assert_eq!(cluster.newest_phase(), ReleasePhase::Succeeded);
    }

    check::<Deployment>("db:typo", "LOG", "");
    check::<StatefulSet>("db:typo", "LOG", "");
    check::<DaemonSet>("db:typo", "LOG", "");
    check::<Deployment>("db:1", "RENAMED", "");
    check::<Deployment>("db:typo", "LOG", "crash");
    check::<Deployment>("db:typo", "LOG", "earlier edit");
}

#[test]
fn the_old_version_returns_if_its_pod_is_lost_while_the_next_image_is_missing() {
    fn check<T: TypedResource>() {
        let mut cluster = prepared();
        cluster.release(stopping_first::<T>("db:1", "info")).unwrap();
        cluster.release(stopping_first::<T>("db:typo", "info")).unwrap();
        cluster.downloads_are(&not_found());
        let first = cluster.pod_uids();

        for ready in ["Unknown", "True"] {
            cluster.node_says("n1", ready);
            cluster.wait(2);
        }
        let name = cluster.view.objects(&PODS, None).next().unwrap().key.name().to_owned();
        let eviction = Request::delete::<Pod>(&Cluster::admin(), "default", &name, Default::default());
        for request in [cordon(true), eviction, cordon(false)] {
            cluster.submit(&[request]);
            cluster.wait(2);
        }

        let pods: Vec<_> = cluster.view.objects(&PODS, None).collect();
        assert!(pods.len() == 1 && pods[0].facts().is_ready && cluster.pod_uids() != first, "{}", T::KIND);
        assert_eq!(pods[0].value()["spec"]["containers"][0]["image"], "db:1", "{}", T::KIND);
    }

    check::<Deployment>();
    check::<StatefulSet>();
}

#[test]
fn a_workload_from_kubectl_stops_at_once() {
    let mut cluster = prepared();
    cluster.deploy(1);
    cluster.patch::<Deployment>("web", json!({"spec": {"strategy": {"type": "Recreate", "rollingUpdate": null}}}));
    cluster.wait(10);
    let first = cluster.pod_uids();

    let pod = json!({"containers": [{"name": "c", "image": "web:2"}]});
    cluster.patch::<Deployment>("web", json!({"spec": {"template": {"spec": pod}}}));
    cluster.settle();
    assert_ne!(cluster.pod_uids(), first);
}

/// Returns a cluster in which kubectl has created a database that states `RollingUpdate`.
fn with_database_from_kubectl() -> Cluster {
    let mut cluster = prepared();
    let mut workload = database("db:1");
    workload["apiVersion"] = json!("apps/v1");
    workload["kind"] = json!("Deployment");
    workload["metadata"] = json!({"name": "db"});
    workload["spec"]["strategy"] = json!({"type": "RollingUpdate"});

    cluster.submit(&[apply::<ConfigMap>("settings", json!({})), claim("data")]);
    cluster.create::<Deployment>("default", workload);
    cluster.wait(10);
    cluster
}

#[test]
fn a_writer_from_kubectl_stops_first_once_its_node_has_the_image() {
    let mut cluster = with_database_from_kubectl();
    let first = cluster.pod_uids();

    cluster.patch::<Deployment>("db", database("db:2"));
    cluster.wait(10);
    assert_eq!(cluster.pod_uids(), first);

    cluster.downloads_are(&PrefetchState::Pulled);
    assert!(cluster.pod_uids().len() == 1 && cluster.pod_uids() != first);
    assert_eq!(cluster.most_pods, 1);
}

#[test]
fn a_rollout_that_has_overlapped_its_pods_keeps_the_one_that_works() {
    let mut cluster = with_database_from_kubectl();
    let first = cluster.pod_uids();

    let mut stuck = database("db:1");
    stuck["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "missing"});
    cluster.declare_shared(true);
    cluster.patch::<Deployment>("db", stuck);
    cluster.wait(10);

    cluster.declare_shared(false);
    cluster.patch::<Deployment>("db", json!({"spec": {"revisionHistoryLimit": 5}}));
    cluster.wait(10);
    assert!(cluster.pod_uids().len() == 2 && cluster.pod_uids().contains(&first[0]));
}

#[test]
fn a_service_that_stops_first_runs_while_its_dependency_downloads() {
    let version = |database: &str, setting: &str| {
        let services = [("db", database, String::new()), ("app", "app:1", format!("db={STARTED}"))];
        let services = services.map(|(name, image, awaited)| {
            let mut object = workload(name, image, &awaited);
            object["spec"]["selector"] = json!({"matchLabels": object["metadata"]["labels"]});
            object["spec"]["strategy"] = json!({"type": "Recreate"});
            object["spec"]["template"]["metadata"]["annotations"]["setting"] = json!(setting);
            apply::<Deployment>(name, object)
        });
        services.into_iter().chain([apply::<ConfigMap>("settings", json!({}))]).collect::<Vec<_>>()
    };
    let mut cluster = prepared();
    cluster.release(version("db:1", "a")).unwrap();
    let first = cluster.pod_uids();

    cluster.release(version("db:2", "b")).unwrap();
    assert_eq!(cluster.pod_uids(), first);

    cluster.downloads_are(&PrefetchState::Pulled);
    assert_eq!(cluster.newest_phase(), ReleasePhase::Succeeded);
    assert!(cluster.pod_uids().iter().all(|uid| !first.contains(uid)));
}

#[test]
fn the_apply_after_a_failed_release_is_compared_with_the_pod_that_still_runs() {
    let version = |image: &str, claim: &str| {
        let mut workload = database(image);
        workload["spec"]["strategy"] = json!({"type": "Recreate"});
        workload["spec"]["template"]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"] = json!(claim);
        workload
    };
    let mut cluster = prepared();
    cluster.release(files::<Deployment>(version("db:1", "data"), "info")).unwrap();
    cluster.release(files::<Deployment>(version("db:typo", "moved"), "info")).unwrap();
    cluster.downloads_are(&not_found());

    let hazards = |claim: &str| {
        let user = copepod_api::User::system("admin");
        let patch = copepod_api::Request::merge::<Deployment>(&user, "default", "db", version("db:2", claim));
        let found = review(&cluster.view, &[patch], cluster.view.at(), &|_| true);
        found.iter().map(|hazard| hazard.id.to_string()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(hazards("third"), "detaches-data:default/data");
    assert_eq!(hazards("data"), "");
    assert_eq!(hazards("moved"), "", "the failed release has accepted that");
}

#[test]
fn a_pod_does_not_stop_while_the_node_of_its_volume_is_cordoned() {
    let mut cluster = prepared();
    cluster.release(stopping_first::<Deployment>("db:1", "info")).unwrap();
    let first = cluster.pod_uids();

    cluster.submit(&[cordon(true)]);
    cluster.release(stopping_first::<Deployment>("db:1", "debug")).unwrap();
    assert_eq!((cluster.newest_phase(), &cluster.pod_uids()), (ReleasePhase::Progressing, &first));

    cluster.submit(&[cordon(false)]);
    cluster.settle();
    cluster.downloads_are(&PrefetchState::Pulled);
    assert_eq!(cluster.newest_phase(), ReleasePhase::Succeeded);
}

#[test]
fn a_held_pod_blocks_neither_a_rollout_nor_scaling_down() {
    fn check<T: TypedResource>(mode: &str, more: &Value) {
        let mut cluster = prepared();
        let change = |cluster: &mut Cluster, patch: Value| {
            cluster.submit(&[Request::merge::<T>(&Cluster::admin(), "default", "db", patch)]);
            cluster.wait_with_one_writer();
            assert_eq!(cluster.ready_pods().len(), 1, "{} {mode} {more}", T::KIND);
        };
        let spec = json!({"accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}});
        let mut workload = database("db:1");
        workload["spec"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        cluster.submit(&[
            apply::<ConfigMap>("settings", json!({})),
            apply::<PersistentVolumeClaim>("data", json!({"spec": spec})),
            apply::<T>("db", workload),
        ]);
        cluster.wait_with_one_writer();

        let has_replicas = T::KIND != "DaemonSet";
        if has_replicas {
            change(&mut cluster, json!({"spec": {"replicas": 3}}));
        }
        let old = cluster.pod_uids();
        change(&mut cluster, json!({"spec": {"template": {"metadata": {"annotations": {"edited": "yes"}}}}}));
        assert!(cluster.pod_uids().iter().all(|uid| !old.contains(uid)), "{} {mode} {more}", T::KIND);

        let running = cluster.ready_pods();
        if has_replicas {
            change(&mut cluster, json!({"spec": {"replicas": 1}}));
        }
        assert_eq!(cluster.pod_uids().len(), 1, "{} {mode} {more}", T::KIND);
        assert!(T::KIND == "StatefulSet" || cluster.pod_uids() == running, "{} {mode} {more}", T::KIND);
    }

    for mode in ["ReadWriteOnce", "ReadWriteOncePod"] {
        check::<Deployment>(mode, &json!({}));
        check::<StatefulSet>(mode, &json!({}));
        check::<StatefulSet>(mode, &json!({"podManagementPolicy": "Parallel"}));
        check::<DaemonSet>(mode, &json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}));
    }
}

#[test]
fn a_pod_does_not_stop_for_a_replacement_that_cannot_start() {
    fn check<T: TypedResource>(field: &str, value: &Value, expected: &str) {
        let mut cluster = prepared();
        let quota = json!({"spec": {"hard": {"requests.ephemeral-storage": "1Gi"}}});
        cluster.submit(&[apply::<ResourceQuota>("small", quota)]);

        let node = cluster.view.object(&Key::new(copepod_api::resource::NODES, "", "n1")).unwrap();
        let all_memory = json!({"requests": {"memory": node.value()["status"]["allocatable"]["memory"]}});
        let version = |setting: &str| {
            let mut workload = database("db:1");
            workload["spec"]["template"]["metadata"]["annotations"]["setting"] = json!(setting);
            workload["spec"]["template"]["spec"]["containers"][0]["resources"] = all_memory.clone();
            workload
        };
        cluster.release(files::<T>(version("a"), "info")).unwrap();
        let first = cluster.pod_uids();

        let mut broken = version("b");
        broken["spec"]["template"]["spec"]["containers"][0][field] = value.clone();
        cluster.release(files::<T>(broken, "info")).unwrap();
        cluster.wait(30);
        assert_eq!(cluster.ready_pods(), first, "{} {field}", T::KIND);

        let workload = cluster.view.object(&Key::new(T::resource(), "default", "db")).unwrap();
        let held = rollout_hold::held_condition(workload).unwrap();
        assert!(held["reason"] == CANNOT_START && held["message"].as_str().unwrap().contains(expected), "{held}");

        // This replacement fits only in the room of the old pod.
        cluster.release(files::<T>(version("c"), "info")).unwrap();
        cluster.wait(30);
        assert!(cluster.ready_pods().len() == 1 && cluster.ready_pods() != first, "{} {field}", T::KIND);
    }

    for (field, value, expected) in [
        ("resources", json!({"limits": {"memory": "100Ti"}}), "Insufficient memory"),
        ("resources", json!({"requests": {"ephemeral-storage": "2Gi"}}), "the quota small"),
        ("envFrom", json!([{"secretRef": {"name": "absent"}}]), "secret/absent"),
    ] {
        check::<Deployment>(field, &value, expected);
        check::<StatefulSet>(field, &value, expected);
        check::<DaemonSet>(field, &value, expected);
    }
}

#[test]
fn a_hand_made_volume_stops_first_and_a_daemon_set_only_on_one_node_at_a_time() {
    /// Returns the most pods that existed, and the fewest that served, during a rollout with a surge.
    fn rollout<T: TypedResource>(source: &str, mode: &str, n_nodes: usize) -> (usize, usize) {
        let requirement = |n| copepod_api::pod::node_affinity::node_name_requirement(&format!("n{n}"));
        let terms = Vec::from_iter((1..=n_nodes).map(|n| json!({"matchFields": [requirement(n)]})));
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv"},
            "spec": {
                "storageClassName": "manual", "accessModes": [mode], "capacity": {"storage": "1Gi"},
                source: {"path": "/srv"}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}},
            },
        });
        let spec =
            json!({"storageClassName": "manual", "accessModes": [mode], "resources": {"requests": {"storage": "1Gi"}}});

        let mut workload = database("db:1");
        workload["apiVersion"] = json!("apps/v1");
        workload["kind"] = json!(T::KIND);
        workload["metadata"] = json!({"name": "db"});
        let strategy = if T::KIND == "DaemonSet" { "updateStrategy" } else { "strategy" };
        workload["spec"][strategy] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});

        let mut cluster = Cluster::new(n_nodes);
        cluster.create::<PersistentVolume>("", volume);
        cluster.submit(&[
            apply::<ConfigMap>("settings", json!({})),
            apply::<PersistentVolumeClaim>("data", json!({"spec": spec})),
        ]);
        cluster.create::<T>("default", workload);
        cluster.wait(10);
        let old = cluster.ready_pods();

        let mut fewest = old.len();
        cluster.patch::<T>("db", json!({"spec": {"template": {"metadata": {"annotations": {"edited": "yes"}}}}}));
        for _ in 0..6 {
            cluster.advance_clock(10);
            cluster.settle_with(&mut |cluster: &mut Cluster| {
                let pods = cluster.view.objects(&PODS, None);
                fewest = fewest.min(pods.filter(|pod| pod.facts().is_ready && !pod.meta.is_terminating()).count());
                cluster.play_nodes()
            });
        }

        let new = cluster.ready_pods();
        assert!(new.len() == n_nodes && new.iter().all(|uid| !old.contains(uid)), "{} {source} {mode}", T::KIND);
        (cluster.most_pods, fewest)
    }

    for source in ["hostPath", "local"] {
        assert_eq!(rollout::<Deployment>(source, "ReadWriteOnce", 1), (1, 0), "{source}");
        assert_eq!(rollout::<Deployment>(source, "ReadWriteMany", 1), (2, 1), "{source}");
        assert_eq!(rollout::<DaemonSet>(source, "ReadWriteOnce", 3), (3, 2), "{source}");
    }
}

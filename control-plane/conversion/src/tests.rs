//! Each step on small states. `tests/src/cluster/released/conversion.rs` converts the states that releases left.

use copepod_api::{
    Resource,
    node::mesh::{MESH_ANNOTATION, NodeMeshInfo, PodEncryption},
    persistent_volumes::{LOCAL_PROVISIONER, SHARED_ANNOTATION},
    resource::{
        BACKUP_SCHEDULES, CRON_JOBS, DEPLOYMENTS, HORIZONTAL_POD_AUTOSCALERS, NODES, PERSISTENT_VOLUME_CLAIMS,
        PERSISTENT_VOLUMES, SERVICE_CIDRS, STORAGE_CLASSES,
    },
    stops::STOPPED,
    volume_operations::VOLUME_OPERATIONS,
};

use super::*;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

/// A cluster at a level with these objects. Level 1 has no ConfigMap.
fn state(level: u32, objects: &[(&Key, Value)]) -> View {
    let namespace = Key::new(NAMESPACES, "", ClusterLevel::NAMESPACE);
    let config_map = Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP);
    let mut objects = objects.to_vec();
    objects.push((&namespace, json!({})));
    if level > 1 {
        objects.push((&config_map, json!({"data": {"level": level.to_string(), "other": "kept"}})));
    }

    let ops = objects.into_iter().map(|(key, mut value)| {
        for (field, text) in [("namespace", key.namespace()), ("name", key.name()), ("uid", key.name())] {
            set_field(&mut value, ["metadata", field], json!(text));
        }
        Op::Put { key: key.clone(), body: EncodedObject::encode(&value), expect: Precondition::Absent }
    });
    View::default().apply(&Txn { ops: ops.collect() }, NOW).unwrap().0
}

/// Converts a state, and checks that a second conversion changes nothing.
fn converted(view: &View) -> View {
    let txn = convert(view, NOW, 7).txn;
    let next = if txn.ops.is_empty() { view.clone() } else { view.apply(&txn, NOW).unwrap().0 };

    let again = convert(&next, NOW, 7);
    assert!(again.txn.ops.is_empty() && again.notes.is_empty());
    next
}

fn annotations(view: &View, key: &Key) -> Value {
    view.object(key).unwrap().value()["metadata"]["annotations"].clone()
}

#[test]
fn a_low_level_is_raised_to_that_of_the_previous_release() {
    for (stored, expected) in [(1, 5), (2, 5), (3, 5), (4, 5), (5, 5), (6, 6)] {
        assert_eq!(converted(&state(stored, &[])).level(), ClusterLevel(expected), "level {stored}");
    }

    let key = Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP);
    assert_eq!(converted(&state(3, &[])).object(&key).unwrap().value()["data"]["other"], "kept");
}

#[test]
fn a_cluster_that_is_not_founded_yet_is_left_to_its_bootstrap() {
    assert!(convert(&View::default(), NOW, 7).txn.ops.is_empty());
}

#[test]
fn a_node_of_the_first_release_neither_encrypts_nor_filters() {
    let (old, reported) = (Key::new(NODES, "", "old"), Key::new(NODES, "", "reported"));
    let own = json!({MESH_ANNOTATION: r#"{"key":"k"}"#});

    for level in [1, 2] {
        let nodes = [(&old, json!({})), (&reported, json!({"metadata": {"annotations": own}}))];
        let view = converted(&state(level, &nodes));

        let info = NodeMeshInfo::parse(annotations(&view, &old)[MESH_ANNOTATION].as_str().unwrap());
        assert_eq!((info.encryption_before_upgrade(), info.filters_uplinks), (PodEncryption::Never, false));
        assert_eq!(annotations(&view, &reported), own);
    }
    assert_eq!(annotations(&converted(&state(3, &[(&old, json!({}))])), &old), Value::Null);
}

#[test]
fn a_service_cidr_that_takes_effect_is_reported() {
    let range =
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "spec": {"cidrs": ["10.9.0.0/24"]}});
    let keys = ["kubernetes", "more"].map(|name| Key::new(SERVICE_CIDRS, "", name));

    let notes = convert(&state(1, &[(&keys[0], range.clone()), (&keys[1], range)]), NOW, 7).notes;
    assert!(matches!(&notes[..], [note] if note.contains("copepod delete servicecidr more")), "{notes:?}");
}

#[test]
fn the_metrics_role_is_deleted_unless_somebody_else_has_written_it() {
    let roles = Resource::new("rbac.authorization.k8s.io", "clusterroles");
    let key = Key::new(roles, "", "system:aggregated-metrics-reader");
    let is_kept = |managers: &[&str]| {
        let fields = Vec::from_iter(managers.iter().map(|name| json!({"manager": name})));
        converted(&state(1, &[(&key, json!({"metadata": {"managedFields": fields}}))])).object(&key).is_some()
    };

    assert!(!is_kept(&["system:bootstrap"]));
    assert!(is_kept(&["system:bootstrap", "kubectl"]) && is_kept(&[]));
}

#[test]
fn volume_operations_are_trusted_from_level_4_on() {
    let key = Key::new(VOLUME_OPERATIONS, "shop", "move-1");
    let n_left = |level| {
        let operation = json!({"metadata": {"finalizers": ["example.org/keep"]}});
        converted(&state(level, &[(&key, operation)])).count(&VOLUME_OPERATIONS)
    };

    assert_eq!([1, 2, 3, 4, 5].map(n_left), [0, 0, 0, 1, 1]);
}

#[test]
fn a_stop_in_the_old_console_becomes_an_ordinary_stop() {
    let (deployment, cron_job) = (Key::new(DEPLOYMENTS, "shop", "web"), Key::new(CRON_JOBS, "shop", "nightly"));
    let old = json!({"copepod.io/stopped-from": "3", "a": "b"});
    let both = json!({"copepod.io/stopped-from": "3", STOPPED: "2"});

    for (key, spec, before, expected) in [
        (&deployment, json!({"replicas": 0}), &old, json!({STOPPED: "3", "a": "b"})),
        (&cron_job, json!({"suspend": true}), &old, json!({STOPPED: "3", "a": "b"})),
        (&deployment, json!({"replicas": 1}), &old, json!({"a": "b"})),
        (&deployment, json!({"replicas": 0}), &both, json!({STOPPED: "2"})),
    ] {
        let view = converted(&state(5, &[(key, json!({"metadata": {"annotations": before}, "spec": spec}))]));
        assert_eq!(annotations(&view, key), expected);
    }
}

#[test]
fn a_schedule_gets_the_repository_of_its_last_backup() {
    let key = Key::new(BACKUP_SCHEDULES, "", "nightly");

    for (status, expected) in [
        (json!({"lastBackup": "1", "observedGeneration": 2}), json!("/b")),
        (json!({"lastBackup": "1"}), json!("/b")),
        (json!({"lastBackup": "1", "observedGeneration": 1}), Value::Null),
        (json!({"observedGeneration": 2}), Value::Null),
        (json!({"lastBackup": "1", "repository": "/a"}), json!("/a")),
    ] {
        let schedule = json!({"metadata": {"generation": 2}, "spec": {"destination": "/b"}, "status": status});
        let view = converted(&state(2, &[(&key, schedule)]));
        assert_eq!(view.object(&key).unwrap().value()["status"]["repository"], expected, "{status}");
    }
}

#[test]
fn the_claim_of_several_replicas_is_declared_shared_once() {
    let class = Key::new(STORAGE_CLASSES, "", "local");
    let claim = Key::new(PERSISTENT_VOLUME_CLAIMS, "shop", "data");
    let workload = Key::new(DEPLOYMENTS, "shop", "web");
    let autoscaler = Key::new(HORIZONTAL_POD_AUTOSCALERS, "shop", "web");
    let deployment = |replicas: u32| {
        let pod = json!({
            "containers": [{"name": "c", "volumeMounts": [{"name": "d", "mountPath": "/data"}]}],
            "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}],
        });
        json!({"spec": {"replicas": replicas, "template": {"spec": pod}}})
    };
    let cluster = |level: u32, replicas: u32, max: u32, mode: &str| {
        let target = json!({"kind": "Deployment", "name": "web"});
        let objects = [
            (&class, json!({"provisioner": LOCAL_PROVISIONER})),
            (&claim, json!({"spec": {"storageClassName": "local", "accessModes": [mode]}})),
            (&workload, deployment(replicas)),
            (&autoscaler, json!({"spec": {"scaleTargetRef": target, "maxReplicas": max}})),
        ];
        converted(&state(level, &objects))
    };
    let is_shared = |view: &View| annotations(view, &claim)[SHARED_ANNOTATION] == "true";

    for (level, replicas, max, mode, expected) in [
        (5, 2, 1, "ReadWriteOnce", true),
        (1, 2, 1, "ReadWriteOnce", true),
        (5, 1, 3, "ReadWriteOnce", true),
        (5, 1, 1, "ReadWriteOnce", false),
        (5, 2, 1, "ReadWriteOncePod", false),
        (6, 2, 1, "ReadWriteOnce", false),
    ] {
        let view = cluster(level, replicas, max, mode);
        let listed = &view.object(&level_config_map()).unwrap().value()["data"][ClusterLevel::SHARED_CLAIMS_KEY];
        assert_eq!([is_shared(&view), listed == "shop/data"], [expected; 2], "{level} {replicas} {max} {mode}");
    }

    let view = cluster(5, 1, 1, "ReadWriteOnce");
    let mut scaled = Conversion::default();
    scaled.edit(view.object(&workload).unwrap(), |value| value["spec"] = deployment(2)["spec"].clone());
    assert!(!is_shared(&converted(&view.apply(&scaled.txn, NOW).unwrap().0)));
}

#[test]
fn a_hand_made_volume_of_several_replicas_is_declared_shared_too() {
    let claim = Key::new(PERSISTENT_VOLUME_CLAIMS, "shop", "data");
    let volume = Key::new(PERSISTENT_VOLUMES, "", "pv");
    let workload = Key::new(DEPLOYMENTS, "shop", "web");
    let pod = json!({
        "containers": [{"name": "c", "volumeMounts": [{"name": "d", "mountPath": "/data"}]}],
        "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}],
    });

    for (source, mode, replicas, expected) in [
        ("hostPath", "ReadWriteOnce", 2, true),
        ("local", "ReadWriteOnce", 2, true),
        ("hostPath", "ReadWriteOnce", 1, false),
        ("hostPath", "ReadWriteMany", 2, false),
        ("hostPath", "ReadOnlyMany", 2, false),
        ("nfs", "ReadWriteOnce", 2, false),
    ] {
        let holder = json!({"namespace": "shop", "name": "data", "uid": "data"});
        let objects = [
            (&claim, json!({"spec": {"volumeName": "pv", "accessModes": [mode]}, "status": {"phase": "Bound"}})),
            (&volume, json!({"spec": {source: {"path": "/srv", "server": "nas"}, "claimRef": holder}})),
            (&workload, json!({"spec": {"replicas": replicas, "template": {"spec": pod}}})),
        ];
        let view = converted(&state(5, &objects));
        assert_eq!(annotations(&view, &claim)[SHARED_ANNOTATION] == "true", expected, "{source} {mode} {replicas}");
    }
}

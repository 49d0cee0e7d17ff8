//! Taints, and the fates of pods on nodes that fail and come back.

use copepod_api::{EncodedObject, Op, Precondition, Txn, compose::SERVICE_LABEL, resource::PODS};
use insta::assert_snapshot;
use serde_json::{Value, json};

use crate::fixture::ControllerFixture;

fn plan(fixture: &str) -> String {
    let world = ControllerFixture::read(fixture);
    world.print(&world.plan(&super::CONTROLLER, "nodes n1"))
}

#[test]
fn a_silent_node_is_tainted() {
    assert_snapshot!(plan("node n1 silent | node n2"), @"patch node n1 {spec:{taints:[{effect:NoSchedule,key:node.kubernetes.io/unreachable},{effect:NoExecute,key:node.kubernetes.io/unreachable,timeAdded:2001-09-09T01:46:40Z}]}}");
}

#[test]
fn a_healed_node_loses_its_taints() {
    assert_snapshot!(plan("node n1 taint=node.kubernetes.io/unreachable:NoExecute taint=mine:NoSchedule"), @"patch node n1 {spec:{taints:[{effect:NoSchedule,key:mine}]}}");
}

#[test]
fn pods_of_a_silent_node_are_lost_and_evicted() {
    let mut world = ControllerFixture::read(
        "node n1 silent | node n2 | pod a - ready on=n1 tolerates=0 | pod b - on=n1 tolerates=60 | pod c - on=n2",
    );
    let plan = world.plan(&super::CONTROLLER, "nodes n1");
    world.apply(&plan);
    assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
        delete pod a DeletionByTaintManager {message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}
        event TaintManagerEviction: Taint node.kubernetes.io/unreachable evicts pod default/a
        look again in 60s
        because Taint node.kubernetes.io/unreachable evicts pod default/a from node n1
    ");
    world.wait(61);
    assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
        delete pod a DeletionByTaintManager {message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}
        delete pod b DeletionByTaintManager
        event TaintManagerEviction: Taint node.kubernetes.io/unreachable evicts pods default/a, default/b
        because Taint node.kubernetes.io/unreachable evicts pods default/a, default/b from node n1
    ");
}

#[test]
fn what_is_evicted_in_a_moment_is_told_both_at_once() {
    let mut world = ControllerFixture::read(
        "node n1 silent | node n2 | pod a - ready on=n1 tolerates=2 | pod b - ready on=n1 tolerates=60 \
         | pod c - ready on=n1 leaving",
    );
    let taints = world.plan(&super::CONTROLLER, "nodes n1");
    world.apply(&taints);
    let lost = world.plan(&super::CONTROLLER, "nodes n1");
    assert_snapshot!(world.print(&lost), @r"
        patch pod b {status:{conditions:[{lastTransitionTime:2001-09-09T01:46:40Z,message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}]}}
        patch pod c {status:{conditions:[{lastTransitionTime:2001-09-09T01:46:40Z,message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}]}}
        look again in 2s
    ");
    world.apply(&lost);
    world.wait(2);
    assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @r"
        delete pod a DeletionByTaintManager {message:node n1 is unreachable,reason:NodeLost,status:False,type:Ready}
        event TaintManagerEviction: Taint node.kubernetes.io/unreachable evicts pod default/a
        look again in 58s
        because Taint node.kubernetes.io/unreachable evicts pod default/a from node n1
    ");
}

#[test]
fn when_everybody_is_silent_nobody_is_evicted() {
    let mut world = ControllerFixture::read("node n1 silent | node n2 silent | pod a - on=n1");
    let plan = world.plan(&super::CONTROLLER, "nodes n1");
    world.apply(&plan);
    assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "nodes n1")), @"because 2 of 2 nodes are unreachable, so the pods on n1 are not evicted");
}

/// Runs this controller and that of ReplicaSets until they rest.
fn settle(world: &mut ControllerFixture) {
    loop {
        let before = world.view.revision();
        for controller in [&super::CONTROLLER, &crate::workloads::replicaset::CONTROLLER] {
            for key in (controller.all)(&world.view) {
                let plan = (controller.reconcile)(&world.view, &key, world.now);
                world.apply(&plan);
            }
        }
        if world.view.revision() == before {
            return;
        }
    }
}

/// The pods after so many seconds: the name, or `new` for a replacement, and what has happened to it.
fn after(world: &mut ControllerFixture, seconds: i64) -> String {
    settle(world);
    for _ in 0..seconds {
        world.wait(1);
        settle(world);
    }
    let told = world.view.objects(&PODS, None).map(|pod| match pod {
        _ if pod.node.is_none() => "new".to_owned(),
        _ if pod.meta.is_terminating() => format!("{} evicted", pod.key.name()),
        _ if pod.meta.is_to_be_replaced() => format!("{} marked", pod.key.name()),
        _ => pod.key.name().to_owned(),
    });
    told.collect::<Vec<_>>().join(", ")
}

/// The pods of the fixture get the tolerations that admission adds.
fn admitted(fixture: &str) -> ControllerFixture {
    let mut world = ControllerFixture::read(fixture);
    let default = |key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 2});
    for key in world.view.objects(&PODS, None).map(|pod| pod.key.to_string()).collect::<Vec<_>>() {
        world.edit(&key, |pod| {
            if pod["spec"]["tolerations"].is_null() {
                pod["spec"]["tolerations"] = json!([super::taints::NOT_READY, super::taints::UNREACHABLE].map(default));
            }
        });
    }
    world
}

fn own(world: &mut ControllerFixture, pod: &str, kind: &str) {
    let owner = json!({"apiVersion": "v1", "kind": kind, "name": "owner", "uid": "o", "controller": true});
    world.edit(&format!("pods default/{pod}"), |pod| pod["metadata"]["ownerReferences"] = json!([owner]));
}

fn set_ready(world: &mut ControllerFixture, key: &str, status: &str) {
    world.edit(key, |object| object["status"]["conditions"] = json!([{"type": "Ready", "status": status}]));
}

/// Gives a pod a volume that these nodes can use.
fn mount(world: &mut ControllerFixture, pod: &str, nodes: &[&str]) {
    let claim = json!({"spec": {"volumeName": pod}, "status": {"phase": "Bound"}});
    world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", pod, claim);
    let uid = world.value(&world.key(&format!("persistentvolumeclaims default/{pod}")))["metadata"]["uid"].take();
    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": nodes}]});
    let volume = json!({"spec": {
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        "claimRef": {"namespace": "default", "name": pod, "uid": uid},
    }});
    world.create("", "persistentvolumes", "PersistentVolume", "", pod, volume);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": pod}}]);
    world.edit(&format!("pods default/{pod}"), |pod| pod["spec"]["volumes"] = volumes);
}

const WEB: &str = "node n1 silent | node n2 | replicaset web 1 | pod a web ready on=n1";

#[test]
fn a_replica_is_deleted_when_its_replacement_is_available() {
    let mut world = admitted(WEB);
    assert_eq!(after(&mut world, 1), "a marked, new");
    assert_eq!(after(&mut world, 60), "a marked, new");
    let new = world.view.objects(&PODS, None).find(|pod| pod.node.is_none()).unwrap().key.to_string();
    set_ready(&mut world, &new, "True");
    assert_eq!(after(&mut world, 0), "a evicted, new");
}

#[test]
fn a_replica_that_returns_before_its_replacement_is_ready_stays() {
    let mut world = admitted(WEB);
    after(&mut world, 20);
    set_ready(&mut world, "nodes n1", "True");
    assert_eq!(after(&mut world, 1), "a marked, new", "its agent has not reported yet");
    let reported = |pod: &mut Value| pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    assert_eq!(world.woken(&super::CONTROLLER, "pods default/a", reported), [world.key("nodes n1")]);
    assert_eq!(after(&mut world, 0), "a");
}

#[test]
fn a_replica_makes_room_in_a_quota_that_refuses_its_replacement() {
    let plan_when_refused = |has_quota: bool| {
        let mut world = admitted(WEB);
        after(&mut world, 1);
        let new = world.view.objects(&PODS, None).find(|pod| pod.node.is_none()).unwrap().key.to_string();
        world.delete(&new);
        let failure = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate"});
        world.edit("replicasets.apps default/web", |set| set["status"]["conditions"] = json!([failure]));
        if has_quota {
            world.create(
                "",
                "resourcequotas",
                "ResourceQuota",
                "default",
                "q",
                json!({"spec": {"hard": {"pods": "1"}}}),
            );
        }
        world.print(&world.plan(&crate::workloads::replicaset::CONTROLLER, "replicasets.apps default/web"))
    };
    let with_quota = plan_when_refused(true);
    assert!(with_quota.contains("delete pod a") && !with_quota.contains("create pod"), "{with_quota}");
    assert!(!plan_when_refused(false).contains("delete"), "nothing else that refuses pods is helped by that");
}

#[test]
fn a_replica_whose_replacement_never_starts_is_evicted_at_last() {
    assert_eq!(after(&mut admitted(WEB), 300), "a evicted, new");
}

#[test]
fn a_pod_that_can_run_nowhere_else_stays() {
    let field = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]});
    let affinity =
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [field]}}});
    let ties: [&dyn Fn(&mut ControllerFixture); 4] = [
        &|world| mount(world, "a", &["n1"]),
        &|world| world.edit("pods default/a", |pod| pod["spec"]["nodeSelector"] = json!({"disk": "ssd"})),
        &|world| world.edit("pods default/a", |pod| pod["spec"]["affinity"] = affinity.clone()),
        &|world| {
            world.edit("replicasets.apps default/web", |set| set["spec"]["template"]["spec"]["nodeName"] = json!("n1"))
        },
    ];
    for tie in ties {
        let mut world = admitted(WEB);
        tie(&mut world);
        assert_eq!(after(&mut world, 400), "a");
        assert!(!world.view.object(&world.key("pods default/a")).unwrap().facts().is_ready);
    }
    let mut world = admitted(WEB);
    mount(&mut world, "a", &["n1", "n2"]);
    assert_eq!(after(&mut world, 1), "a marked, new");
}

#[test]
fn pods_that_are_replaced_only_after_their_deletion_get_five_minutes() {
    let pods = ["bare", "job", "stateful", "worker"].map(|name| format!("pod {name} - ready on=n1"));
    let mut world = admitted(&format!("node n1 silent | node n2 | {}", pods.join(" | ")));
    for (pod, kind) in [("job", "Job"), ("stateful", "StatefulSet"), ("worker", "Runner")] {
        own(&mut world, pod, kind);
    }

    assert_eq!(after(&mut world, 299), "bare, job, stateful, worker");
    assert_eq!(after(&mut world, 1), "bare evicted, job evicted, stateful evicted, worker evicted");
}

/// Returns `WEB` with a Deployment above its ReplicaSet. The pod gets the spec of the Deployment's template.
fn web_of_deployment(spec: &Value) -> ControllerFixture {
    let mut world = admitted(WEB);
    mount(&mut world, "a", &["n1", "n2"]);
    world.edit("pods default/a", |pod| {
        for field in ["containers", "volumes"] {
            pod["spec"][field] = spec["template"]["spec"][field].clone();
        }
    });

    world.create("apps", "deployments", "Deployment", "default", "owner", json!({"spec": spec}));
    let uid = world.value(&world.key("deployments.apps default/owner"))["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "owner", "uid": uid, "controller": true});
    world.edit("replicasets.apps default/web", |set| set["metadata"]["ownerReferences"] = json!([owner]));

    world
}

fn pod_with_volume(source: &str, volume: Value) -> Value {
    let container = json!({"name": "c", "volumeMounts": [{"name": "data"}]});
    json!({"containers": [container], "volumes": [{"name": "data", source: volume}]})
}

#[test]
fn the_only_writer_of_a_shared_volume_gets_five_minutes() {
    let claim = pod_with_volume("persistentVolumeClaim", json!({"claimName": "a"}));
    let read_only = pod_with_volume("persistentVolumeClaim", json!({"claimName": "a", "readOnly": true}));
    let export = pod_with_volume("nfs", json!({"server": "nas", "path": "/data"}));
    let directory = pod_with_volume("hostPath", json!({"path": "/cache"}));

    for (pod, replicas, expected) in [
        (&claim, 1, "a"),
        (&export, 1, "a"),
        (&claim, 2, "a marked, new"),
        (&read_only, 1, "a marked, new"),
        (&directory, 1, "a marked, new"),
    ] {
        let mut world = web_of_deployment(&json!({"replicas": replicas, "template": {"spec": pod}}));

        assert_eq!(after(&mut world, 299), expected, "{replicas} of {pod}");
        assert_eq!(after(&mut world, 1), "a evicted, new");
    }
}

#[test]
fn recreate_gets_five_minutes_unless_compose_chose_it_for_a_resource_of_the_node() {
    let plain = json!({"containers": [{"name": "c"}]});
    let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let network = json!({"containers": [{"name": "c"}], "hostNetwork": true});
    let gpu = json!({"containers": [{"name": "c", "resources": {"limits": {"nvidia.com/gpu": "1"}}}]});
    let socket = pod_with_volume("hostPath", json!({"path": "/run/docker.sock"}));
    let mut writer = pod_with_volume("persistentVolumeClaim", json!({"claimName": "a"}));
    writer["hostNetwork"] = json!(true);

    for (label, pod, expected) in [
        ("app", &plain, "a"),
        ("app", &port, "a"),
        (SERVICE_LABEL, &plain, "a"),
        (SERVICE_LABEL, &writer, "a"),
        (SERVICE_LABEL, &port, "a marked, new"),
        (SERVICE_LABEL, &network, "a marked, new"),
        (SERVICE_LABEL, &gpu, "a marked, new"),
        (SERVICE_LABEL, &socket, "a marked, new"),
    ] {
        let template = json!({"metadata": {"labels": {label: "web"}}, "spec": pod});
        let spec = json!({"replicas": 1, "strategy": {"type": "Recreate"}, "template": template});
        let mut world = web_of_deployment(&spec);

        assert_eq!(after(&mut world, 299), expected, "{template}");
        assert_eq!(after(&mut world, 1), "a evicted, new");
    }
}

#[test]
fn what_people_have_said_counts_even_for_a_pod_with_a_local_volume() {
    let mut world = admitted("node n1 silent | node n2 | pod a - ready on=n1 tolerates=20");
    mount(&mut world, "a", &["n1"]);
    assert_eq!(after(&mut world, 19), "a");
    assert_eq!(after(&mut world, 1), "a evicted");
    let out_of_service = "node.kubernetes.io/out-of-service";
    for taint in ["mine:NoExecute", &format!("{out_of_service}:NoExecute"), &format!("{out_of_service}:NoSchedule")] {
        let mut world = admitted(&format!("node n1 silent taint={taint} | node n2 | pod a - ready on=n1"));
        mount(&mut world, "a", &["n1"]);
        assert_eq!(after(&mut world, 2), "a evicted", "{taint}");
    }
}

#[test]
fn after_an_outage_the_time_of_every_node_starts_again() {
    let mut world = admitted(&format!("{WEB} | pod b - on=n1 tolerates=5 | pod c - on=n1 tolerates=100"));
    assert_eq!(after(&mut world, 1), "a marked, b, c, new");
    let silent = |node: &mut Value| node["status"]["conditions"][0]["status"] = "Unknown".into();
    assert!(world.woken(&super::CONTROLLER, "nodes n2", silent).contains(&super::all_evicting_nodes()));
    assert_eq!(after(&mut world, 400), "a, b, c");
    set_ready(&mut world, "nodes n2", "True");
    assert_eq!(after(&mut world, 29), "a, b, c");
    assert_eq!(after(&mut world, 1), "a marked, b evicted, c, new");
    assert_eq!(after(&mut world, 69), "a marked, b evicted, c, new");
    assert_eq!(after(&mut world, 1), "a marked, b evicted, c evicted, new");
    set_ready(&mut world, "nodes n1", "True");
    settle(&mut world);
    assert!(world.view.object(&world.key("nodes n1")).unwrap().meta.annotations.is_empty());
}

#[test]
fn a_zone_that_fails_node_by_node_waits_for_no_return() {
    let silent = "node n1 zone=a silent | node n2 zone=a silent | node n3 zone=a silent";
    let mut world =
        admitted(&format!("{silent} | node n4 zone=a | node n5 zone=b | replicaset web 1 | pod a web on=n1"));
    assert_eq!(after(&mut world, 1), "a");
    set_ready(&mut world, "nodes n4", "Unknown");
    assert_eq!(after(&mut world, 0), "a marked, new");
}

#[test]
fn a_wrong_clock_neither_shortens_nor_lengthens_the_five_minutes() {
    const MONTH: i64 = 30 * 24 * 3600;
    let mut world = admitted("node n1 silent | node n2 | pod a - ready on=n1");
    own(&mut world, "a", "StatefulSet");
    after(&mut world, 5);
    world.wait(MONTH);
    assert_eq!(after(&mut world, 5), "a");
    world.wait(-MONTH);
    assert_eq!(after(&mut world, 299), "a");
    assert_eq!(after(&mut world, 1), "a evicted");

    let mut world = admitted(WEB);
    world.wait(MONTH);
    settle(&mut world);
    world.wait(-MONTH);
    assert_eq!(after(&mut world, 1), "a marked, new");
}

/// What the plan says about node n1, and whether its pod is evicted, once all silent nodes are tainted.
fn fate(fixture: &str) -> String {
    let mut world = ControllerFixture::read(&format!("{fixture} | pod a - on=n1 tolerates=0"));
    for node in world.view.objects(&copepod_api::resource::NODES, None).cloned().collect::<Vec<_>>() {
        let plan = world.plan(&super::CONTROLLER, &format!("nodes {}", node.key.name()));
        // Evictions are decided only for nodes that have their taints.
        if world.print(&plan).starts_with("patch node") {
            world.apply(&plan);
        }
    }
    world.print(&world.plan(&super::CONTROLLER, "nodes n1")).lines().next().unwrap_or_default().to_owned()
}

#[test]
fn each_zone_is_judged_by_itself() {
    let others = "node n5 zone=b | node n6 zone=b";
    let goes = "delete pod a DeletionByTaintManager";
    let nodes = |silent: usize, of: usize| {
        let node = |index| format!("node n{index} zone=a{}", if index <= silent { " silent" } else { "" });
        (1..=of).map(node).collect::<Vec<_>>().join(" | ")
    };
    assert_eq!(fate(&format!("{} | {others}", nodes(2, 4))), goes, "some have died");
    let cut_off = "because 3 of 4 nodes in zone a are unreachable, so the pods on n1 are not evicted";
    assert_eq!(fate(&format!("{} | {others}", nodes(3, 4))), cut_off, "we hear one of them, and not the others");
    assert_eq!(fate(&format!("{} | {others}", nodes(4, 4))), goes, "the whole zone is gone, and others are there");
    let nobody = "because 6 of 6 nodes are unreachable, so the pods on n1 are not evicted";
    assert_eq!(fate(&format!("{} | node n5 zone=b silent | node n6 zone=b silent", nodes(4, 4))), nobody);
}

#[test]
fn a_large_zone_that_is_mostly_silent_loses_pods_slowly() {
    let nodes = |first: &str| {
        let node = |index| format!("node m{index:02} silent");
        let ready = (0..20).map(|index| format!("node z{index}"));
        let all = [first.to_owned()].into_iter().chain((0..40).map(node)).chain(ready);
        all.collect::<Vec<_>>().join(" | ")
    };
    assert_eq!(fate(&nodes("node n1 silent")), "look again in 4000s", "forty are before it");
    assert_eq!(fate(&nodes("node n1 silent").replace(" m", " x")), "delete pod a DeletionByTaintManager");
}

#[test]
fn all_are_looked_at_when_the_last_of_a_zone_is_silent() {
    let mut world = ControllerFixture::read("node n1 zone=a silent | node n2 zone=a | node n3 zone=b");
    let events = world.edited("nodes n2", |node| node["status"]["conditions"][0]["status"] = "Unknown".into());
    assert!((super::CONTROLLER.wakes)(&world.view, &events[0]).contains(&super::all_evicting_nodes()));
}

#[test]
fn all_are_looked_at_when_fewer_are_silent() {
    let woken = |before: &str, now: &str| {
        let world = ControllerFixture::read(&format!("{before} | node n3"));
        let op = match now {
            "" => Op::Delete { key: world.key("nodes n1"), expect: Precondition::Present },
            now => {
                let object = EncodedObject::encode(&ControllerFixture::read(now).value(&world.key("nodes n1")));
                Op::Put { key: world.key("nodes n1"), body: object, expect: Precondition::Any }
            }
        };
        let (view, events) = world.view.apply(&Txn { ops: vec![op] }, world.now).unwrap();
        (super::CONTROLLER.wakes)(&view, &events[0]).contains(&super::all_evicting_nodes())
    };
    assert!(woken("node n1 silent", "node n1") && woken("node n1 silent", "") && woken("node n2", "node n1"));
    assert!(!woken("node n1", "node n1 silent") && !woken("node n1", "node n1 cordoned") && !woken("node n1", ""));
}

#[test]
fn what_is_done_to_its_pods_is_no_reason_to_look_at_a_node_again() {
    let mut world = ControllerFixture::read("node n1 silent | node n2 | pod a - ready on=n1 | pod b - ready");
    let taints = world.plan(&super::CONTROLLER, "nodes n1");
    world.apply(&taints);
    let mut wakes = |pod: &str, change: &dyn Fn(&mut Value)| {
        let key = world.key(&format!("pods default/{pod}"));
        let mut value = world.value(&key);
        change(&mut value);
        let op = Op::Put { key, body: EncodedObject::encode(&value), expect: Precondition::Present };
        let (view, events) = world.view.apply(&Txn { ops: vec![op] }, world.now).unwrap();
        world.view = view;
        !(super::CONTROLLER.wakes)(&world.view, &events[0]).is_empty()
    };
    let ready = |status: &'static str| {
        move |pod: &mut Value| pod["status"]["conditions"] = json!([{"type": "Ready", "status": status}])
    };
    assert!(!wakes("a", &ready("False")), "it is known to be lost");
    assert!(wakes("a", &ready("True")), "its agent has said so, and is silent");
    assert!(!wakes("a", &ready("False")));
    assert!(wakes("a", &|pod| pod["metadata"]["generation"] = 2.into()), "it may put up with more");
    assert!(!wakes("a", &|pod| pod["metadata"]["deletionTimestamp"] = "2001-09-09T01:46:40Z".into()));
    assert!(wakes("b", &|pod| pod["spec"]["nodeName"] = "n1".into()), "it was bound before its node was lost");
}

#[test]
fn a_taint_of_a_person_evicts_too() {
    assert_snapshot!(plan("node n1 taint=mine:NoExecute | node n2 | pod a - ready on=n1"), @r"
        delete pod a DeletionByTaintManager
        event TaintManagerEviction: Taint mine evicts pod default/a
        because Taint mine evicts pod default/a from node n1
    ");
}

#[test]
fn a_cordoned_node_is_tainted() {
    assert_snapshot!(plan("node n1 cordoned"), @"patch node n1 {spec:{taints:[{effect:NoSchedule,key:node.kubernetes.io/unschedulable}]}}");
}

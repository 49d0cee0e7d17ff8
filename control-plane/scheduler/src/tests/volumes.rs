//! Pods and their volumes come together.

use copepod_api::{Key, compose::PROJECT_LABEL, csi, persistent_volumes::LOCAL_PROVISIONER, resource};
use insta::assert_snapshot;
use serde_json::json;

use super::World;

impl World {
    fn claim(&mut self, name: &str, class: &str, volume: &str) {
        let spec = json!({"storageClassName": class, "volumeName": volume});
        let status = json!({"phase": if volume.is_empty() { "Pending" } else { "Bound" }});
        let metadata = json!({"name": name, "namespace": "default", "uid": name});
        let claim = json!({"metadata": metadata, "spec": spec, "status": status});
        self.put(Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", name), &claim);
    }

    fn volume(&mut self, name: &str, zone: &str, claim: &str) {
        let zone = json!({"key": "topology.kubernetes.io/zone", "operator": "In", "values": [zone]});
        let terms = json!([{"matchExpressions": [zone]}]);
        let claim = json!({"namespace": "default", "name": claim, "uid": claim});
        let spec = json!({"claimRef": claim, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        let volume = json!({"metadata": {"name": name, "uid": name}, "spec": spec});
        self.put(Key::new(resource::PERSISTENT_VOLUMES, "", name), &volume);
    }

    fn class(&mut self) {
        let class = json!({"metadata": {"name": "local", "uid": "l"}, "provisioner": LOCAL_PROVISIONER});
        self.put(Key::new(resource::STORAGE_CLASSES, "", "local"), &class);
    }

    /// A class whose claims wait for their first pod.
    fn late_class(&mut self, name: &str, provisioner: &str, zones: &[&str]) {
        let rule = json!({"key": "topology.kubernetes.io/zone", "values": zones});
        let topologies = if zones.is_empty() { json!([]) } else { json!([{"matchLabelExpressions": [rule]}]) };
        let class = json!({
            "metadata": {"name": name, "uid": name}, "provisioner": provisioner,
            "volumeBindingMode": "WaitForFirstConsumer", "allowedTopologies": topologies,
        });
        self.put(Key::new(resource::STORAGE_CLASSES, "", name), &class);
    }

    /// A volume without a claim.
    fn free_volume(&mut self, name: &str, class: &str, zone: &str) {
        let zone = json!({"key": "topology.kubernetes.io/zone", "operator": "In", "values": [zone]});
        let terms = json!([{"matchExpressions": [zone]}]);
        let spec = json!({"storageClassName": class, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
        self.put(
            Key::new(resource::PERSISTENT_VOLUMES, "", name),
            &json!({"metadata": {"name": name, "uid": name}, "spec": spec}),
        );
    }

    fn object(&self, resource: copepod_api::Resource, namespace: &str, name: &str) -> serde_json::Value {
        self.view.object(&Key::new(resource, namespace, name)).unwrap().value().clone()
    }
}

#[test]
fn a_pod_goes_where_its_volume_is() {
    let mut world = World::read("node n1 zone=a | node n2 zone=b | pods db 1 claim=c | pods lost 1 claim=d");
    assert_snapshot!(world.schedule(), @r#"
        db-0: 0/2 nodes are available: 2 persistentvolumeclaim "c" not found.
        lost-0: 0/2 nodes are available: 2 persistentvolumeclaim "d" not found.
    "#);
    world.claim("c", "", "");
    assert_snapshot!(world.schedule(), @"db-0: 0/2 nodes are available: 2 pod has unbound immediate PersistentVolumeClaims.");
    world.volume("v", "b", "c");
    world.claim("c", "", "v");
    assert_snapshot!(world.schedule(), @"n2: db-0");
    world.volume("w", "c", "d");
    world.claim("d", "", "w");
    assert_snapshot!(world.schedule(), @"lost-0: 0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.");
}

#[test]
fn a_pod_waits_for_a_volume_that_its_claim_only_names() {
    let mut world = World::read("node n1 zone=a | pods thief 1 claim=c");
    world.volume("v", "a", "owner");
    world.claim("c", "", "v");
    let refusal = r#"thief-0: 0/1 nodes are available: 1 pod has unbound immediate PersistentVolumeClaims: "c" is not bound to its requested volume "v"."#;
    assert_eq!(world.schedule().trim(), refusal);
    world.volume("v", "a", "c");
    assert_snapshot!(world.schedule(), @"n1: thief-0");
}

#[test]
fn a_volume_of_a_pods_own_is_not_what_somebody_left_under_its_name() {
    let mut world = World::read("node n1 zone=a | pods web 1 ephemeral=v");
    world.volume("v", "a", "web-0-v");
    world.claim("web-0-v", "", "v");
    assert_snapshot!(world.schedule(), @r#"web-0: 0/1 nodes are available: 1 persistentvolumeclaim "web-0-v" was not created for this pod."#);
    let key = Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", "web-0-v");
    let mut claim = world.view.object(&key).unwrap().value().clone();
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "web-0", "uid": "web-0", "controller": true});
    claim["metadata"]["ownerReferences"] = json!([owner]);
    world.put(key, &claim);
    assert_snapshot!(world.schedule(), @"n1: web-0");
}

#[test]
fn all_who_share_a_claim_follow_the_first() {
    let mut world = World::read("node n1 | node n2 | pods web 3 claim=c | pods db 1 claim=c");
    world.class();
    world.claim("c", "local", "");
    assert_snapshot!(world.schedule(), @"n1: db-0");
    assert_snapshot!(world.schedule(), @"n1: web-0 web-1 web-2");
}

#[test]
fn a_claim_that_suits_no_node_yet_waits_with_its_pods() {
    let mut world = World::read("node n1 cordoned | pods web 2 claim=c");
    world.class();
    world.claim("c", "local", "");
    assert_snapshot!(world.schedule(), @r"
        web-0: 0/1 nodes are available: 1 node(s) were unschedulable.
        web-1: 0/1 nodes are available: 1 node(s) were unschedulable.
    ");
    world.add("node n2");
    assert_snapshot!(world.schedule(), @"n2: web-0");
    assert_snapshot!(world.schedule(), @"n2: web-1");
}

#[test]
fn a_pod_waits_on_its_node_for_what_others_make_there() {
    let mut world = World::read("node n1 zone=a cpu=1 | node n2 zone=b cpu=1 rack=2 | pods db 1 claim=c cpu=1");
    world.late_class("disks", "example.org/disks", &["b"]);
    world.claim("c", "disks", "");
    assert_eq!(world.schedule(), "", "it has no node yet, but its claim has");
    let claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    assert_eq!(claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"], "n2");
    assert_snapshot!(world.schedule(), @"db-0 is to get room on n2");
    let pod = world.object(resource::PODS, "default", "db-0");
    let why = r#"waiting for example.org/disks to provision the volume of "c" on node n2"#;
    assert_eq!(pod["status"]["conditions"][0]["message"], why);
    assert_eq!(pod["status"]["conditions"][0]["reason"], "WaitingForVolumes");

    // Its room is reserved against pods that come later.
    world.add("pods late 1 cpu=1 rack=2");
    assert!(world.schedule().starts_with("late-0: 0/2 nodes are available: "));
    world.volume("v", "b", "c");
    world.claim("c", "disks", "v");
    assert_eq!(world.schedule().lines().next(), Some("n2: db-0"));
}

#[test]
fn who_cannot_make_a_volume_has_another_node_chosen() {
    let mut world = World::read("node n1 | pods db 1 claim=c");
    world.late_class("disks", "example.org/disks", &[]);
    world.claim("c", "disks", "");
    world.schedule();
    let key = Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    let told = |world: &World| {
        let claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
        claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].clone()
    };
    assert_eq!(told(&world), "n1");
    // Provisioners that cannot make a volume remove the annotation.
    let mut claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    claim["metadata"]["annotations"] = json!({});
    world.put(key, &claim);
    world.add("node n1 cordoned | node n2");
    world.schedule();
    assert_eq!(told(&world), "n2");
}

#[test]
fn a_free_volume_is_kept_for_the_pod_that_can_reach_it() {
    let mut world =
        World::read("node n1 zone=a | node n2 zone=b rack=2 | pods db 1 claim=c rack=2 | pods web 1 claim=d");
    world.late_class("disks", "kubernetes.io/no-provisioner", &[]);
    world.claim("c", "disks", "");
    world.claim("d", "disks", "");
    world.free_volume("a", "disks", "a");
    assert_snapshot!(world.schedule(), @r"
        n1: web-0
        db-0: 0/2 nodes are available: 1 node(s) didn't find available persistent volumes to bind, 1 node(s) didn't match Pod's node affinity/selector.
    ");
    assert_eq!(world.object(resource::PERSISTENT_VOLUMES, "", "a")["spec"]["claimRef"]["uid"], "d");
    world.free_volume("b", "disks", "b");
    assert_snapshot!(world.schedule(), @"n2: db-0");
    assert_eq!(world.object(resource::PERSISTENT_VOLUMES, "", "b")["spec"]["claimRef"]["name"], "c");
}

#[test]
fn one_pod_at_a_time_has_a_claim_that_says_so() {
    let mut world = World::read("node n1 zone=a | pods db 2 claim=c | pods web 1 claim=c");
    world.volume("v", "a", "c");
    world.claim("c", "", "v");
    let key = Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    let mut claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    claim["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    world.put(key, &claim);
    let first = world.schedule();
    assert_eq!(first.lines().next(), Some("n1: db-0"));
    let others = world.schedule();
    let why = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode: db-0 uses";
    assert!(first.contains(why) && others.starts_with("db-1: ") && others.contains(why), "{first}\n{others}");
    // The same holds where the node that it leaves takes no pods, as when nodes are drained.
    world.add("node n2 zone=a | node n1 zone=a cordoned");
    world.schedule();
    world.delete("db-0");
    assert_eq!(world.schedule().lines().next(), Some("n2: db-1"));
}

#[test]
fn the_more_important_pod_takes_a_claim_that_is_for_one() {
    let mut world = World::read("node n1 zone=a | pods db 1 claim=c priority=1 on=n1 | pods other 1 priority=1 on=n1");
    world.volume("v", "a", "c");
    world.claim("c", "", "v");
    let mut claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    claim["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    world.put(Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c"), &claim);
    world.add("pods high 1 claim=c priority=9");
    assert_eq!(world.schedule(), "high-0 is to get room on n1\ndb-0 leaves");
    assert_eq!(world.schedule(), "", "it waits for that");
    world.delete("db-0");
    assert_eq!(world.schedule(), "n1: high-0");
}

#[test]
fn a_node_takes_as_many_volumes_as_its_driver_says() {
    let mut world = World::read("node n1 | pods a 2 claim=a");
    let limit = |world: &mut World, count: i32| {
        let drivers = json!([{"name": "disks", "nodeID": "1", "allocatable": {"count": count}}]);
        world.put(
            Key::new(csi::CSI_NODES, "", "n1"),
            &json!({"metadata": {"name": "n1"}, "spec": {"drivers": drivers}}),
        );
    };
    limit(&mut world, 1);
    for (name, driver) in [("a", "disks"), ("b", "disks"), ("c", "shares")] {
        let claim = json!({"namespace": "default", "name": name, "uid": name});
        let spec = json!({"claimRef": claim, "csi": {"driver": driver, "volumeHandle": name}});
        world.put(Key::new(resource::PERSISTENT_VOLUMES, "", name), &json!({"metadata": {"name": name}, "spec": spec}));
        world.claim(name, "", name);
    }
    assert_snapshot!(world.schedule(), @"n1: a-0 a-1");
    world.add("pods b 1 claim=b | pods c 1 claim=c");
    assert_snapshot!(world.schedule(), @r"
        n1: c-0
        b-0: 0/1 nodes are available: 1 node(s) exceed max volume count.
    ");
    limit(&mut world, 2);
    assert_snapshot!(world.schedule(), @"n1: b-0");
}

#[test]
fn a_volume_is_made_where_its_driver_has_room() {
    let mut world = World::read("node n1 zone=a | node n2 zone=b | pods db 1 claim=c");
    world.late_class("late", "disks", &[]);
    let driver = json!({"metadata": {"name": "disks"}, "spec": {"storageCapacity": true}});
    world.put(Key::new(csi::CSI_DRIVERS, "", "disks"), &driver);
    let spec = json!({"storageClassName": "late", "resources": {"requests": {"storage": "2Gi"}}});
    let claim = json!({"metadata": {"name": "c", "namespace": "default", "uid": "c"}, "spec": spec});
    world.put(Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c"), &claim);
    let publish = |world: &mut World, zone: &str, largest: &str| {
        let capacity = json!({
            "metadata": {"name": zone, "namespace": "default"}, "storageClassName": "late", "capacity": "9Gi",
            "maximumVolumeSize": largest, "nodeTopology": {"matchLabels": {"topology.kubernetes.io/zone": zone}},
        });
        world.put(Key::new(csi::CSI_STORAGE_CAPACITIES, "default", zone), &capacity);
    };
    publish(&mut world, "a", "1Gi");
    assert_snapshot!(world.schedule(), @"db-0: 0/2 nodes are available: 2 node(s) did not have enough free storage.");
    publish(&mut world, "b", "2Gi");
    world.schedule();
    let claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
    assert_eq!(claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"], "n2");
}

#[test]
fn a_volume_is_made_for_a_node_that_has_its_driver() {
    for with_driver in ["n1", "n2"] {
        let mut world = World::read("node n1 | node n2 | pods db 1 claim=c");
        world.late_class("late", "disks", &[]);
        world.claim("c", "late", "");
        let node = json!({"metadata": {"name": with_driver}, "spec": {"drivers": [{"name": "disks", "nodeID": "1"}]}});
        world.put(Key::new(csi::CSI_NODES, "", with_driver), &node);
        world.schedule();
        let claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", "c");
        assert_eq!(claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"], with_driver);
    }
}

#[test]
fn the_pods_of_a_host_path_follow_the_first() {
    let mut world = World::read("node n1 | node n2 | pods web 2 claim=c | pods agent 1 claim=c named=n2");
    let claim = json!({"namespace": "default", "name": "c", "uid": "c"});
    let volume =
        json!({"metadata": {"name": "v", "uid": "v"}, "spec": {"claimRef": claim, "hostPath": {"path": "/srv"}}});
    world.put(Key::new(resource::PERSISTENT_VOLUMES, "", "v"), &volume);
    world.claim("c", "", "v");

    world.schedule();
    world.schedule();
    let node_of = |pod| world.object(resource::PODS, "default", pod)["spec"]["nodeName"].clone();
    assert!(node_of("web-0").is_string());
    assert_eq!([node_of("web-1"), node_of("agent-0")], [node_of("web-0"), json!("n2")]);
}

/// Schedules pods that each have a new local volume, and returns how many nodes they take. `projects` has a project or
/// `-` for each of the claims `a`, `b` and `c`.
fn n_nodes_of_volumes(fixtures: &[&str], projects: [&str; 3]) -> usize {
    let mut world = World::read("node n1 | node n2 | node n3");
    world.class();
    for (name, project) in ["a", "b", "c"].into_iter().zip(projects) {
        world.claim(name, "local", "");
        let mut claim = world.object(resource::PERSISTENT_VOLUME_CLAIMS, "default", name);
        if project != "-" {
            claim["metadata"]["labels"] = json!({PROJECT_LABEL: project});
        }
        world.put(Key::new(resource::PERSISTENT_VOLUME_CLAIMS, "default", name), &claim);
    }

    for fixture in fixtures {
        world.add(fixture);
        world.schedule();
    }
    let nodes = world.view.objects(&resource::PODS, None).map(|pod| pod.node.clone().expect("it is scheduled"));
    std::collections::BTreeSet::from_iter(nodes).len()
}

#[test]
fn the_volumes_of_a_project_prefer_one_node() {
    let at_once = ["pods a 1 claim=a | pods b 1 claim=b | pods c 1 claim=c"];
    assert_eq!(n_nodes_of_volumes(&at_once, ["shop"; 3]), 1);
    assert_eq!(n_nodes_of_volumes(&["pods a 1 claim=a", "pods b 1 claim=b"], ["shop"; 3]), 1);

    assert_eq!(n_nodes_of_volumes(&at_once, ["shop", "blog", "wiki"]), 3);
    assert_eq!(n_nodes_of_volumes(&at_once, ["-"; 3]), 3);
}

#[test]
fn requests_and_preferences_outrank_the_volumes_of_a_project() {
    assert_eq!(n_nodes_of_volumes(&["pods a 1 claim=a cpu=3", "pods b 1 claim=b cpu=3"], ["shop"; 3]), 2);
    assert_eq!(n_nodes_of_volumes(&["pods a 1 claim=a", "pods b 1 claim=b avoids=a:1"], ["shop"; 3]), 2);
}

#[test]
fn stateful_sets_of_a_project_share_a_node_but_their_replicas_do_not() {
    let mut world = World::read("node n1 | node n2 | node n3");
    world.class();
    let mut nodes = Vec::new();
    for (set, ordinal) in [("db", 0), ("queue", 0), ("db", 1)] {
        let metadata = json!({"name": set, "namespace": "default", "uid": set, "labels": {PROJECT_LABEL: "shop"}});
        let spec = json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        world.put(Key::new(resource::STATEFUL_SETS, "default", set), &json!({"metadata": metadata, "spec": spec}));

        let (name, claim) = (format!("{set}{ordinal}"), format!("data-{set}-{ordinal}"));
        world.claim(&claim, "local", "");
        world.add(&format!("pods {name} 1 claim={claim}"));
        let mut pod = world.object(resource::PODS, "default", &format!("{name}-0"));
        pod["metadata"]["ownerReferences"] = json!([{"uid": set, "controller": true}]);
        world.put(Key::new(resource::PODS, "default", format!("{name}-0")), &pod);
        nodes.push(world.schedule());
    }
    assert_eq!(nodes, ["n1: db0-0", "n1: queue0-0", "n2: db1-0"]);
}

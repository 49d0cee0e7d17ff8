//! Plans of the deployment controller, one cluster after the other.

use crate::fixture::ControllerFixture;
use insta::assert_snapshot;
use serde_json::{Value, json};

const KEY: &str = "deployments.apps default/web";

fn plan(fixture: &str) -> String {
    let world = ControllerFixture::read(fixture);
    world.print(&world.plan(&super::CONTROLLER, KEY))
}

#[test]
fn the_first_set_gets_all_replicas() {
    assert_snapshot!(plan("deployment web 3"), @r#"
        create replicaset web-qlmbsgw527 replicas=3 {"deployment.kubernetes.io/desired-replicas":"3","deployment.kubernetes.io/max-replicas":"4","deployment.kubernetes.io/revision":"1"}
        event ScalingReplicaSet: Scaled up replica set web-qlmbsgw527 from 0 to 3
        status deployment web {conditions:[Available=False:MinimumReplicasUnavailable,Progressing=True:NewReplicaSetCreated],observedGeneration:1,terminatingReplicas:0,unavailableReplicas:3}
        patch deployment web {metadata:{annotations:{deployment.kubernetes.io/revision:1}}}
        look again in 600s
        because Scaled up replica set web-qlmbsgw527 from 0 to 3
        because 0 of 3 pods are updated, 0 available
    "#);
}

#[test]
fn a_rollout_replaces_every_pod_within_its_bounds() {
    let mut world = ControllerFixture::read("node n1 | node n2 | deployment web 4");
    world.run_until_stable();
    world.bounds("web", 3, 5);
    world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into());
    world.run_until_stable();
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("2") {availableReplicas:4,observedGeneration:2,readyReplicas:4,replicas:4,terminatingReplicas:0,updatedReplicas:4} ["MinimumReplicasAvailable", "NewReplicaSetAvailable"]
        set of web:1 rev 1 history None: 0 wanted, 0 available
        set of web:2 rev 2 history None: 4 wanted, 4 available
        4 × pod of web:2
    "#);
}

#[test]
fn a_set_does_not_report_the_pods_that_it_deletes_as_available() {
    let mut world = ControllerFixture::read(
        "replicaset web 1 | pod web-old web ready on=n1 | pod web-young web ready started on=n1",
    );
    let set = "replicasets.apps default/web";
    world.edit("pods default/web-old", |pod| {
        pod["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": "-1"});
    });

    world.apply(&world.plan(&crate::workloads::replicaset::CONTROLLER, set));

    assert_eq!(world.value(&world.key(set))["status"]["readyReplicas"], 2);
    assert_eq!(world.value(&world.key(set))["status"]["availableReplicas"].as_i64().unwrap_or(0), 0);
}

#[test]
fn who_tidies_a_manifest_replaces_no_pods() {
    let mut world = ControllerFixture::read("node n1 | deployment web 2");
    world.run_until_stable();
    let say_nothing = |web: &mut Value| {
        web["spec"]["template"]["spec"]["hostNetwork"] = json!(false);
        web["spec"]["template"]["spec"]["containers"][0]["env"] = json!([]);
    };
    world.edit(KEY, say_nothing);
    world.run_until_stable();
    let n_sets = |world: &ControllerFixture| world.view.count(&copepod_api::resource::REPLICA_SETS);
    assert_eq!(n_sets(&world), 1);
    world.edit(KEY, |web| web["spec"]["template"]["spec"]["hostNetwork"] = json!(true));
    world.run_until_stable();
    assert_eq!(n_sets(&world), 2);
}

#[test]
fn a_rollback_takes_the_old_set_again() {
    let mut world = ControllerFixture::read("node n1 | deployment web 2");
    world.run_until_stable();
    for image in ["web:2", "web:1"] {
        world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
        world.run_until_stable();
    }
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("3") {availableReplicas:2,observedGeneration:3,readyReplicas:2,replicas:2,terminatingReplicas:0,updatedReplicas:2} ["MinimumReplicasAvailable", "NewReplicaSetAvailable"]
        set of web:1 rev 3 history Some("1"): 2 wanted, 2 available
        set of web:2 rev 2 history None: 0 wanted, 0 available
        2 × pod of web:1
    "#);
}

#[test]
fn a_broken_image_stops_the_rollout_and_old_pods_stay() {
    let mut world = ControllerFixture::read("node n1 | deployment web 4");
    world.run_until_stable();
    world.bounds("web", 3, 5);
    world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = "broken:1".into());
    world.run_until_stable();
    world.wait(700);
    world.run_until_stable();
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("2") {availableReplicas:3,observedGeneration:2,readyReplicas:3,replicas:5,terminatingReplicas:0,unavailableReplicas:2,updatedReplicas:2} ["MinimumReplicasAvailable", "ProgressDeadlineExceeded"]
        set of broken:1 rev 2 history None: 2 wanted, 0 available
        set of web:1 rev 1 history None: 3 wanted, 3 available
        2 × pod of broken:1
        3 × pod of web:1
    "#);
}

#[test]
fn a_new_template_does_not_inherit_a_timeout() {
    let mut world = ControllerFixture::read("node n1 | deployment web 1");
    world.edit(KEY, |object| {
        object["spec"]["strategy"] = json!({"type": "Recreate"});
        object["spec"]["template"]["spec"]["containers"][0]["image"] = "broken:1".into();
    });
    world.run_until_stable();
    world.wait(700);
    world.run_until_stable();
    assert!(world.summary().contains("ProgressDeadlineExceeded"), "{}", world.summary());

    world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into());
    world.apply(&world.plan(&super::CONTROLLER, KEY));
    assert!(!world.summary().contains("ProgressDeadlineExceeded"), "{}", world.summary());
}

#[test]
fn pods_that_serve_are_not_taken_for_broken_when_the_clock_is_set_back() {
    let mut world = ControllerFixture::read("node n1 | deployment web 10");
    world.edit(KEY, |object| object["spec"]["minReadySeconds"] = 1.into());
    world.run_until_stable();
    world.wait(5);
    world.run_until_stable();
    world.bounds("web", 8, 13);
    for image in ["broken:1", "broken:2"] {
        world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
        world.run_until_stable();
        // After a larger step they would count as available.
        world.wait(-8);
    }
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("3") {observedGeneration:4,readyReplicas:8,replicas:13,terminatingReplicas:0,unavailableReplicas:13,updatedReplicas:5} ["MinimumReplicasUnavailable", "ReplicaSetUpdated"]
        set of broken:1 rev 2 history None: 0 wanted, 0 available
        set of broken:2 rev 3 history None: 5 wanted, 0 available
        set of web:1 rev 1 history None: 8 wanted, 0 available
        5 × pod of broken:2
        8 × pod of web:1
    "#);
}

#[test]
fn recreate_first_stops_everything_old() {
    let mut world = ControllerFixture::read("node n1 | deployment web 2 recreate");
    world.run_until_stable();
    world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into());
    world.run_until_stable();
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("2") {availableReplicas:2,observedGeneration:2,readyReplicas:2,replicas:2,terminatingReplicas:0,updatedReplicas:2} ["MinimumReplicasAvailable", "NewReplicaSetAvailable"]
        set of web:1 rev 1 history None: 0 wanted, 0 available
        set of web:2 rev 2 history None: 2 wanted, 2 available
        2 × pod of web:2
    "#);
}

#[test]
fn a_paused_deployment_is_scaled_but_not_rolled() {
    let mut world = ControllerFixture::read("node n1 | deployment web 2");
    world.run_until_stable();
    world.edit(KEY, |object| {
        object["spec"]["paused"] = true.into();
        object["spec"]["replicas"] = 3.into();
        object["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into();
    });
    world.run_until_stable();
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("1") {availableReplicas:3,observedGeneration:2,readyReplicas:3,replicas:3,terminatingReplicas:0} ["MinimumReplicasAvailable", "DeploymentPaused"]
        set of web:1 rev 1 history None: 3 wanted, 3 available
        3 × pod of web:1
    "#);
    world.edit(KEY, |object| object["spec"]["paused"] = false.into());
    world.run_until_stable();
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("2") {availableReplicas:3,observedGeneration:3,readyReplicas:3,replicas:3,terminatingReplicas:0,updatedReplicas:3} ["MinimumReplicasAvailable", "NewReplicaSetAvailable"]
        set of web:1 rev 1 history None: 0 wanted, 0 available
        set of web:2 rev 2 history None: 3 wanted, 3 available
        3 × pod of web:2
    "#);
}

#[test]
fn scaling_in_the_middle_of_a_rollout_is_shared() {
    let mut world = ControllerFixture::read("node n1 | deployment web 10");
    world.run_until_stable();
    world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = "broken:1".into());
    world.run_until_stable();
    world.edit(KEY, |object| object["spec"]["replicas"] = 20.into());
    world.run_until_stable();
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("2") {availableReplicas:15,observedGeneration:3,readyReplicas:15,replicas:25,terminatingReplicas:0,unavailableReplicas:10,updatedReplicas:10} ["MinimumReplicasAvailable", "ReplicaSetUpdated"]
        set of broken:1 rev 2 history None: 10 wanted, 0 available
        set of web:1 rev 1 history None: 15 wanted, 15 available
        10 × pod of broken:1
        15 × pod of web:1
    "#);
}

#[test]
fn old_sets_beyond_the_limit_are_forgotten() {
    let mut world = ControllerFixture::read("node n1 | deployment web 1");
    world.edit(KEY, |object| object["spec"]["revisionHistoryLimit"] = 1.into());
    for image in ["web:1", "web:2", "web:3", "web:4"] {
        world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = image.into());
        world.run_until_stable();
    }
    assert_snapshot!(world.summary(), @r#"
        deployment web rev Some("4") {availableReplicas:1,observedGeneration:5,readyReplicas:1,replicas:1,terminatingReplicas:0,updatedReplicas:1} ["MinimumReplicasAvailable", "NewReplicaSetAvailable"]
        set of web:3 rev 3 history None: 0 wanted, 0 available
        set of web:4 rev 4 history None: 1 wanted, 1 available
        pod of web:4
    "#);
}

#[test]
fn the_largest_counts_and_revisions_do_not_wrap_around() {
    let mut world = ControllerFixture::read("node n1 | deployment web 2");
    world.run_until_stable();
    world.edit(KEY, |object| object["spec"]["template"]["spec"]["containers"][0]["image"] = "web:2".into());
    world.run_until_stable();
    let sets: Vec<String> =
        world.view.objects(&copepod_api::resource::REPLICA_SETS, None).map(|set| set.key.name().to_owned()).collect();
    for name in sets {
        world.edit(&format!("replicasets.apps default/{name}"), |set| {
            set["metadata"]["annotations"][super::revision::REVISION] = json!(i64::MAX.to_string());
            set["spec"]["replicas"] = json!(i32::MAX);
            set["status"] = json!({"replicas": i32::MAX, "availableReplicas": i32::MAX});
        });
    }
    let plan = world.print(&world.plan(&super::CONTROLLER, KEY));
    assert!(plan.contains(",replicas:2147483647") && plan.contains("from 2147483647 to 2\n"), "{plan}");
}

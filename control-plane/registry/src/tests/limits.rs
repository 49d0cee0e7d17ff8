//! Quotas hold through updates, and what is multiplied has a limit.

use copepod_api::{DeleteOptions, RequestAction, Status, User, resource::PODS};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, deployment, pod, refusal, request};

fn quota(world: &mut Fixture, name: &str, spec: Value) {
    world.create("resourcequotas", json!({"metadata": {"name": name}, "spec": spec})).unwrap();
}

#[track_caller]
fn assert_refused(result: Result<Value, Status>, words: &str) {
    let refused = refusal(result);
    assert!(refused.contains(words), "{refused}");
}

#[test]
fn a_pod_is_charged_when_it_moves_into_a_scope() {
    let mut world = Fixture::new();
    quota(&mut world, "timed", json!({"hard": {"pods": "1"}, "scopes": ["Terminating"]}));
    let deadline = |seconds: i64| json!({"spec": {"activeDeadlineSeconds": seconds}});
    ["a", "b"].into_iter().for_each(|name| drop(world.create("pods", pod(name)).unwrap()));
    world.merge("pods/a", deadline(60)).unwrap();
    world.merge("pods/a", deadline(30)).unwrap();
    assert_refused(world.merge("pods/b", deadline(60)), "exceeded quota: timed, requested: pods=1, used: pods=1");
}

#[test]
fn a_pvc_is_charged_for_the_attributes_classes_of_its_spec_and_status() {
    let mut world = Fixture::new();
    let gold = json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"]});
    quota(
        &mut world,
        "gold",
        json!({"hard": {"persistentvolumeclaims": "1"}, "scopeSelector": {"matchExpressions": [gold]}}),
    );
    for name in ["a", "b"] {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        world.create("persistentvolumeclaims", json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        world.merge(&format!("persistentvolumeclaims/{name}/status"), json!({"status": {"phase": "Bound"}})).unwrap();
    }
    let wanted = |class: &str| json!({"spec": {"volumeAttributesClassName": class}});
    let current = json!({"status": {"currentVolumeAttributesClassName": "gold"}});
    world.merge("persistentvolumeclaims/a", wanted("gold")).unwrap();
    world.merge("persistentvolumeclaims/a/status", current.clone()).unwrap();
    world.merge("persistentvolumeclaims/a", wanted("silver")).unwrap();
    // Counted from scratch, the first one is still in the scope by its status.
    world.rewrite("resourcequotas/gold", |quota| quota["status"] = json!({}));
    assert_refused(world.merge("persistentvolumeclaims/b", wanted("gold")), "exceeded quota: gold");
    assert_refused(world.merge("persistentvolumeclaims/b/status", current), "exceeded quota: gold");
}

#[test]
fn a_resize_frees_nothing_before_the_node_has_applied_it() {
    let mut world = Fixture::new();
    quota(&mut world, "q", json!({"hard": {"cpu": "2"}}));
    let asking = |name: &str, cpu: &str| {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        pod
    };
    world.create("pods", asking("a", "2")).unwrap();
    let status = json!([{"name": "c", "resources": {"requests": {"cpu": "2"}}}]);
    world.rewrite("pods/a", |pod| pod["status"]["containerStatuses"] = status);
    assert_refused(world.merge("pods/a/resize", asking("a", "3")), "exceeded quota");
    world.merge("pods/a/resize", asking("a", "1")).unwrap();
    assert_refused(world.create("pods", asking("b", "1")), "exceeded quota");
}

#[test]
fn nor_does_a_resize_of_the_pod_as_a_whole() {
    let mut world = Fixture::new();
    quota(&mut world, "q", json!({"hard": {"cpu": "2"}}));
    let asking = |name: &str, requests: Value| {
        let mut pod = pod(name);
        pod["spec"]["resources"] = json!({"requests": requests});
        pod
    };
    world.create("pods", asking("a", json!({"cpu": "2", "memory": "1Mi"}))).unwrap();
    world.rewrite("pods/a", |pod| pod["status"]["resources"] = pod["spec"]["resources"].clone());
    assert_refused(world.merge("pods/a/resize", asking("a", json!({"memory": null}))), "requests cannot be removed");
    world.merge("pods/a/resize", asking("a", json!({"cpu": "1"}))).unwrap();
    assert_refused(world.create("pods", asking("b", json!({"cpu": "1"}))), "exceeded quota");
}

fn autoscaler(name: &str, n_metrics: usize) -> Value {
    let metric = json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "1"}}});
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    json!({"metadata": {"name": name}, "spec": {"scaleTargetRef": target, "maxReplicas": 1, "metrics": vec![metric; n_metrics]}})
}

#[test]
fn autoscalers_are_bounded_alone_and_together() {
    const ALL: &str = "horizontalpodautoscalers";
    const FIRST: &str = "horizontalpodautoscalers/a0";
    let mut world = Fixture::new();
    assert_refused(world.create(ALL, autoscaler("a", 101)), "spec.metrics: Too many: 101: must have at most 100");
    (0..50).for_each(|n| drop(world.create(ALL, autoscaler(&format!("a{n}"), 100)).unwrap()));
    assert_refused(world.create(ALL, autoscaler("b", 1)), "would have 5001 metrics; the limit is 5000");
    let scrape = json!({"copepod.io/scrape": format!("80/{}", "m".repeat(2000))});
    let refused = world.merge(FIRST, json!({"metadata": {"annotations": scrape}}));
    assert_refused(refused, "metadata.annotations[copepod.io/scrape]: Too long: may not be more than 1024 bytes");
    world.rewrite(FIRST, |scaler| scaler["metadata"]["annotations"] = scrape);
    world.merge(&format!("{FIRST}/status"), json!({"status": {"desiredReplicas": 1}})).unwrap();
    world.merge(FIRST, autoscaler("a0", 1)).unwrap();
    world.create(ALL, autoscaler("b", 1)).unwrap();
}

#[test]
fn controllers_stop_at_the_limit_of_pending_pods() {
    let mut world = Fixture::new();
    let creation = |name: &str, owner: &str| {
        let mut object = pod(name);
        object["spec"]["containers"][0]["args"] = json!(["x".repeat((1 << 20) - 4000)]);
        object["metadata"]["ownerReferences"] =
            json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "controller": true}]);
        let user = User::system("system:controller:replicaset-controller");
        copepod_api::Request { user, ..request("pods", RequestAction::Create { object }) }
    };
    let create =
        |world: &mut Fixture, name: &str, owner: &str| world.one(creation(name, owner)).map(|reply| body(&reply));
    let all: Vec<_> = (0..32).map(|n| creation(&format!("p{n}"), "web")).collect();
    assert!(world.all(&all).unwrap_err().message().contains("at most 24 MiB of objects in one transaction"));
    all.chunks(16).for_each(|half| drop(world.all(half).unwrap()));
    assert_refused(create(&mut world, "more", "web"), "403 Forbidden: pods \"more\" is forbidden: the Pending pods");
    world.create("pods", pod("of-a-user")).unwrap();
    create(&mut world, "first", "other").unwrap();
    world.merge("pods/p0/status", json!({"status": {"phase": "Running"}})).unwrap();
    world.delete("pods/first", DeleteOptions::default()).unwrap();
    assert_eq!(world.view.generated_bytes(&PODS, "default"), 31 << 20);
    create(&mut world, "more", "web").unwrap();
}

#[test]
fn affinity_terms_and_claim_templates_are_bounded() {
    let mut world = Fixture::new();
    let mut apart = pod("a");
    let terms = vec![json!({"topologyKey": "zone"}); 101];
    apart["spec"]["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
    assert_refused(world.create("pods", apart), "IgnoredDuringExecution: Too many: 101: must have at most 100");
    let mut set = deployment("a");
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["spec"]["volumeClaimTemplates"] =
        (0..129).map(|n| json!({"metadata": {"name": format!("v{n}")}, "spec": spec})).collect();
    assert_refused(
        world.create("statefulsets", set),
        "spec.volumeClaimTemplates: Too many: 129: must have at most 128",
    );
}

//! Admission plugins: what a namespace and a cluster add to new objects, and what they reject.

use copepod_api::{Patch, Request, RequestAction, User};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, pod, refusal, request, service};

fn asking(name: &str, resources: Value) -> Value {
    let mut pod = pod(name);
    pod["spec"]["containers"][0]["resources"] = resources;
    pod
}

fn quota(world: &mut Fixture, hard: Value, more: Value) {
    let mut spec = json!({"hard": hard});
    for (field, value) in more.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    world.create("resourcequotas", json!({"metadata": {"name": "q"}, "spec": spec})).unwrap();
}

fn used(world: &Fixture) -> String {
    world.get("resourcequotas/q").unwrap()["status"]["used"].to_string()
}

#[test]
fn a_quota_is_charged_by_what_is_stored_and_never_exceeded() {
    let mut world = Fixture::new();
    world.create("pods", pod("before")).unwrap();
    quota(&mut world, json!({"pods": "3", "count/pods": "9", "services.nodeports": "1"}), Value::Null);
    world.create("pods", pod("a")).unwrap();
    assert_eq!(used(&world), r#"{"count/pods":"2","pods":"2","services.nodeports":"0"}"#);
    let both = [pod("b"), pod("c")]
        .map(|pod| super::fixture::request("pods", copepod_api::RequestAction::Create { object: pod }));
    let refused = world.all(&both).unwrap_err();
    assert_eq!(
        refused.message(),
        "pods \"c\" is forbidden: exceeded quota: q, requested: pods=1, used: pods=3, limited: pods=3"
    );
    assert_eq!(used(&world), r#"{"count/pods":"2","pods":"2","services.nodeports":"0"}"#, "nothing of it was charged");
    world.create("services", service("s", json!({"type": "NodePort"}))).unwrap();
    let said = refusal(world.create("services", service("t", json!({"type": "NodePort"}))));
    assert!(said.ends_with("exceeded quota: q, requested: services.nodeports=1, used: services.nodeports=1, limited: services.nodeports=1"), "{said}");
    // An update that uses less frees the difference.
    world.merge("services/s", json!({"spec": {"type": "ClusterIP"}})).unwrap();
    assert!(used(&world).ends_with(r#""services.nodeports":"0"}"#));
}

#[test]
fn what_a_quota_limits_must_be_stated() {
    let mut world = Fixture::new();
    quota(&mut world, json!({"limits.cpu": "2", "memory": "1Gi"}), json!({"scopes": ["NotTerminating"]}));
    let said = refusal(world.create("pods", asking("a", json!({"requests": {"memory": "1Mi"}}))));
    assert!(said.ends_with("failed quota: q: must specify limits.cpu for: c"), "{said}");
    // A pod outside the quota's scope is not counted.
    let mut other = pod("b");
    other["spec"]["activeDeadlineSeconds"] = json!(9);
    world.create("pods", other).unwrap();
    world.create("pods", asking("c", json!({"limits": {"cpu": "1500m", "memory": "512Mi"}}))).unwrap();
    assert_eq!(used(&world), r#"{"limits.cpu":"1500m","memory":"512Mi"}"#);
}

#[test]
fn a_range_fills_in_and_holds_back() {
    let mut world = Fixture::new();
    let limit = json!({
        "type": "Container", "min": {"cpu": "50m"}, "max": {"cpu": "500m", "memory": "1Gi"},
        "default": {"cpu": "200m", "memory": "128Mi"}, "defaultRequest": {"cpu": "100m"},
        "maxLimitRequestRatio": {"cpu": "4"},
    });
    world.create("limitranges", json!({"metadata": {"name": "r"}, "spec": {"limits": [limit]}})).unwrap();
    let made = world.create("pods", pod("a")).unwrap();
    assert_eq!(
        made["spec"]["containers"][0]["resources"],
        json!({"limits": {"cpu": "200m", "memory": "128Mi"}, "requests": {"cpu": "100m", "memory": "128Mi"}})
    );
    assert_eq!(
        made["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu, memory request for container c; cpu, memory limit for container c"
    );
    let said = refusal(world.create("pods", asking("b", json!({"requests": {"cpu": "10m"}, "limits": {"cpu": "1"}}))));
    assert_eq!(
        said,
        "403 Forbidden: pods \"b\" is forbidden: [minimum cpu usage per Container is 50m, but request is 10m, maximum cpu \
         usage per Container is 500m, but limit is 1, cpu max limit to request ratio per Container is 4, but provided \
         ratio is 100.000000]"
    );
}

#[test]
fn priorities_come_from_classes() {
    let mut world = Fixture::new();
    let class = |name: &str, value: i64, general: bool| json!({"metadata": {"name": name}, "value": value, "globalDefault": general, "preemptionPolicy": "Never"});
    world.create("priorityclasses", class("high", 1000, false)).unwrap();
    let of = |name: &str, class: &str| {
        let mut pod = pod(name);
        pod["spec"]["priorityClassName"] = json!(class);
        pod
    };
    let made = world.create("pods", of("a", "high")).unwrap();
    assert_eq!((&made["spec"]["priority"], &made["spec"]["preemptionPolicy"]), (&json!(1000), &json!("Never")));
    let said = refusal(world.create("pods", of("b", "gone")));
    assert_eq!(said, "403 Forbidden: pods \"b\" is forbidden: no PriorityClass with name gone was found");
    let mut own = of("c", "high");
    own["spec"]["priority"] = json!(7);
    let said = refusal(world.create("pods", own));
    assert!(said.contains("the integer value of priority (7) must not be provided in pod spec"), "{said}");
    assert_eq!(world.create("pods", pod("d")).unwrap()["spec"]["priority"], 0);
    world.create("priorityclasses", class("usual", 10, true)).unwrap();
    let made = world.create("pods", pod("e")).unwrap();
    assert_eq!((&made["spec"]["priority"], &made["spec"]["priorityClassName"]), (&json!(10), &json!("usual")));
}

#[test]
fn new_tolerations_of_a_pod_do_not_take_those_of_the_cluster_away() {
    let mut world = Fixture::new();
    let mut made = world.create("pods", pod("a")).unwrap();
    made["spec"]["tolerations"] = json!([{"key": "x", "operator": "Exists", "effect": "NoSchedule"}]);
    let changed = world.update("pods/a", made).unwrap();
    let keys = changed["spec"]["tolerations"].as_array().unwrap().iter().map(|toleration| &toleration["key"]);
    assert!(keys.eq(["x", "node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"]));
}

#[test]
fn a_runtime_says_what_it_takes_and_where_it_is() {
    let mut world = Fixture::new();
    let class = json!({
        "metadata": {"name": "vm"}, "handler": "vm", "overhead": {"podFixed": {"memory": "64Mi"}},
        "scheduling": {"nodeSelector": {"vm": "yes"}, "tolerations": [{"key": "vm", "operator": "Exists"}]},
    });
    world.create("runtimeclasses", class).unwrap();
    let of = |name: &str, class: &str| {
        let mut pod = pod(name);
        pod["spec"]["runtimeClassName"] = json!(class);
        pod
    };
    let made = world.create("pods", of("a", "vm")).unwrap();
    assert_eq!(made["spec"]["overhead"], json!({"memory": "64Mi"}));
    assert_eq!(made["spec"]["nodeSelector"], json!({"vm": "yes"}));
    let tolerations = made["spec"]["tolerations"].as_array().unwrap();
    assert_eq!(tolerations.iter().filter(|toleration| toleration["key"] == "vm").count(), 1);
    let said = refusal(world.create("pods", of("b", "gone")));
    assert_eq!(said, "403 Forbidden: pods \"b\" is forbidden: pod rejected: RuntimeClass \"gone\" not found");
    for (class, own, why) in [
        ("vm", json!({"overhead": {"memory": "1Mi"}}), "Pod's Overhead doesn't match RuntimeClass's defined Overhead"),
        (
            "",
            json!({"overhead": {"memory": "1Mi"}}),
            "Pod Overhead set without corresponding RuntimeClass defined Overhead",
        ),
        (
            "vm",
            json!({"nodeSelector": {"vm": "no"}}),
            "the pod's nodeSelector requires vm=\"no\", but its RuntimeClass requires \"yes\"",
        ),
    ] {
        let mut pod = of("c", class);
        pod["spec"].as_object_mut().unwrap().extend(own.as_object().unwrap().clone());
        let said = refusal(world.create("pods", pod));
        assert_eq!(said, format!("403 Forbidden: pods \"c\" is forbidden: pod rejected: {why}"));
    }
}

#[test]
fn a_volume_of_a_pods_own_has_a_claim_that_goes_with_it() {
    let mut world = Fixture::new();
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut pod = pod("a");
    pod["spec"]["volumes"] = json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {
        "metadata": {"labels": {"l": "m"}}, "spec": spec,
    }}}]);
    let made = world.create("pods", pod).unwrap();
    let claim = world.get("persistentvolumeclaims/a-v").unwrap();
    assert_eq!(claim["metadata"]["ownerReferences"][0]["uid"], made["metadata"]["uid"]);
    assert_eq!((&claim["metadata"]["labels"]["l"], &claim["status"]["phase"]), (&json!("m"), &json!("Pending")));
    assert_eq!(claim["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
}

#[test]
fn a_new_pod_is_stored_without_its_decoded_form() {
    let mut world = Fixture::new();
    world.create("pods", pod("a")).unwrap();
    let stored = world.view.objects(&copepod_api::resource::PODS, None).map(|pod| pod.is_decoded());
    assert_eq!(stored.collect::<Vec<_>>(), [false], "it would take ten times the memory");
}

#[test]
fn what_names_no_class_has_the_default_one() {
    let mut world = Fixture::new();
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let class = json!({"metadata": {"name": "usual", "annotations": annotations}, "provisioner": "example.com/p"});
    world.create("storageclasses", class).unwrap();
    let claim = |name: &str, class: Value| {
        let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        if !class.is_null() {
            spec["storageClassName"] = class;
        }
        json!({"metadata": {"name": name}, "spec": spec})
    };
    let made = world.create("persistentvolumeclaims", claim("a", Value::Null)).unwrap();
    assert_eq!(made["spec"]["storageClassName"], "usual");
    // An empty name means no class.
    let made = world.create("persistentvolumeclaims", claim("b", json!(""))).unwrap();
    assert_eq!(made["spec"]["storageClassName"], "");
}

fn guarded(world: &mut Fixture, labels: Value) {
    world.merge("namespaces/default", json!({"metadata": {"labels": labels}})).unwrap();
}

#[test]
fn a_confined_namespace_gets_no_system_priority() {
    for class in ["system-node-critical", "system-cluster-critical"] {
        let mut world = Fixture::new();
        let mut critical = pod("a");
        critical["spec"]["priorityClassName"] = json!(class);

        guarded(&mut world, json!({"pod-security.kubernetes.io/enforce": "baseline"}));
        assert!(refusal(world.create("pods", critical.clone())).contains("cannot use the PriorityClass"));

        guarded(&mut world, json!({"pod-security.kubernetes.io/enforce": "privileged"}));
        world.create("pods", critical).unwrap();

        guarded(&mut world, json!({"pod-security.kubernetes.io/enforce": "baseline"}));
        world.merge("pods/a", json!({"metadata": {"labels": {"still": "writable"}}})).unwrap();
    }
}

#[test]
fn a_level_of_pod_security_refuses_what_goes_beyond_it() {
    let mut world = Fixture::new();
    guarded(&mut world, json!({"pod-security.kubernetes.io/enforce": "baseline"}));
    world.create("pods", pod("plain")).unwrap();
    let mut bad = pod("a");
    bad["spec"]["hostNetwork"] = json!(true);
    bad["spec"]["volumes"] = json!([{"name": "v", "hostPath": {"path": "/"}}]);
    bad["spec"]["containers"][0]["securityContext"] =
        json!({"privileged": true, "capabilities": {"add": ["SYS_ADMIN", "CHOWN"]}});
    assert_eq!(
        refusal(world.create("pods", bad)),
        "403 Forbidden: pods \"a\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces \
         (hostNetwork=true), privileged (container \"c\" must not set securityContext.privileged=true), non-default \
         capabilities (container \"c\" must not include \"SYS_ADMIN\" in securityContext.capabilities.add), hostPath \
         volumes (volume \"v\")"
    );
    guarded(&mut world, json!({"pod-security.kubernetes.io/enforce": "restricted"}));
    assert_eq!(
        refusal(world.create("pods", pod("b"))),
        "403 Forbidden: pods \"b\" is forbidden: violates PodSecurity \"restricted:latest\": allowPrivilegeEscalation \
         != false (container \"c\" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities \
         (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]), runAsNonRoot != true (pod or container \
         \"c\" must set securityContext.runAsNonRoot=true), seccompProfile (pod or container \"c\" must set \
         securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
    );
    let mut good = pod("c");
    good["spec"]["securityContext"] = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
    good["spec"]["containers"][0]["securityContext"] =
        json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}});
    world.create("pods", good).unwrap();
    // Labels and annotations of an existing pod can still be changed.
    world.merge("pods/plain", json!({"metadata": {"labels": {"x": "y"}}})).unwrap();
}

#[test]
fn baseline_does_not_count_on_user_namespaces_nor_on_loopbacks() {
    let mut world = Fixture::new();
    guarded(&mut world, json!({"pod-security.kubernetes.io/enforce": "baseline"}));
    let mut open = pod("a");
    open["spec"]["hostUsers"] = json!(false);
    world.create("pods", open.clone()).unwrap();
    open["metadata"]["name"] = json!("b");
    open["spec"]["containers"][0]["securityContext"] = json!({"procMount": "Unmasked"});
    let said = refusal(world.create("pods", open));
    assert!(said.contains("procMount (container \"c\" must not set securityContext.procMount"), "{said}");
    for (field, action) in [
        ("livenessProbe", json!({"httpGet": {"host": "127.0.0.1", "port": 80}})),
        ("startupProbe", json!({"tcpSocket": {"host": "::1", "port": 80}})),
        ("lifecycle", json!({"preStop": {"httpGet": {"host": "127.0.0.1", "port": 80}}})),
        ("lifecycle", json!({"postStart": {"httpGet": {"host": "localhost", "port": 80}}})),
    ] {
        let mut asked = pod("c");
        asked["spec"]["containers"][0][field] = action;
        let said = refusal(world.create("pods", asked));
        assert!(said.contains("probe or lifecycle host (container \"c\" must not set the host"), "{field}: {said}");
    }
    let mut asked = pod("c");
    asked["spec"]["containers"][0]["livenessProbe"] = json!({"httpGet": {"port": 80}});
    world.create("pods", asked).unwrap();
}

#[test]
fn what_makes_pods_and_a_stricter_level_warn() {
    let mut world = Fixture::new();
    world.create("pods", pod("old")).unwrap();
    let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    let patch = copepod_api::Patch::Merge(json!({"metadata": {"labels": labels}}));
    let reply =
        world.one(super::fixture::request("namespaces/default", copepod_api::RequestAction::Patch { patch })).unwrap();
    assert_eq!(
        reply.warnings[0],
        "existing pods in namespace \"default\" violate the new PodSecurity enforce level \"restricted:latest\""
    );
    assert!(reply.warnings[1].starts_with("old: allowPrivilegeEscalation != false"), "{:?}", reply.warnings);
    let object = super::fixture::deployment("web");
    let reply =
        world.one(super::fixture::request("deployments", copepod_api::RequestAction::Create { object })).unwrap();
    assert!(reply.warnings[0].starts_with("would violate PodSecurity \"restricted:latest\": "), "{:?}", reply.warnings);
    let odd = json!({"metadata": {"name": "odd", "labels": {"pod-security.kubernetes.io/warn": "loose"}}});
    let said = refusal(world.create("namespaces", odd));
    assert!(said.contains("metadata.labels[pod-security.kubernetes.io/warn]: Invalid value: \"loose\": must be one of privileged, baseline, restricted"), "{said}");
    let catalog = crate::Catalog::of(&world.view);
    for resource in crate::admission::watched_resources() {
        assert!(catalog.entry(&resource, "").is_some(), "{resource} is served");
    }
}

#[test]
fn an_extended_resource_in_the_capacity_of_a_node_is_allocatable() {
    let mut world = Fixture::new();
    let status = json!({"capacity": {"cpu": "2"}, "allocatable": {"cpu": "1"}});
    world.create("nodes", json!({"metadata": {"name": "n1"}, "status": status})).unwrap();
    let mut allocatable = |user: &User, status: Value| {
        let patch = Patch::Merge(json!({"status": status}));
        let request = Request { user: user.clone(), ..request("nodes/n1/status", RequestAction::Patch { patch }) };
        body(&world.one(request).unwrap())["status"]["allocatable"].take()
    };
    let (agent, admin) = (User::system("system:node:n1"), User { name: "admin".into(), ..User::default() });
    for (user, status, expected) in [
        (&admin, json!({"capacity": {"cpu": "3", "a.io/x": "4"}}), json!({"cpu": "1", "a.io/x": "4"})),
        (
            &admin,
            json!({"capacity": {"a.io/x": "6"}, "allocatable": {"a.io/x": "5"}}),
            json!({"cpu": "1", "a.io/x": "5"}),
        ),
        (&admin, json!({"phase": "Running"}), json!({"cpu": "1", "a.io/x": "5"})),
        (&agent, json!({"capacity": {"a.io/x": "7"}}), json!({"cpu": "1", "a.io/x": "5"})),
        (&admin, json!({"capacity": {"a.io/x": null}}), json!({"cpu": "1"})),
    ] {
        assert_eq!(allocatable(user, status.clone()), expected, "{status}");
    }
}

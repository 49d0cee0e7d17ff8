//! What admission refuses and changes in a preview. The tests of the crate `gateways` have the rules for routes.

use copepod_api::{
    ClusterLevel, DeleteOptions, Patch, Request, RequestAction, Status, User,
    compose::networks::ENFORCED_LEVEL_LABEL,
    previews::{DOMAIN_ANNOTATION, EXPIRY_ANNOTATION, HOST_ANNOTATION, PARENT_LABEL, POD_PRIORITY, PREVIEW_WRITER},
};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, deployment, pod, refusal, request, service};

fn mark() -> Value {
    json!({"metadata": {
        "labels": {PARENT_LABEL: "staging", ENFORCED_LEVEL_LABEL: "baseline"},
        "annotations": {HOST_ANNOTATION: "pr-1.p.test", EXPIRY_ANNOTATION: "2026-11-26T10:00:00Z"},
    }})
}

/// A cluster whose namespace `default` is a preview.
fn preview() -> Fixture {
    let mut cluster = Fixture::new();
    cluster.one(ClusterLevel::NEWEST.create()).unwrap();
    let marking = request("namespaces/default", RequestAction::Patch { patch: Patch::Merge(mark()) });
    cluster.one(Request { user: User::system(PREVIEW_WRITER), ..marking }).unwrap();
    cluster
}

fn create_as_editor(cluster: &mut Fixture, target: &str, object: Value) -> Result<Value, Status> {
    let user = User { groups: Default::default(), ..User::system("ci") };
    cluster.one(Request { user, ..request(target, RequestAction::Create { object }) }).map(|reply| body(&reply))
}

fn claim(name: &str) -> Value {
    let spec = json!({"storageClassName": "local", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    json!({"metadata": {"name": name}, "spec": spec})
}

#[test]
fn not_even_an_administrator_changes_the_mark() {
    assert!(refusal(Fixture::new().merge("namespaces/default", mark())).contains("only the server"));

    let mut cluster = preview();
    for (metadata, expected) in [
        (json!({"labels": {PARENT_LABEL: null}}), "only the server"),
        (json!({"labels": {PARENT_LABEL: "prod"}}), "only the server"),
        (json!({"annotations": {HOST_ANNOTATION: "shop.test"}}), "only the server"),
        (json!({"annotations": {EXPIRY_ANNOTATION: null}}), "only the server"),
        (json!({"labels": {ENFORCED_LEVEL_LABEL: null}}), "cannot be lowered"),
        (json!({"labels": {ENFORCED_LEVEL_LABEL: "privileged"}}), "cannot be lowered"),
        (json!({"annotations": {DOMAIN_ANNOTATION: "q.test"}}), "cannot have previews"),
    ] {
        let refusal = refusal(cluster.merge("namespaces/default", json!({"metadata": metadata})));
        assert!(refusal.contains(expected), "{metadata}: {refusal}");
    }

    let replaced = cluster.update("namespaces/default", json!({"metadata": {"name": "default"}}));
    assert!(refusal(replaced).contains("only the server"));
    cluster.merge("namespaces/default", json!({"metadata": {"labels": {ENFORCED_LEVEL_LABEL: "restricted"}}})).unwrap();
}

#[test]
fn a_parent_needs_a_domain_and_the_cluster_level() {
    let mut cluster = Fixture::new();
    let opt_in = |domain: &str| json!({"metadata": {"annotations": {DOMAIN_ANNOTATION: domain}}});
    assert!(refusal(cluster.merge("namespaces/default", opt_in("p.test"))).contains("needs cluster level"));

    cluster.one(ClusterLevel::NEWEST.create()).unwrap();
    for domain in ["", "true", "*.p.test", "https://p.test"] {
        assert!(refusal(cluster.merge("namespaces/default", opt_in(domain))).contains("must be a domain"), "{domain}");
    }
    cluster.merge("namespaces/default", opt_in("p.test")).unwrap();
}

#[test]
fn a_preview_has_no_way_around_its_boundary() {
    let with = |mut object: Value, pointer: &str, field: &str, value: Value| {
        object.pointer_mut(pointer).unwrap()[field] = value;
        object
    };
    let in_template = |field, value| with(deployment("a"), "/spec/template/spec", field, value);
    let in_container = |field, value| with(pod("a"), "/spec/containers/0", field, value);
    let bound = with(json!({"spec": claim("a")["spec"]}), "/spec", "volumeName", json!("prod"));
    let ephemeral = json!({"name": "v", "ephemeral": {"volumeClaimTemplate": bound}});
    let named = json!({"metadata": {"name": "a"}});
    let ingress = json!({"metadata": {"name": "a"}, "spec": {"rules": [{"host": "shop.test"}]}});

    let mut cluster = preview();
    for (target, object, expected) in [
        ("services", service("a", json!({"type": "NodePort"})), "publishes no ports"),
        ("services", service("a", json!({"type": "LoadBalancer"})), "publishes no ports"),
        ("services", service("a", json!({"externalIPs": ["192.0.2.1"]})), "publishes no ports"),
        ("services", service("a", json!({"type": "ExternalName", "externalName": "mail.test"})), "ExternalName"),
        ("endpoints", named.clone(), "need a selector"),
        ("endpointslices", with(named.clone(), "", "addressType", json!("IPv4")), "need a selector"),
        ("resourceclaims", with(named, "", "spec", json!({})), "cannot have resourceclaims"),
        ("ingresses", ingress, "only Copepod's gateway"),
        ("deployments", in_template("hostNetwork", json!(true)), "baseline"),
        ("deployments", in_template("volumes", json!([{"name": "v", "nfs": {"server": "a", "path": "/"}}])), "nfs"),
        ("pods", in_container("ports", json!([{"containerPort": 80, "hostPort": 80}])), "hostPort"),
        ("pods", in_container("livenessProbe", json!({"tcpSocket": {"host": "mail.test", "port": 25}})), "probe"),
        ("pods", with(pod("a"), "/metadata/labels", PARENT_LABEL, json!("prod")), "the server sets"),
        ("deployments", in_template("volumes", json!([ephemeral])), "existing volume"),
        ("pods", in_container("image", json!("mail.test:25/a")), "cannot pull"),
        ("deployments", in_template("initContainers", json!([{"name": "i", "image": "127.0.0.1/a"}])), "cannot pull"),
    ] {
        let refusal = refusal(create_as_editor(&mut cluster, target, object));
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }

    create_as_editor(&mut cluster, "services", service("a", json!({}))).unwrap();
    create_as_editor(&mut cluster, "deployments", deployment("a")).unwrap();
}

#[test]
fn every_host_of_a_preview_gets_a_certificate() {
    let mut cluster = preview();
    let class = json!({"metadata": {"name": "copepod"}, "spec": {"controller": "copepod.io/gateway"}});
    cluster.create("ingressclasses", class).unwrap();

    let spec = json!({"ingressClassName": "copepod", "rules": [{"host": "pr-1.p.test"}]});
    let created = create_as_editor(&mut cluster, "ingresses", json!({"metadata": {"name": "a"}, "spec": spec}));
    let first = json!({"hosts": ["pr-1.p.test"]});
    assert_eq!(created.unwrap()["spec"]["tls"], json!([first]));

    let rules = json!([{"host": "pr-1.p.test"}, {"host": "api-pr-1.p.test"}]);
    let changed = cluster.merge("ingresses/a", json!({"spec": {"rules": rules}})).unwrap();
    assert_eq!(changed["spec"]["tls"], json!([first, {"hosts": ["api-pr-1.p.test"]}]));

    let for_all = json!([{"secretName": "own"}]);
    assert_eq!(cluster.merge("ingresses/a", json!({"spec": {"tls": for_all}})).unwrap()["spec"]["tls"], for_all);
}

#[test]
fn a_parent_lists_registries_by_their_hosts() {
    let allow = |list: &str| {
        let patch = json!({"metadata": {"annotations": {"copepod.io/preview-registries": list}}});
        Fixture::new().merge("namespaces/default", patch)
    };
    for list in ["", "a.test", "a.test, B.test:5000,10.0.0.1,[::1]:5000,localhost"] {
        allow(list).unwrap();
    }
    for list in ["*", "*.test", "true", "https://a.test", "a.test/team", "a.test b.test"] {
        assert!(refusal(allow(list)).contains("hosts of registries"), "{list}");
    }
}

#[test]
fn the_pods_of_a_preview_keep_its_label_and_yield_to_others() {
    let mut cluster = preview();
    let created = cluster.create("pods", pod("a")).unwrap();
    assert_eq!(created["spec"]["priority"], POD_PRIORITY);
    assert_eq!(created["spec"]["preemptionPolicy"], "Never");

    let unlabel = json!({"metadata": {"labels": {PARENT_LABEL: null}}});
    assert_eq!(cluster.merge("pods/a", unlabel).unwrap()["metadata"]["labels"][PARENT_LABEL], "staging");

    let mut posing = pod("b");
    posing["metadata"]["labels"][PARENT_LABEL] = json!("staging");
    assert!(refusal(Fixture::new().create("pods", posing)).contains("only the pods of a preview"));
}

#[test]
fn a_pod_of_a_preview_has_a_minute_to_exit() {
    let mut slow = pod("a");
    slow["spec"]["nodeName"] = json!("n1");
    slow["spec"]["terminationGracePeriodSeconds"] = json!(9000);

    for (mut cluster, asked, expected) in
        [(preview(), None, 60), (preview(), Some(600), 60), (preview(), Some(5), 5), (Fixture::new(), None, 9000)]
    {
        cluster.create("pods", slow.clone()).unwrap();
        let options = DeleteOptions { grace_period_seconds: asked, ..DeleteOptions::default() };
        assert_eq!(cluster.delete("pods/a", options).unwrap()["metadata"]["deletionGracePeriodSeconds"], expected);
    }
}

#[test]
fn cron_jobs_are_suspended_and_a_repeated_apply_changes_nothing() {
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "web"}]}});
    let manifest = json!({
        "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "a"},
        "spec": {"schedule": "0 2 * * *", "suspend": false, "jobTemplate": {"spec": {"template": template}}},
    });

    let mut cluster = preview();
    let mut apply = || {
        cluster.pass(10);
        let patch = Patch::Apply(manifest.clone());
        body(&cluster.one(request("cronjobs/a", RequestAction::Patch { patch })).unwrap())
    };
    let first = apply();
    assert_eq!(first["spec"]["suspend"], true);
    assert_eq!(apply(), first);
}

#[test]
fn a_preview_needs_no_backup_and_blocks_no_drain() {
    let mut cluster = preview();
    let class =
        json!({"metadata": {"name": "local"}, "provisioner": copepod_api::persistent_volumes::LOCAL_PROVISIONER});
    cluster.create("storageclasses", class).unwrap();
    let mut created = cluster.create("persistentvolumeclaims", claim("a")).unwrap();
    created["status"]["phase"] = json!("Bound");
    assert!(!copepod_api::backups::needs_backup(&created));

    let budget = json!({"metadata": {"name": "a"}, "spec": {"maxUnavailable": 0, "selector": {}}});
    let spec = &cluster.create("poddisruptionbudgets", budget).unwrap()["spec"];
    assert_eq!((&spec["minAvailable"], &spec["maxUnavailable"]), (&json!(0), &Value::Null));
}

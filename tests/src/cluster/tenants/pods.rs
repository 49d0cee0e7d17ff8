//! Templates of pods and of the workloads that run them.

use serde_json::{Value, json};

use super::{
    generator::Generator,
    tenant::{CONFIG, CONFIG_KEY},
};
use crate::cluster::harness::BUSYBOX;

pub fn metadata(g: &mut Generator) -> Value {
    let mut annotations = g.map("annotations", |_| String::new());
    annotations["note"] = json!(g.text("annotation", 200_000));
    json!({"labels": g.map("labels", |g| g.word("v", 0, 63)), "annotations": annotations})
}

pub fn selector(g: &mut Generator) -> Value {
    let expression = |g: &mut Generator, n| {
        let values = g.list("selector values", |g, n| json!(g.word("v", n, 63)));
        json!({"key": g.word("other", n, 63), "operator": "NotIn", "values": values})
    };
    json!({"matchExpressions": g.list("selector expressions", expression)})
}

pub fn claim_spec() -> Value {
    json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}})
}

fn variable(g: &mut Generator, n: usize, style: usize) -> Value {
    let name = |g: &Generator, n| g.word("V", n, 200);
    match style {
        0 => json!({"name": name(g, n), "value": format!("$({0})$({0})", name(g, n.saturating_sub(1)))}),
        1 => json!({"name": name(g, n), "valueFrom": {"secretKeyRef": {"name": CONFIG, "key": CONFIG_KEY}}}),
        _ => json!({"name": name(g, n), "value": g.text("variable value", 100_000)}),
    }
}

fn container(g: &mut Generator, n: usize) -> Value {
    let style = g.dice.below(3);
    let from = |g: &mut Generator, n| json!({"prefix": g.word("P", n, 200), "configMapRef": {"name": CONFIG}});
    json!({
        "name": g.word("c", n, 63), "image": BUSYBOX, "imagePullPolicy": "Never", "command": ["sh", "-c", "sleep 3600"],
        "args": g.list("args", |g, _| json!(format!("$({})", g.word("V", 0, 200)))),
        "env": g.list("env", |g, n| variable(g, n, style)),
        "envFrom": g.list("envFrom", from),
        "ports": g.list("container ports", |g, n| json!({"name": g.word("p", n, 15), "containerPort": n % 65_535 + 1})),
        "volumeMounts": g.list("mounts", |g, n| json!({"name": g.word("v", 0, 63), "mountPath": format!("/{}", g.word("m", n, 250))})),
    })
}

fn volume(g: &mut Generator, n: usize, style: usize) -> Value {
    let items = |g: &mut Generator, source: usize| {
        g.list("volume items", |g, n| json!({"key": CONFIG_KEY, "path": g.word(&format!("f{source}-"), n, 250)}))
    };
    let name = g.word("v", n, 63);
    match style {
        0 => json!({"name": name, "configMap": {"name": CONFIG, "items": items(g, 0)}}),
        1 => {
            let sources = g.list("projections", |g, n| json!({"secret": {"name": CONFIG, "items": items(g, n)}}));
            json!({"name": name, "projected": {"sources": sources}})
        }
        2 => {
            let field = json!({"fieldPath": "metadata.labels"});
            let items = g.list("volume items", |g, n| json!({"path": g.word("f", n, 250), "fieldRef": field}));
            json!({"name": name, "downwardAPI": {"items": items}})
        }
        3 => json!({"name": name, "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec()}}}),
        _ => json!({"name": name, "emptyDir": {}}),
    }
}

/// Pods that would fill the node fit none: a node's capacity is for quotas to share.
fn template(g: &mut Generator, are_many: bool) -> Value {
    let style = g.dice.below(5);
    let term = |g: &mut Generator, n| json!({"topologyKey": g.word("zone", n, 63), "labelSelector": {}});
    let spread = |g: &mut Generator, n| json!({"maxSkew": 1, "topologyKey": g.word("zone", n, 63), "whenUnsatisfiable": "ScheduleAnyway"});
    let mut spec = json!({
        "terminationGracePeriodSeconds": 0,
        "volumes": g.list("volumes", |g, n| volume(g, n, style)),
        "containers": g.list("containers", container),
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": g.list("anti-affinity", term)}},
        "topologySpreadConstraints": g.list("spread constraints", spread),
        "tolerations": g.list("tolerations", |g, n| json!({"key": g.word("t", n, 63), "operator": "Exists"})),
        "hostAliases": g.list("host aliases", |g, n| json!({"ip": format!("127.1.{}.{}", n / 256 % 256, n % 256), "hostnames": [g.word("h", n, 253)]})),
        "imagePullSecrets": g.list("pull secrets", |g, n| json!({"name": g.word("s", n, 253)})),
    });
    let fits = !g.is_inflated("containers") && !are_many;
    spec["nodeSelector"] = json!({"kubernetes.io/os": if fits { "linux" } else { "none" }});
    let mut labels = g.map("pod labels", |g| g.word("v", 0, 63));
    labels["app"] = json!("web");
    labels["owner"] = json!(owner(g));
    json!({"metadata": {"labels": labels}, "spec": spec})
}

fn owner(g: &Generator) -> String {
    g.name.chars().take(20).collect()
}

pub fn pod(g: &mut Generator) -> Value {
    template(g, false)
}

/// Half of the workloads want a huge number of pods, whatever else is large.
fn replicas(g: &mut Generator) -> i32 {
    let counts = [g.count("replicas"), i32::MAX];
    g.dice.pick(&counts)
}

pub fn replica_set(g: &mut Generator) -> Value {
    let replicas = replicas(g);
    let annotations = json!({"copepod.io/roll-on-change": g.dice.pick(&["true", "false"])});
    let selector = json!({"matchLabels": {"owner": owner(g)}});
    let spec = json!({"replicas": replicas, "selector": selector, "template": template(g, replicas > 2)});
    json!({"metadata": {"annotations": annotations}, "spec": spec})
}

pub fn replication_controller(g: &mut Generator) -> Value {
    let mut object = replica_set(g);
    object["spec"]["selector"] = json!({"owner": owner(g)});
    object
}

pub fn daemon_set(g: &mut Generator) -> Value {
    json!({"spec": {"selector": {"matchLabels": {"owner": owner(g)}}, "template": template(g, false)}})
}

pub fn stateful_set(g: &mut Generator) -> Value {
    let mut object = replica_set(g);
    let claim = |g: &mut Generator, n| {
        let annotations = json!({"note": g.text("claim annotation", 200_000)});
        json!({"metadata": {"name": g.word("data", n, 63), "annotations": annotations}, "spec": claim_spec()})
    };
    object["spec"]["volumeClaimTemplates"] = g.list("claim templates", claim).into();
    object["spec"]["podManagementPolicy"] = json!("Parallel");
    object
}

pub fn job(g: &mut Generator) -> Value {
    let completions = replicas(g).min(1_000_000);
    let mut template = template(g, completions > 2);
    template["spec"]["restartPolicy"] = json!("Never");
    json!({"spec": {
        "completionMode": "Indexed", "completions": completions, "parallelism": completions.min(100_000),
        "successPolicy": {"rules": [{"succeededIndexes": format!("0-{}", completions - 1)}]}, "template": template,
    }})
}

pub fn cron_job(g: &mut Generator) -> Value {
    json!({"spec": {"schedule": "* * * * *", "jobTemplate": job(g)}})
}

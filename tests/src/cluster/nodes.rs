//! Decisions of nodes: static pods, pods that they refuse, and how they restart and stop containers.

pub(crate) mod fails_alone;
pub(crate) mod image_registry;
pub(crate) mod images;
pub(crate) mod machine_checks;
pub(crate) mod monitoring;
pub(crate) mod pressure;
pub(crate) mod protection;
pub(crate) mod pushed_images;
mod well_known;

use std::{fs, thread, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::harness::{BUSYBOX, LabCluster, beside_program, string};

fn pod(name: &str, spec: &Value) -> String {
    let container = json!({"name": "c", "image": BUSYBOX, "args": ["-c", "echo begun; sleep 3600"]});
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod.to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn nodes_run_pods_from_files_and_refuse_what_has_no_place() {
    let manifests = beside_program("manifests");
    let _ = fs::remove_dir_all(&manifests);
    fs::create_dir(&manifests).expect("a directory");
    let own = manifests.join("own.yaml");
    fs::write(&own, pod("own", &json!({}))).expect("written");
    let settings = beside_program("own-pods.yaml");
    fs::write(&settings, format!("agent: {{staticPodPath: {}}}", manifests.display())).expect("written");
    let cluster = LabCluster::up_with(1, 1, &["--config", &settings.display().to_string()]);

    // The mirror pod shows the static pod and does not control it.
    cluster.until_ready("own", 1);
    cluster.until("it has its log", || cluster.kubectl("logs own-n1") == "begun\n");
    let shown = || cluster.pods("own").pop().unwrap_or_default();
    let before = shown();
    cluster.kubectl("delete pod own-n1 --wait=false");
    cluster.until("it is shown again", || {
        let uid = shown()["metadata"]["uid"].clone();
        uid.is_string() && uid != before["metadata"]["uid"]
    });
    cluster.until_ready("own", 1);
    let container = |pod: &Value| string(&pod["status"]["containerStatuses"][0]["containerID"]);
    assert_eq!(container(&shown()), container(&before));
    fs::remove_file(&own).expect("removed");
    cluster.until("it is gone", || cluster.pods("own").is_empty());

    // These pods name their node, and so bypass the scheduler.
    let mut greedy: Value = serde_json::from_str(&pod("greedy", &json!({"nodeName": "n1"}))).expect("a pod");
    greedy["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1000"}});
    cluster.apply(&greedy.to_string());
    let choosy = json!({"nodeName": "n1", "nodeSelector": {"disk": "ssd"}});
    cluster.apply(&pod("choosy", &choosy));
    for (name, reason) in [("greedy", "OutOfcpu"), ("choosy", "NodeAffinity")] {
        cluster.until("it has failed", || cluster.get(&["pod", name])["status"]["phase"] == "Failed");
        assert_eq!(cluster.get(&["pod", name])["status"]["reason"], reason);
        assert!(cluster.kubectl(&format!("get pod {name}")).contains(reason), "people see it at a glance");
    }
    cluster.kubectl("label node n1 disk=ssd");
    cluster.apply(&pod("pleased", &choosy));
    cluster.until_ready("pleased", 1);
}

fn script_pod(name: &str, script: &str) -> Value {
    let containers = json!({"containers": [{"name": "c", "image": BUSYBOX, "args": ["-c", script]}]});
    serde_json::from_str(&pod(name, &containers)).expect("a pod")
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_node_has_its_own_handlers_and_restart_backoff() {
    let settings = beside_program("handlers.yaml");
    fs::write(&settings, "agent: {runtimeHandlerAliases: [nvidia], maxContainerRestartPeriod: 3s}").expect("written");
    let cluster = LabCluster::up_with(1, 1, &["--config", &settings.display().to_string()]);
    cluster.apply(&script_pod("crashing", "exit 1").to_string());
    for name in ["nvidia", "runsc"] {
        let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name}, "handler": name});
        cluster.apply(&class.to_string());
        cluster.apply(&pod(name, &json!({"runtimeClassName": name})));
    }
    cluster.until_ready("nvidia", 1);
    cluster.until("the other is refused", || cluster.kubectl("get events").contains("no runtime for \"runsc\""));
    assert_eq!(cluster.get(&["node", "n1"])["status"]["runtimeHandlers"][1]["name"], "nvidia");
    // No power of two.
    cluster.until("the backoff is at its limit", || {
        cluster.get(&["pod", "crashing"])["status"].to_string().contains("back-off 3s")
    });
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_restart_of_the_agent_does_not_extend_a_grace_period() {
    let cluster = LabCluster::up(1, 1);
    // It would exit with 0 if the signal of the second agent came with a whole grace period.
    let script = "trap 'echo signal; trap \"sleep 10; exit 0\" TERM' TERM; echo begun; while :; do sleep 0.1; done";
    let mut slow = script_pod("slow", script);
    slow["metadata"]["finalizers"] = json!(["example.com/keep"]);
    cluster.apply(&slow.to_string());
    cluster.until_ready("slow", 1);
    cluster.until("it handles the signal", || cluster.kubectl("logs slow").contains("begun"));
    cluster.kubectl("delete pod slow --grace-period=12 --wait=false");
    cluster.until("its grace period has begun", || cluster.kubectl("logs slow").contains("signal"));
    thread::sleep(Duration::from_secs(7));
    let agent = cluster.process("n1");
    kill(Pid::from_raw(agent), Signal::SIGKILL).expect("it runs");
    cluster.until_ended(agent);
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    let ended = || cluster.get(&["pod", "slow"])["status"]["containerStatuses"][0]["state"]["terminated"].clone();
    cluster.until("it has ended", || ended().is_object());
    assert_eq!(ended()["exitCode"], 137);
}

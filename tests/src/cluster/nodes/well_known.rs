//! What programs that were written for other clusters look for on a node.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, process::Command};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, beside_program, string};

fn pod(name: &str, script: &str, volumes: &Value, mounts: &Value) -> String {
    let container =
        json!({"name": "c", "image": BUSYBOX, "args": ["-c", format!("{script}; sleep 3600")], "volumeMounts": mounts});
    let spec = json!({
        "terminationGracePeriodSeconds": 0, "automountServiceAccountToken": false, "containers": [container], "volumes": volumes,
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec})
        .to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_backup_tool_finds_volumes_and_their_files_outlive_the_pod() {
    let cluster = LabCluster::up(1, 1);
    cluster.until("the node has a CSINode", || cluster.items(&["csinodes"]).len() == 1);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}});
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec})
            .to_string(),
    );
    let volumes = json!([{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}, {"name": "b", "emptyDir": {}}]);
    let mounts = json!([{"name": "a", "mountPath": "/a"}, {"name": "b", "mountPath": "/b"}]);
    let writer = pod("writer", "echo row >> /a/f; echo scratch > /b/f", &volumes, &mounts);
    cluster.apply(&writer);
    cluster.apply(&pod("plain", "true", &json!([]), &json!([])));
    cluster.until_ready("writer", 1);
    cluster.until_ready("plain", 1);

    // As Velero's node agent has it.
    let host = json!([{"name": "host", "hostPath": {"path": "/var/lib/kubelet/pods"}}]);
    let mount = json!([{"name": "host", "mountPath": "/host_pods", "mountPropagation": "HostToContainer"}]);
    cluster.apply(&pod("tool", "true", &host, &mount));
    cluster.until_ready("tool", 1);
    let run = |script: &str| {
        String::from_utf8_lossy(&cluster.try_kubectl(&["exec", "tool", "--", "sh", "-c", script]).stdout).into_owned()
    };
    let uid = |name: &str| string(&cluster.get(&["pod", name])["metadata"]["uid"]);
    let volume = string(&cluster.get(&["pvc", "data"])["spec"]["volumeName"]);
    for expected in ["row\nscratch\n", "row\nrow\nscratch\n"] {
        let volumes = format!("/host_pods/{}/volumes", uid("writer"));
        cluster.until(expected, || run(&format!("cat {volumes}/*/{volume}/mount/f {volumes}/*/b/f")) == expected);
        let gone = uid("writer");
        cluster.kubectl("delete pod writer");
        cluster.until("the pod's directory is gone", || {
            let listed = run("ls /host_pods");
            listed.contains(&uid("plain")) && !listed.contains(&gone)
        });
        assert!(!fs::read_to_string("/proc/self/mountinfo").expect("it is readable").contains(&gone));
        cluster.apply(&writer);
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_program_that_cannot_be_executed_says_why() {
    let cluster = LabCluster::up(1, 1);
    let mut build = vec!["image".to_owned(), "build".to_owned(), "broken:1".to_owned()];
    let programs = [("bash", "#!/bin/bash\n", "interpreter /bin/bash"), ("windows", "#!/bin/sh\r\n", "CRLF")];
    for (name, content, _) in programs {
        let file = beside_program(&format!("broken-{name}"));
        fs::write(&file, content).expect("written");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("it is there");
        build.push(format!("--file=/{name}={}", file.display()));
    }
    cluster.ok(&build.iter().map(String::as_str).collect::<Vec<_>>());
    for (name, _, words) in programs {
        cluster.kubectl(&format!("run {name} --image=broken:1 --restart=Never --command -- /{name}"));
        cluster.until("it has failed", || cluster.get(&["pod", name])["status"]["phase"] == "Failed");
        let status =
            string(&cluster.get(&["pod", name])["status"]["containerStatuses"][0]["state"]["terminated"]["message"]);
        let why = String::from_utf8_lossy(&cluster.try_run(&["why", &format!("pod/{name}")]).stdout).into_owned();
        for said in [status, cluster.kubectl(&format!("logs {name}")), why] {
            assert!(said.contains(words), "{said}");
        }
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_node_on_a_servers_machine_has_the_label_while_it_is_there() {
    const LABEL: &str = "node-role.kubernetes.io/control-plane";
    let cluster = LabCluster::up(1, 1);
    let token = cluster.ok(&["token", "create"]);
    let command_line = fs::read_to_string(format!("/proc/{}/cmdline", cluster.process("n1"))).expect("it runs");
    let has_label = || cluster.get(&["node", "n1"])["metadata"]["labels"].get(LABEL).is_some();
    let server = cluster.get(&["endpointslice", "kubernetes"])["endpoints"][0]["addresses"][0].clone();
    cluster.kubectl(&format!("annotate --overwrite node n1 copepod.io/seen-at={}", string(&server)));
    assert_ne!(cluster.get(&["node", "n1"])["metadata"]["annotations"]["copepod.io/seen-at"], server);
    assert!(!has_label());

    let agent = cluster.process("n1");
    kill(Pid::from_raw(agent), Signal::SIGTERM).expect("it runs");
    cluster.until_ended(agent);
    let own_address = cluster.node_address("n1");
    let words =
        command_line.split_terminator('\0').map(|word| PathBuf::from(word.replace(&own_address, &string(&server))));
    let mut moved = Command::new("nsenter");
    moved.arg(format!("--net=/run/netns/copepod-{LAB}-s1")).arg("--").args(words);
    let mut moved = moved.env("COPEPOD_TOKEN", token.trim()).spawn().expect("nsenter runs");
    cluster.until("the node has the label", has_label);
    kill(Pid::from_raw(moved.id() as i32), Signal::SIGTERM).expect("it runs");
    moved.wait().expect("it ends");
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    cluster.until("the label is gone", || !has_label());
}

//! Security settings that a node cannot enforce: the pod does not run.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
};

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, fetch, text};

fn pod(name: &str, script: &str, more: Value) -> String {
    let mut spec = json!({
        "terminationGracePeriodSeconds": 0,
        "containers": [{
            "name": "c", "image": BUSYBOX, "command": ["/bin/sh", "-c", script],
            "env": [{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
        }],
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}).to_string()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_node_refuses_what_it_cannot_keep() {
    let cluster = LabCluster::up(1, 1);
    let sysctls = |name: &str, value: &str| json!({"securityContext": {"sysctls": [{"name": name, "value": value}]}});
    cluster.apply(&pod("own", "sleep 1000", sysctls("net/ipv4/ip_local_port_range", "20000 30000")));
    cluster.apply(&pod("machines", "sleep 1000", sysctls("kernel.no_such_parameter", "1")));
    cluster.apply(&pod("unsafe", "sleep 1000", sysctls("net.core.somaxconn", "512")));
    cluster.apply(&pod("users", "sleep 1000", json!({"hostUsers": false})));

    cluster.until("the pod with parameters of its own runs", || {
        cluster.get(&["pod", "own"])["status"]["phase"] == "Running"
    });
    let range = cluster.ok(&["exec", "own", "--", "cat", "/proc/sys/net/ipv4/ip_local_port_range"]);
    assert_eq!(range.split_whitespace().collect::<Vec<_>>(), ["20000", "30000"]);

    for (name, parameter) in [("machines", "kernel.no_such_parameter"), ("unsafe", "net.core.somaxconn")] {
        cluster.until("the pod is refused", || cluster.get(&["pod", name])["status"]["phase"] == "Failed");
        let status = cluster.get(&["pod", name])["status"].take();
        assert_eq!(status["reason"], "SysctlForbidden");
        let message = status["message"].as_str().unwrap();
        let begin = format!("Pod was rejected: forbidden sysctl: {parameter:?} not allowlisted");
        assert!(message.starts_with(&begin) && message.contains("spec.securityContext.sysctls"), "{message}");
    }

    // Some kernels (before 6.3) do not support user namespaces for this.
    let users = || cluster.get(&["pod", "users"])["status"].take();
    let runs = || users()["phase"] == "Running";
    let says_why = || {
        let state = &users()["containerStatuses"][0]["state"];
        state["waiting"]["message"].as_str().is_some_and(|why| why.contains("`spec.hostUsers: false`"))
    };
    cluster.until("the pod with users of its own runs, or says why it waits", || runs() || says_why());
    if runs() {
        let map = cluster.ok(&["exec", "users", "--", "cat", "/proc/self/uid_map"]);
        let map: Vec<&str> = map.split_whitespace().collect();
        assert!(map[0] == "0" && map[1] != "0", "its root is nobody on the machine: {map:?}");
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_status_says_what_a_container_has_got() {
    let cluster = LabCluster::up(1, 1);
    let more = json!({
        "hostNetwork": true, "automountServiceAccountToken": false, "volumes": [{"name": "v", "emptyDir": {}}],
        "securityContext": {"runAsUser": 1000, "runAsGroup": 2000, "supplementalGroups": [3000]},
    });
    let mut own: Value = serde_json::from_str(&pod("own", "sleep 1000", more)).expect("a pod");
    let mount = |mode: &str| json!([{"name": "v", "mountPath": "/v", "readOnly": true, "recursiveReadOnly": mode}]);
    own["spec"]["containers"][0]["volumeMounts"] = mount("IfPossible");
    cluster.apply(&own.to_string());
    cluster.until("it runs", || cluster.get(&["pod", "own"])["status"]["phase"] == "Running");
    assert_eq!(cluster.ok(&["exec", "own", "--", "hostname"]).trim(), "n1", "it has the name of its machine");
    let groups = cluster.ok(&["exec", "own", "--", "/bin/busybox", "grep", "^Groups:", "/proc/1/status"]);
    assert_eq!(groups.split_whitespace().collect::<Vec<_>>(), ["Groups:", "2000", "3000"]);

    // The status that shows the new generation is made by an agent that has not started the container.
    cluster.ok(&["lab", "stop", "n1"]);
    cluster.kubectl(r#"patch pod own -p {"spec":{"activeDeadlineSeconds":5000}}"#);
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    cluster.until("the agent reports", || cluster.get(&["pod", "own"])["status"]["observedGeneration"] == 2);
    let status = cluster.get(&["pod", "own"])["status"]["containerStatuses"][0].take();
    assert_eq!(status["user"]["linux"], json!({"uid": 1000, "gid": 2000, "supplementalGroups": [2000, 3000]}));
    assert_eq!(status["volumeMounts"], mount("Enabled"));
    let node = cluster.get(&["node", "n1"])["status"].take();
    assert_eq!(node["features"]["supplementalGroupsPolicy"], true);
    assert_eq!(node["runtimeHandlers"][0]["features"]["recursiveReadOnlyMounts"], true);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn proxies_reach_a_pods_address_and_forwarded_ports_its_loopback() {
    let cluster = LabCluster::up(1, 1);
    let script = "echo open > /tmp/open; echo own > /tmp/own
        /bin/busybox httpd -p $POD_IP:8081 -h /tmp && /bin/busybox httpd -p 127.0.0.1:8082 -h /tmp && sleep 1000";
    let ready = json!({"exec": {"command": ["/bin/sh", "-c", "wget -q -O - http://127.0.0.1:8082/own"]}});
    let mut made: Value = serde_json::from_str(&pod("web", script, json!({}))).unwrap();
    made["spec"]["containers"][0]["readinessProbe"] = ready;
    made["metadata"]["labels"] = json!({"app": "web"});
    cluster.apply(&made.to_string());
    let ports =
        json!([{"name": "open", "port": 80, "targetPort": 8081}, {"name": "own", "port": 81, "targetPort": 8082}]);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
                         "spec": {"selector": {"app": "web"}, "ports": ports}});
    cluster.apply(&service.to_string());
    cluster.until_ready("web", 1);

    let through = |what: &str, file: &str| {
        text(&cluster.try_kubectl(&["get", "--raw", &format!("/api/v1/namespaces/default/{what}/proxy/{file}")]))
    };
    cluster.until("the service has an endpoint", || through("services/web:open", "open").trim() == "open");
    assert_eq!(through("pods/web:8081", "open").trim(), "open");
    for what in ["pods/web:8082", "services/web:own"] {
        let said = through(what, "own");
        assert!(said.contains("refused") && !said.starts_with("own"), "{what}: {said}");
    }

    let mut command = cluster.command(&["port-forward", "pod/web", ":8082"]);
    let mut forward = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("the binary runs");
    let mut line = String::new();
    BufReader::new(forward.stdout.take().unwrap()).read_line(&mut line).unwrap();
    // Forwarding from ADDRESS -> 8082
    let got = fetch(line.split(' ').nth(2).unwrap_or_default(), "/own");
    forward.kill().unwrap();
    forward.wait().unwrap();
    assert_eq!(got.as_deref(), Ok("own"));
}

//! Features of the pod spec, checked from inside the containers.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    process::Stdio,
};

use serde_json::{Value, json};

use crate::cluster::harness::{LAB, LabCluster, string, text};

fn logs(cluster: &LabCluster, words: &[&str]) -> String {
    let mut arguments = vec!["logs"];
    arguments.extend(words);
    String::from_utf8_lossy(&cluster.try_run(&arguments).stdout).into_owned()
}

fn pod(name: &str, spec: Value) -> String {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec,
    });
    pod["spec"]["terminationGracePeriodSeconds"] = json!(1);
    pod.to_string()
}

fn shell(name: &str, script: &str) -> Value {
    json!({"name": name, "image": "copepod.local/busybox:1", "command": ["sh", "-c", script]})
}

#[test]
#[ignore = "needs root, cluster"]
fn configuration_reaches_containers() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {colour: blue, file.txt: content}}",
    );
    cluster.apply("{apiVersion: v1, kind: Secret, metadata: {name: hidden}, stringData: {password: secret}}");
    let mut container = shell(
        "main",
        "echo $COLOUR $PASSWORD $POD_IP $(cat /config/file.txt) $(cat /hidden/password) $(cat /info/labels) \
         $(cat /shared/from-init) $(hostname) $(id -u) > /shared/out; cat /shared/out; sleep 3600",
    );
    container["env"] = json!([
        {"name": "COLOUR", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "colour"}}},
        {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "hidden", "key": "password"}}},
        {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
    ]);
    container["volumeMounts"] = json!([
        {"name": "config", "mountPath": "/config"}, {"name": "hidden", "mountPath": "/hidden"},
        {"name": "info", "mountPath": "/info"}, {"name": "shared", "mountPath": "/shared"},
    ]);
    container["securityContext"] = json!({"runAsUser": 1000});
    let mut init = shell("init", "echo prepared > /shared/from-init; chmod 777 /shared");
    init["volumeMounts"] = json!([{"name": "shared", "mountPath": "/shared"}]);
    cluster.apply(&pod("all", json!({
        "initContainers": [init], "containers": [container],
        "volumes": [
            {"name": "config", "configMap": {"name": "settings"}}, {"name": "hidden", "secret": {"secretName": "hidden"}},
            {"name": "info", "downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
            {"name": "shared", "emptyDir": {}},
        ],
    })));
    cluster.until_ready("all", 1);
    let address = cluster.pods("all")[0]["status"]["podIP"].as_str().unwrap_or_default().to_owned();
    cluster.until("it has written", || logs(&cluster, &["all"]).contains("prepared"));
    let printed = logs(&cluster, &["all"]);
    assert_eq!(printed.trim(), format!("blue secret {address} content secret app=\"all\" prepared all 1000"));
}

#[test]
#[ignore = "needs root, cluster"]
fn a_container_that_crashes_is_started_again_with_growing_pauses() {
    let cluster = LabCluster::up(1, 1);
    let mut container = shell("main", "echo last words; exit 7");
    container["terminationMessagePolicy"] = json!("FallbackToLogsOnError");
    cluster.apply(&pod("crash", json!({"containers": [container]})));
    // A pause lasts only seconds, and the next run may begin between any two requests.
    let mut status = Value::Null;
    cluster.until("it has been started three times", || {
        status = cluster.get(&["pod", "crash"])["status"]["containerStatuses"][0].clone();
        status["restartCount"].as_u64() >= Some(2) && status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    });
    let ended = &status["lastState"]["terminated"];
    assert_eq!(ended["exitCode"], 7);
    assert!(ended["message"].as_str().unwrap_or_default().contains("last words"), "{ended}");
    cluster.until("the previous log is shown", || logs(&cluster, &["crash", "--previous"]).contains("last words"));
    cluster.until("the table shows a pause", || cluster.ok(&["get", "pods"]).contains("CrashLoopBackOff"));
}

#[test]
#[ignore = "needs root, cluster"]
fn all_containers_run_anew_where_one_asks_for_it() {
    let cluster = LabCluster::up(1, 1);
    let mut init =
        shell("init", "echo \"RUN='$(cat /shared/runs | wc -l)'\" > /shared/variables; echo x >> /shared/runs");
    init["volumeMounts"] = json!([{"name": "shared", "mountPath": "/shared"}]);
    let mut container = shell("main", "echo run $RUN; [ $RUN = 0 ] && exit 42; sleep 3600");
    let from_file = json!({"volumeName": "shared", "path": "variables", "key": "RUN"});
    container["env"] = json!([{"name": "RUN", "valueFrom": {"fileKeyRef": from_file}}]);
    container["restartPolicy"] = json!("Never");
    container["restartPolicyRules"] =
        json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    cluster.apply(&pod(
        "again",
        json!({
            "restartPolicy": "Never", "initContainers": [init], "containers": [container],
            "volumes": [{"name": "shared", "emptyDir": {}}],
        }),
    ));
    cluster.until("it runs as it does the second time", || logs(&cluster, &["again"]) == "run 1\n");
    cluster.until("each container counts one restart", || {
        let status = &cluster.get(&["pod", "again"])["status"];
        ["initContainerStatuses", "containerStatuses"].iter().all(|list| status[list][0]["restartCount"] == 1)
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn any_answer_ends_a_hook_and_a_missing_variable_makes_no_directory() {
    let cluster = LabCluster::up(1, 1);
    let mut server = shell("server", "exec /bin/busybox httpd -f -p 8080 -h /tmp");
    server["restartPolicy"] = json!("Always");
    server["startupProbe"] = json!({"tcpSocket": {"port": 8080}, "failureThreshold": 30});
    let mut hooked = shell("main", "sleep 3600");
    hooked["lifecycle"] = json!({"postStart": {"httpGet": {"port": 8080, "path": "/not-there"}}});
    cluster.apply(&pod("hooked", json!({"initContainers": [server], "containers": [hooked]})));
    let mut unnamed = shell("main", "sleep 3600");
    unnamed["volumeMounts"] = json!([{"name": "v", "mountPath": "/v", "subPathExpr": "$(NOT_THERE)"}]);
    cluster.apply(&pod("unnamed", json!({"containers": [unnamed], "volumes": [{"name": "v", "emptyDir": {}}]})));

    let status = |name: &str| cluster.get(&["pod", name])["status"]["containerStatuses"][0].take();
    cluster.until_ready("hooked", 1);
    assert_eq!(status("hooked")["restartCount"], 0);
    let waiting = || status("unnamed")["state"]["waiting"].take();
    cluster.until("it says why it waits", || waiting()["reason"] == "CreateContainerConfigError");
    assert_eq!(waiting()["message"], "missing value for NOT_THERE");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_pod_that_is_done_is_done() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&pod("once", json!({"restartPolicy": "Never", "containers": [shell("main", "echo done")]})));
    cluster.until("it has succeeded", || cluster.get(&["pod", "once"])["status"]["phase"] == "Succeeded");
    assert_eq!(cluster.ok(&["logs", "once"]), "done\n");
    assert!(cluster.ok(&["get", "pods"]).contains("Completed"));

    // The log remains readable after the pod is gone, with a note that says so.
    cluster.ok(&["delete", "pod", "once"]);
    cluster.until("it is gone", || cluster.pods("once").is_empty());
    // The pod's node is known from its events, which may arrive after the pod is gone.
    cluster.until("its node is known", || cluster.try_run(&["logs", "once"]).status.success());
    let output = cluster.try_run(&["logs", "once"]);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "done\n");
    assert!(
        text(&output).contains("pod once no longer exists; showing the logs retained on node n1"),
        "{}",
        text(&output)
    );
    let failure = cluster.fails(&["logs", "never"]);
    assert!(failure.contains("pod \"never\" not found"), "{failure}");
}

#[test]
#[ignore = "needs root, cluster"]
fn probes_decide_who_gets_requests_and_who_is_restarted() {
    let cluster = LabCluster::up(1, 1);
    let mut ready = shell("main", "sleep 2; touch /tmp/ready; sleep 3600");
    ready["readinessProbe"] = json!({"exec": {"command": ["test", "-e", "/tmp/ready"]}, "periodSeconds": 1});
    cluster.apply(&pod("slow", json!({"containers": [ready]})));
    let mut alive = shell("main", "touch /tmp/alive; sleep 3; rm /tmp/alive; sleep 3600");
    alive["livenessProbe"] =
        json!({"exec": {"command": ["test", "-e", "/tmp/alive"]}, "periodSeconds": 1, "failureThreshold": 2});
    cluster.apply(&pod("dying", json!({"containers": [alive]})));
    cluster.until("the slow one runs without being ready", || {
        let pods = cluster.pods("slow");
        pods.len() == 1 && pods[0]["status"]["phase"] == "Running"
    });
    cluster.until_ready("slow", 1);
    cluster.until("the dying one is restarted", || {
        cluster
            .pods("dying")
            .first()
            .is_some_and(|pod| pod["status"]["containerStatuses"][0]["restartCount"].as_u64() >= Some(1))
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn limits_are_kept() {
    let cluster = LabCluster::up(1, 1);
    let mut container = shell("main", "x=a; while true; do x=$x$x; done");
    container["resources"] = json!({"limits": {"memory": "32Mi", "cpu": "500m"}});
    cluster.apply(&pod("greedy", json!({"restartPolicy": "Never", "containers": [container]})));
    cluster.until("it has failed", || cluster.get(&["pod", "greedy"])["status"]["phase"] == "Failed");
    let ended = &cluster.get(&["pod", "greedy"])["status"]["containerStatuses"][0]["state"]["terminated"];
    assert_eq!((&ended["reason"], &ended["exitCode"]), (&json!("OOMKilled"), &json!(137)));
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_cpu_limit_of_a_pod_follows_a_resize_also_when_containers_restart() {
    let cluster = LabCluster::up(1, 1);
    let cpu = |amount: &str| json!({"requests": {"cpu": "10m"}, "limits": {"cpu": amount}});
    let mut restarting = shell("restarting", "sleep 3600");
    restarting["resizePolicy"] = json!([{"resourceName": "cpu", "restartPolicy": "RestartContainer"}]);
    let containers = [restarting, shell("staying", "sleep 3600")];
    cluster.apply(&pod("resized", json!({"resources": cpu("500m"), "containers": containers})));
    cluster.until_ready("resized", 1);
    let uid = string(&cluster.get(&["pod", "resized"])["metadata"]["uid"]);
    let read =
        |root, file| fs::read_to_string(format!("/sys/fs/cgroup/{root}copepod/{LAB}-n1/burstable/pod{uid}/{file}"));
    let quota = || read("", "cpu.max").or_else(|_| read("cpu/", "cpu.cfs_quota_us")).expect("the pod's cgroup");
    for (n_restarts, amount, expected) in [(1, "800m", "80000"), (2, "300m", "30000")] {
        let patch = json!({"spec": {"resources": cpu(amount)}});
        cluster.kubectl(&format!("patch pod resized --subresource resize -p {patch}"));
        cluster.until("one container has restarted, and the pod has its new limit", || {
            let statuses = &cluster.get(&["pod", "resized"])["status"]["containerStatuses"];
            (statuses[0]["restartCount"] == n_restarts && statuses[1]["restartCount"] == 0)
                && quota().split_whitespace().next() == Some(expected)
        });
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn logs_are_followed_and_cut_as_asked() {
    let cluster = LabCluster::up(1, 1);
    let script = "for i in 1 2 3 4 5; do echo line $i; done; until test -e /tmp/go; do sleep 0.1; done; echo line 6";
    cluster.apply(&pod("talker", json!({"restartPolicy": "Never", "containers": [shell("main", script)]})));
    cluster.until("it talks", || logs(&cluster, &["talker"]).contains("line 5"));
    assert_eq!(logs(&cluster, &["talker", "--tail", "2"]).lines().next(), Some("line 4"));
    let mut follower = cluster.command(&["logs", "talker", "--follow"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut followed = BufReader::new(follower.stdout.take().unwrap());
    let mut all = String::new();
    followed.read_line(&mut all).unwrap();
    // The command may end with the container, before it has reported its success.
    cluster.until("it is told to go on", || {
        cluster.try_run(&["exec", "talker", "--", "touch", "/tmp/go"]).status.success()
            || logs(&cluster, &["talker"]).contains("line 6")
    });
    followed.read_to_string(&mut all).unwrap();
    assert!(follower.wait().unwrap().success());
    assert_eq!(all, "line 1\nline 2\nline 3\nline 4\nline 5\nline 6\n");
}

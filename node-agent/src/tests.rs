//! Tests of a whole agent, with a control plane and backends in memory.

mod devices;
mod disks;
mod joining;
mod left_out;
mod orderings;
mod own_pods;
mod pressure;
mod reboots;
mod world;

use copepod_assignments::Journal;
use copepod_interfaces::AgentConnectionState;
use copepod_pods::status::public_container_id;
use serde_json::json;
use world::AgentTestWorld;

#[tokio::test]
async fn a_pod_is_assigned_runs_is_released_and_leaves() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    assert_eq!(cluster.hello["metadata"]["labels"]["kubernetes.io/hostname"], "n1");
    assert_eq!(cluster.hello["status"]["addresses"][0]["address"], "127.0.0.1");
    assert_eq!(cluster.revision, 0);

    cluster.tell(7, true, &[world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}))]).await;
    let status = cluster.until("u1", |status| status["phase"] == "Running").await;
    assert_eq!(status["podIP"], "10.0.0.5");
    assert_eq!(status["containerStatuses"][0]["containerID"], format!("copepod://{}", public_container_id("u1-a-0")));
    assert_eq!(status["containerStatuses"][0]["imageID"], "sha256:x:1");
    cluster.acknowledged(7).await;

    let mut leaving = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    leaving["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    leaving["metadata"]["deletionGracePeriodSeconds"] = json!(30);
    leaving["metadata"]["resourceVersion"] = json!("8");
    cluster.tell(8, false, &[leaving]).await;
    cluster.acknowledged(8).await;
    assert_eq!(world.runtime.running(), ["u1-a-0"], "it waits to be out of everybody's data path");
    cluster.release("u1").await;
    cluster.until_gone("u1").await;
    assert!(world.runtime.running().is_empty() && world.runtime.is_empty());
    assert!(!world.path("pods/u1").exists() && !world.path("logs/d_web_u1").exists());
    assert_eq!(world.runtime.log().last().unwrap(), "remove sandbox u1-0");
}

#[tokio::test]
async fn a_pod_that_is_gone_keeps_its_last_status_when_its_object_changes() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let spec = json!({"containers": [{"name": "a", "image": "x:1"}]});
    let mut pod = world.pod("web", "u1", spec.clone());
    cluster.tell(7, true, std::slice::from_ref(&pod)).await;
    cluster.until("u1", world::is_ready).await;
    pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    pod["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    pod["metadata"]["resourceVersion"] = json!("8");
    cluster.tell(8, false, std::slice::from_ref(&pod)).await;
    cluster.until_gone("u1").await;
    let last = cluster.until("u1", |_| true).await;
    assert!(last["containerStatuses"][0]["state"]["terminated"].is_object(), "{last}");

    pod["metadata"]["resourceVersion"] = json!("9");
    cluster.tell(9, false, &[pod, world.pod("later", "u2", spec)]).await;
    cluster.until("u2", world::is_ready).await;
    assert_eq!(cluster.until("u1", |_| true).await, last);
}

#[tokio::test]
async fn where_there_are_many_nodes_what_can_wait_goes_with_what_cannot() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    cluster.grow().await;
    cluster.tell(7, true, &[world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}))]).await;
    cluster.until("u1", world::is_ready).await;
    assert_eq!(cluster.events, ["Pulled", "Created", "Started"], "they came before the status");
}

#[tokio::test]
async fn a_container_joins_and_another_is_resized() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let mut spec = json!({"containers": [{"name": "a", "image": "x:1", "resources": {"requests": {"cpu": "100m"}}}]});
    cluster.tell(7, true, &[world.pod("web", "u1", spec.clone())]).await;
    cluster.until("u1", world::is_ready).await;
    spec["containers"][0]["resources"]["requests"]["cpu"] = json!("500m");
    spec["ephemeralContainers"] = json!([{"name": "shell", "image": "y:1", "targetContainerName": "a"}]);
    let mut changed = world.pod("web", "u1", spec);
    changed["metadata"]["resourceVersion"] = json!("8");
    cluster.tell(8, false, &[changed]).await;
    let status = cluster
        .until("u1", |status| {
            status["ephemeralContainerStatuses"][0]["state"]["running"].is_object()
                && status["containerStatuses"][0]["resources"]["requests"]["cpu"] == "500m"
        })
        .await;
    assert_eq!(status["containerStatuses"][0]["allocatedResources"]["cpu"], "500m");
    assert_eq!(status["containerStatuses"][0]["restartCount"], 0);
    let log = world.runtime.log();
    assert!(log.contains(&"resize u1-a-0 512".to_owned()) && log.contains(&"start u1-shell-0".to_owned()), "{log:?}");
    world.stop_agent().await;
    world.start_agent().await;
    let mut cluster = world.session().await;
    cluster.tell(9, false, &[]).await;
    cluster.until("u1", world::is_ready).await;
    assert_eq!(world.runtime.log().len(), log.len(), "nothing is repeated after a restart");
}

#[tokio::test]
async fn a_node_that_is_deleted_knows_it_until_it_is_one_again() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    cluster.tell(1, true, &[]).await;
    cluster.tell_place(2, "n1", "127.0.0.1").await;
    world
        .until_connection_state(|connection_state| matches!(connection_state, AgentConnectionState::Connected { .. }))
        .await;
    cluster.tell_place(3, "n2", "").await;
    cluster.tell_place(4, "n1", "").await;
    world.until_connection_state(|connection_state| *connection_state == AgentConnectionState::Deleted).await;
    world.cut();
    world
        .until_connection_state(|connection_state| matches!(connection_state, AgentConnectionState::Disconnected(_)))
        .await;
    world.heal();
    let mut cluster = world.session().await;
    cluster.tell_place(5, "n1", "127.0.0.1").await;
    world
        .until_connection_state(|connection_state| matches!(connection_state, AgentConnectionState::Connected { .. }))
        .await;
}

#[tokio::test]
async fn a_pod_for_which_there_is_no_room_fails_unless_another_leaves_in_time() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let cpus = &cluster.hello["status"]["allocatable"]["cpu"];
    let containers = json!([{"name": "a", "image": "x:1", "resources": {"requests": {"cpu": cpus}}}]);
    let spec = json!({"restartPolicy": "Never", "containers": containers});
    let pods = ["u1", "u2", "u3"].map(|uid| world.pod(uid, uid, spec.clone()));
    cluster.tell(7, true, &pods[..1]).await;
    cluster.until("u1", world::is_ready).await;
    cluster.tell(8, false, &pods[1..2]).await;
    let status = cluster.until("u2", |status| status["phase"] == "Failed").await;
    assert_eq!(status["reason"], "OutOfcpu");
    assert!(status["message"].as_str().unwrap().starts_with("Pod was rejected: Node didn't have enough resource: cpu"));
    assert_eq!(status["containerStatuses"], json!(null));
    cluster.tell(9, false, &pods[2..]).await;
    world.runtime.crash("u1-a-0", 0);
    cluster.until("u3", world::is_ready).await;
}

#[tokio::test]
async fn a_sandbox_that_ends_by_itself_is_replaced() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let containers = json!({"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "x:1"}]});
    cluster.tell(7, true, &[world.pod("web", "u1", containers)]).await;
    cluster.until("u1", world::is_ready).await;
    world.runtime.kill_sandbox("u1-0");
    let restarted = |status: &serde_json::Value| {
        let again = |place: usize| status["containerStatuses"][place]["restartCount"] == 1;
        again(0) && again(1) && world::is_ready(status)
    };
    let status = cluster.until("u1", restarted).await;
    assert_eq!(status["containerStatuses"][0]["lastState"]["terminated"]["exitCode"], 137);
    let sandboxes: Vec<String> = world.runtime.log().into_iter().filter(|line| line.contains("sandbox")).collect();
    assert_eq!(sandboxes, ["create sandbox u1-0", "remove sandbox u1-0", "create sandbox u1-0"]);
}

#[tokio::test]
async fn a_sandbox_without_its_files_is_not_left_to_the_next_agent_as_whole() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    // A file in the directory's place stops the work where a death could.
    std::fs::create_dir_all(world.path("pods/u1")).unwrap();
    std::fs::write(world.path("pods/u1/etc"), "").unwrap();
    cluster.tell(7, true, &[world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}))]).await;
    cluster.until("u1", |status| status.to_string().contains("the pod's files")).await;
    world.stop_agent().await;
    assert_eq!(Journal::open(&world.path("journal")).unwrap().keys("sandbox/"), [""; 0]);

    std::fs::remove_file(world.path("pods/u1/etc")).unwrap();
    world.start_agent().await;
    world.runtime.until_running("u1-a-0").await;
}

#[tokio::test]
async fn what_a_pod_wrote_outlives_it() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let pod = world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}));
    cluster.tell(7, true, std::slice::from_ref(&pod)).await;
    cluster.until("u1", world::is_ready).await;
    world.write_log("logs/d_web_u1/a/0.log", "last will");
    for name in ["namespace", "pod"] {
        // A request for this uid with the name of another pod.
        let other = |asked: &mut copepod_proto::nodes::LogRequest| match name {
            "pod" => asked.pod = "ghost".to_owned(),
            _ => asked.namespace = "theirs".to_owned(),
        };
        let refused = cluster.logs("u1", other).await;
        assert!(refused.contains("no retained logs"), "{name}: {refused}");
    }
    let mut leaving = pod;
    leaving["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    leaving["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    leaving["metadata"]["resourceVersion"] = json!("8");
    cluster.tell(8, false, &[leaving]).await;
    cluster.release("u1").await;
    cluster.until_gone("u1").await;
    assert_eq!(cluster.logs("u1", |_| ()).await, "last will\n");
    assert_eq!(cluster.logs("u1", |asked| asked.container.clear()).await, "last will\n");
    let refused = cluster.logs("u2", |_| ()).await;
    assert!(refused.contains("no retained logs"), "{refused}");
}

#[tokio::test]
async fn a_node_answers_for_itself_through_its_session() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    cluster.tell(7, true, &[world.pod("web", "u1", json!({"containers": [{"name": "a", "image": "x:1"}]}))]).await;
    cluster.until("u1", world::is_ready).await;
    let labels = r#"{container="a",namespace="d",pod="web"}"#;
    let page = cluster.api("/metrics/resource").await;
    assert!(page.contains(&format!("\ncontainer_memory_working_set_bytes{labels} 16777216 ")), "{page}");
    let pods = cluster.api("/pods").await;
    assert!(pods.contains(r#""phase":"Running""#) && pods.contains(r#""uid":"u1""#), "{pods}");
    world.write_log("logs/d_web_u1/a/0.log", "words");
    assert!(cluster.api("/containerLogs/d/web/a").await.contains("words\n"));
    for (path, code) in
        [("/nothing", 404), ("/containerLogs/d/web/b", 400), ("/run/d/web/a?cmd=x", 405), ("/a/../b", 400)]
    {
        let answer = cluster.api(path).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")), "{path}: {answer}");
    }
}

#[tokio::test]
async fn a_restart_without_control_plane_touches_nothing() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let probe = json!({"tcpSocket": {"host": "127.0.0.1", "port": world.open_port()}});
    let spec = json!({"containers": [{"name": "a", "image": "x:1", "readinessProbe": probe}]});
    cluster.tell(7, true, &[world.pod("web", "u1", spec)]).await;
    cluster.until("u1", world::is_ready).await;
    let before = world.runtime.log();

    world.stop_agent().await;
    assert_eq!(world.runtime.running(), ["u1-a-0"]);
    world.cut();
    world.start_agent().await;
    world.runtime.crash("u1-a-0", 1);
    world.runtime.until_running("u1-a-1").await;
    let after = world.runtime.log();
    assert_eq!(after[before.len()..], ["start u1-a-1"], "no sandbox was made, nothing was stopped");

    world.heal();
    let mut cluster = world.session().await;
    assert_eq!(cluster.revision, 7, "it asks only for what it has missed");
    cluster.tell(8, false, &[]).await;
    let status = cluster.until("u1", |status| status["containerStatuses"][0]["restartCount"] == 1).await;
    assert_eq!(status["containerStatuses"][0]["lastState"]["terminated"]["exitCode"], 1);
}

#[tokio::test]
async fn after_a_start_of_the_machine_nothing_runs_twice_that_is_to_run_once() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let spec = |policy: &str| {
        let init = json!([{"name": "i", "image": "x:1"}]);
        json!({"restartPolicy": policy, "initContainers": init, "containers": [{"name": "a", "image": "x:1"}]})
    };
    let pods = ["Never", "Always", "OnFailure", "Never"].into_iter().zip(["u1", "u2", "u3", "u4"]);
    let pods: Vec<_> = pods.map(|(policy, uid)| world.pod(&format!("pod-{uid}"), uid, spec(policy))).collect();
    cluster.tell(7, true, &pods).await;
    for uid in ["u1", "u2", "u3", "u4"] {
        world.runtime.until_running(&format!("{uid}-i-0")).await;
        world.runtime.crash(&format!("{uid}-i-0"), 0);
        cluster.until(uid, world::is_ready).await;
    }
    world.runtime.crash("u2-a-0", 1);
    cluster.until("u2", |status| status["containerStatuses"][0]["restartCount"] == 1 && world::is_ready(status)).await;
    for uid in ["u3", "u4"] {
        world.runtime.crash(&format!("{uid}-a-0"), 0);
        cluster.until(uid, |status| status["phase"] == "Succeeded").await;
    }

    world.stop_agent().await;
    world.runtime.reboot();
    let before = world.runtime.log().len();
    world.start_agent().await;
    let mut cluster = world.session().await;
    cluster.tell(8, false, &[]).await;
    world.runtime.until_running("u2-i-1").await;
    world.runtime.crash("u2-i-1", 0);
    let status = cluster.until("u2", world::is_ready).await;
    assert_eq!(status["containerStatuses"][0]["restartCount"], 2);
    let last = &status["containerStatuses"][0]["lastState"]["terminated"];
    assert_eq!((&last["reason"], &last["exitCode"]), (&json!("ContainerStatusUnknown"), &json!(137)));
    let status = cluster.until("u1", |status| status["phase"] == "Failed").await;
    assert_eq!(status["containerStatuses"][0]["state"]["terminated"]["reason"], "ContainerStatusUnknown");
    for uid in ["u3", "u4"] {
        cluster.until(uid, |status| status["phase"] == "Succeeded").await;
    }
    let log = world.runtime.log();
    let started: Vec<&String> = log[before..].iter().filter(|line| line.starts_with("start")).collect();
    assert_eq!(started, ["start u2-i-1", "start u2-a-2"]);
}

#[tokio::test]
async fn after_a_partition_pods_that_went_elsewhere_are_stopped() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let spec = json!({"containers": [{"name": "a", "image": "x:1"}]});
    cluster.tell(7, true, &[world.pod("web", "u1", spec.clone()), world.pod("db", "u2", spec.clone())]).await;
    cluster.until("u2", world::is_ready).await;
    cluster.until("u1", world::is_ready).await;
    world.cut();
    drop(cluster);
    world.heal();
    let mut cluster = world.session().await;
    // The name belongs to another pod by now, and the old one must not be mistaken for it.
    cluster.tell(9, true, &[world.pod("web", "u3", spec), world.pod("db", "u2", json!({"containers": []}))]).await;
    cluster.until("u3", world::is_ready).await;
    world.runtime.until(|running| running == ["u2-a-0", "u3-a-0"]).await;
    world.until_absent("pods/u1").await;
}

#[tokio::test]
async fn pods_end_with_their_machine_and_run_again_with_it() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let spec = |priority: i64| json!({"priority": priority, "containers": [{"name": "a", "image": "x:1"}]});
    cluster.tell(7, true, &[world.pod("dns", "u1", spec(2_000_000_000)), world.pod("web", "u2", spec(0))]).await;
    for uid in ["u1", "u2"] {
        cluster.until(uid, world::is_ready).await;
    }
    world.runtime.end_machine();
    let before = world.runtime.log().len();
    let (_, status) = tokio::join!(world.stop_agent(), cluster.until("u2", |status| !world::is_ready(status)));
    assert_eq!(status["phase"], "Running");
    assert_eq!(world.runtime.log()[before..], ["stop u2-a-0", "stop u1-a-0"]);

    world.runtime.reboot();
    world.start_agent().await;
    let mut cluster = world.session().await;
    cluster.tell(8, false, &[]).await;
    for uid in ["u1", "u2"] {
        cluster
            .until(uid, |status| status["containerStatuses"][0]["restartCount"] == 1 && world::is_ready(status))
            .await;
    }
}

#[tokio::test]
async fn pods_end_in_order_with_a_machine_whose_agent_has_just_begun() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let spec = |priority: i64| json!({"priority": priority, "containers": [{"name": "a", "image": "x:1"}]});
    cluster.tell(7, true, &[world.pod("dns", "u1", spec(2_000_000_000)), world.pod("web", "u2", spec(0))]).await;
    for uid in ["u1", "u2"] {
        cluster.until(uid, world::is_ready).await;
    }
    world.stop_agent().await;
    let before = world.runtime.log().len();
    world.runtime.end_machine();
    world.start_agent().await;
    world.stop_agent().await;
    assert_eq!(world.runtime.log()[before..], ["stop u2-a-0", "stop u1-a-0"]);
}

#[tokio::test]
async fn a_pod_nobody_asked_for_is_stopped_once_the_control_plane_has_spoken() {
    let mut world = AgentTestWorld::empty().await;
    world.runtime.plant("u9", "old", "a");
    world.start_agent().await;
    let mut cluster = world.session().await;
    assert_eq!(world.runtime.running(), ["u9-a-0"]);
    cluster.tell(7, true, &[]).await;
    world.runtime.until(|running| running.is_empty()).await;
}

#[tokio::test]
async fn what_a_pod_waits_for_is_said_and_noticed_when_it_comes() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let spec = json!({"containers": [
        {"name": "a", "image": "x:1", "env": [{"name": "K", "valueFrom": {"configMapKeyRef": {"name": "c", "key": "k"}}}]},
        {"name": "b", "image": "missing:1"},
    ]});
    cluster.tell(7, true, &[world.pod("web", "u1", spec)]).await;
    let status = cluster
        .until("u1", |status| {
            status["containerStatuses"][0]["state"]["waiting"]["reason"] == "CreateContainerConfigError"
                && status["containerStatuses"][1]["state"]["waiting"]["reason"] == "ErrImagePull"
        })
        .await;
    assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["message"], "configmap \"c\" not found");
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c", "namespace": "d"}, "data": {"k": "v"}});
    cluster.tell(8, false, &[map]).await;
    cluster.until("u1", |status| !status["containerStatuses"][0]["state"]["running"].is_null()).await;
    assert!(world.runtime.env("u1-a-0").contains(&("K".into(), "v".into())));
}

#[tokio::test]
async fn last_words_logs_and_previous_logs_can_be_read() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let asks = "FallbackToLogsOnError";
    let containers = json!([
        {"name": "a", "image": "x:1", "terminationMessagePolicy": asks}, {"name": "b", "image": "x:1"},
    ]);
    cluster.tell(7, true, &[world.pod("web", "u1", json!({"containers": containers}))]).await;
    cluster.until("u1", world::is_ready).await;
    for name in ["a", "b"] {
        world.write_log(&format!("logs/d_web_u1/{name}/0.log"), "panic: out of luck");
        world.runtime.crash(&format!("u1-{name}-0"), 2);
    }
    let is_again = |status: &serde_json::Value, index: usize| status["containerStatuses"][index]["restartCount"] == 1;
    let status = cluster.until("u1", |status| is_again(status, 0) && is_again(status, 1)).await;
    let last = |index: usize| status["containerStatuses"][index]["lastState"]["terminated"]["message"].as_str();
    assert_eq!(
        (last(0), last(1)),
        (Some("panic: out of luck\n"), None),
        "only who asks for it tells everybody its log"
    );

    world.write_log("logs/d_web_u1/a/1.log", "second life");
    assert_eq!(cluster.logs("u1", |_| ()).await, "second life\n");
    assert_eq!(cluster.logs("u1", |asked| asked.previous = true).await, "panic: out of luck\n");
    let refused = cluster.logs("u1", |asked| asked.container = "none".into()).await;
    assert!(refused.contains("waiting to start"), "{refused}");
}

#[tokio::test]
async fn a_server_that_does_not_lead_sends_the_agent_on() {
    let mut world = AgentTestWorld::empty().await;
    world.add_redirecting_server().await;
    world.start_agent().await;
    let cluster = world.session().await;
    assert_eq!(cluster.revision, 0);
}

#[tokio::test]
async fn a_pod_shows_its_token_and_keeps_it_while_no_server_answers() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let sources = json!([{"serviceAccountToken": {"path": "token", "audience": "vault", "expirationSeconds": 3600}}]);
    let spec = json!({
        "containers": [{"name": "a", "image": "x:1", "volumeMounts": [{"name": "t", "mountPath": "/t"}]}],
        "volumes": [{"name": "t", "projected": {"sources": sources}}],
    });
    cluster.tell(1, true, &[world.pod("p", "u1", spec)]).await;
    cluster.until("u1", world::is_ready).await;
    let path = world.path("run/memory/pods/u1/volumes/kubernetes.io~projected/t/token");
    let token = || std::fs::read_to_string(&path).unwrap();
    assert_eq!(token(), "token of p for \"vault\"");

    world.stop_agent().await;
    world.cut();
    world.start_agent().await;
    world.runtime.crash("u1-a-0", 1);
    world.runtime.until_running("u1-a-1").await;
    assert_eq!(token(), "token of p for \"vault\"");

    // After a reboot there is none until a server answers.
    world.stop_agent().await;
    world.runtime.reboot();
    std::fs::remove_dir_all(world.path("run")).unwrap();
    world.start_agent().await;
    world.heal();
    world.runtime.until_running("u1-a-2").await;
    assert_eq!(token(), "token of p for \"vault\"");
}

#[tokio::test]
async fn a_volume_is_prepared_only_when_a_container_uses_it() {
    let mut world = AgentTestWorld::new().await;
    let mut cluster = world.session().await;
    let mut spec = json!({
        "containers": [{"name": "a", "image": "x:1"}],
        "volumes": [{"name": "leftover", "secret": {"secretName": "absent"}}, {"name": "scratch", "emptyDir": {}}],
    });
    let scratch = world.path("pods/u1/volumes/kubernetes.io~empty-dir/scratch");

    cluster.tell(1, true, &[world.pod("p", "u1", spec.clone())]).await;
    cluster.until("u1", world::is_ready).await;
    assert!(!scratch.exists());

    let mounts = json!([{"name": "scratch", "mountPath": "/scratch"}]);
    spec["ephemeralContainers"] = json!([{"name": "debug", "image": "x:1", "volumeMounts": mounts}]);
    let mut changed = world.pod("p", "u1", spec);
    changed["metadata"]["resourceVersion"] = json!("2");
    cluster.tell(2, false, &[changed]).await;
    cluster.until("u1", |status| status["ephemeralContainerStatuses"][0]["state"]["running"].is_object()).await;
    assert!(scratch.exists());
}

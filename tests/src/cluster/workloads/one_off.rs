//! `copepod run`: one-off commands and cron jobs of a Compose project.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    process::Stdio,
    time::Duration,
};

use crate::cluster::harness::{BUSYBOX, LabCluster, text, within};

const PROJECT: &str = r#"
name: shop
x-usual: &usual {image: IMAGE, entrypoint: [], stop_grace_period: 0s}
services:
  my_db:
    <<: *usual
    command:
      - sh
      - -c
      - echo rows >/data/page; set -- $$(busybox grep my_db /etc/hosts); exec busybox httpd -f -p $$1:5432 -h /data
    volumes: ["data:/data"]
    networks: [back]
  web: {<<: *usual, command: "false", environment: {WORD: red}, deploy: {replicas: 0}, networks: [back]}
  outsider: {<<: *usual, command: "false", deploy: {replicas: 0}}
  nightly: {<<: *usual, command: sh -c 'echo swept; exit 4', x-copepod: {schedule: "0 0 1 1 *"}}
networks: {back: {internal: true}}
volumes: {data: }
"#;

fn project() -> LabCluster {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml");
    fs::write(&file, PROJECT.replace("IMAGE", BUSYBOX)).expect("written");
    cluster.ok(&["apply", "-f", &file.display().to_string(), "--wait"]);
    cluster
}

#[test]
#[ignore = "needs root, cluster"]
fn a_command_gets_its_streams_and_the_networks_of_its_service() {
    let cluster = project();
    let run = |service: &str, script: &str| cluster.try_run(&["run", service, "--", "sh", "-c", script]);

    let mut command = cluster.command(&["run", "web", "--", "sh", "-c", "echo $WORD; cat; echo warning >&2; exit 7"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"\x00\xff\r").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(7), &b"red\n\x00\xff\r"[..]), "{}", text(&output));
    assert!(output.stderr.ends_with(b"warning\n"));

    // The shell stays the first process, which would ignore the signal of `timeout`.
    let fetch = |seconds: u32| format!("busybox timeout {seconds} wget -qO- http://my_db:5432/page; true");
    assert!(text(&run("web", &fetch(60))).contains("rows"));
    assert!(!text(&run("outsider", &fetch(3))).contains("rows"));
    let said = text(&run("my_db", &format!("{}; touch /data/more", fetch(60))));
    assert!(said.contains("rows") && said.contains("Read-only file system"), "{said}");
    let said = cluster.fails(&["run", "web", "--", "/nothing"]);
    assert!(said.contains("the command did not start: exec /nothing: no such file"), "{said}");
    assert!(!said.contains("attach") && !said.contains("tracing-subscriber"), "{said}");

    let output = cluster.try_run(&["run", "nightly"]);
    assert!(output.status.code() == Some(4) && text(&output).contains("swept"), "{}", text(&output));
    let left = || cluster.ok(&["get", "jobs,pods,networkpolicies", "-l", "compose.copepod.io/one-off", "-o", "name"]);
    cluster.until("nothing is left of the commands", || left().is_empty());
}

#[test]
#[ignore = "needs root, cluster"]
fn commands_accept_the_name_of_a_service() {
    let cluster = project();
    assert_eq!(cluster.ok(&["get", "my_db", "-o", "name"]).trim(), "deployment.apps/my-db");
    for verb in ["describe", "why", "history", "logs", "top"] {
        cluster.ok(&[verb, "my_db"]);
    }
    cluster.ok(&["rollout", "status", "deployment/my_db"]);

    assert!(cluster.fails(&["exec", "my_db", "--", "nosuch"]).contains("nosuch: command not found"));
    assert!(cluster.fails(&["delete", "my_db"]).contains("deployment/my-db, service/my-db"));
    assert!(cluster.fails(&["why", "wbe"]).contains("it has my-db, nightly, outsider, web"));
    assert!(cluster.fails(&["port-forward", "pod/absent", ":80"]).contains("not found"));

    // Scripts start forwarding before a workload has pods.
    let mut command = cluster.command(&["port-forward", "deployment/web", ":80"]);
    let mut forward = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdout = BufReader::new(forward.stdout.take().unwrap());
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    forward.kill().unwrap();

    let warning = text(&forward.wait_with_output().unwrap());
    assert!(line.starts_with("Forwarding from") && warning.contains("has no pods"), "{line}{warning}");
}

#[test]
#[ignore = "long: waits for the deadline of a command; needs root, cluster"]
fn a_command_lives_as_long_as_its_client() {
    let cluster = project();
    let mut client = cluster.command(&["run", "web", "--", "sleep", "3600"]).stdin(Stdio::null()).spawn().unwrap();
    let jobs = || cluster.items(&["jobs"]);
    let lasts = |seconds: u64| jobs().iter().any(|job| job["spec"]["activeDeadlineSeconds"].as_u64() > Some(seconds));
    cluster.until("the deadline is extended", || lasts(130));
    client.kill().unwrap();
    client.wait().unwrap();
    assert!(within(Duration::from_secs(300), || jobs().is_empty()));
    cluster
        .until("its pod and its policy are gone", || !cluster.ok(&["get", "pods,networkpolicies"]).contains("-run-"));
}

//! Alerts on a real cluster: receivers, a real Alertmanager, permissions, Prometheus' rules, and the loss of machines.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use serde_json::{Value, json};

use super::crash;
use crate::cluster::harness::{BUSYBOX, LabCluster, fetch, hello_manifest, run, string, text, within};

const RULES: &str = include_str!("../../../../docs/reference/prometheus-rules.yaml");

/// This machine's address in the lab.
fn host_address(cluster: &LabCluster) -> String {
    format!("{}.1", cluster.node_address("n1").rsplit_once('.').expect("an address").0)
}

fn listen(cluster: &LabCluster) -> (TcpListener, String) {
    let listener = TcpListener::bind(format!("{}:0", host_address(cluster))).expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    (listener, address)
}

/// A webhook that keeps what it accepts.
#[derive(Clone, Default)]
pub(super) struct Inbox {
    messages: Arc<Mutex<Vec<Value>>>,
    is_refusing: Arc<Mutex<bool>>,
}

impl Inbox {
    pub(super) fn open(cluster: &LabCluster) -> Inbox {
        let (listener, address) = listen(cluster);
        let inbox = Inbox::at(listener);
        cluster.ok(&["alerts", "add-receiver", "hook", &format!("http://{address}/secret-path")]);
        inbox
    }

    pub(super) fn at(listener: TcpListener) -> Inbox {
        let inbox = Inbox::default();
        let own = inbox.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten().map(BufReader::new) {
                let head: Vec<String> =
                    (&mut stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                let mut body = vec![0; length.unwrap_or(0)];
                let is_taken = stream.read_exact(&mut body).is_ok() && !*own.is_refusing.lock().unwrap();
                own.messages.lock().unwrap().extend(serde_json::from_slice::<Value>(&body).ok().filter(|_| is_taken));
                let _ = write!(
                    stream.get_mut(),
                    "HTTP/1.1 {} \r\ncontent-length: 0\r\n\r\n",
                    if is_taken { 200 } else { 503 }
                );
            }
        });
        inbox
    }

    /// Returns a title like `firing KubeJobFailed` for each message, except those about this machine's own disk.
    fn titles(&self) -> Vec<String> {
        let title = |it: &Value| format!("{} {}", string(&it["status"]), string(&it["groupLabels"]["alertname"]));
        let messages = self.messages.lock().unwrap();
        messages.iter().map(title).filter(|title| !title.ends_with("NodeFilesystemAlmostOutOfSpace")).collect()
    }

    /// Returns whether one message contains all of these texts.
    pub(super) fn mentions(&self, texts: &[&str]) -> bool {
        let messages = self.messages.lock().unwrap();
        messages.iter().map(Value::to_string).any(|message| texts.iter().all(|text| message.contains(text)))
    }

    pub(super) fn until(&self, title: &str) {
        let has_come = within(Duration::from_secs(180), || self.titles().iter().any(|it| it == title));
        assert!(has_come, "{title} is not among {:?}", self.titles());
    }
}

struct Alertmanager(Child);

impl Drop for Alertmanager {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

fn start_alertmanager(cluster: &LabCluster) -> (Alertmanager, String) {
    // The address belongs to this lab, and the kernel hands out no port this low.
    let (directory, address) = (cluster.directory(), format!("{}:19093", host_address(cluster)));
    fs::write(directory.join("am.yaml"), "{route: {receiver: none}, receivers: [{name: none}]}").expect("written");
    let mut command = Command::new("prometheus-alertmanager");
    command.args([
        "--config.file=am.yaml",
        "--storage.path=am",
        "--cluster.listen-address=",
        "--web.listen-address",
        &address,
    ]);
    let child = command.current_dir(directory).stderr(Stdio::null()).spawn().map(Alertmanager);
    (child.expect("Alertmanager is installed"), address)
}

fn failing_job(namespace: &str) -> String {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": BUSYBOX, "command": ["sh", "-c", "exit 3"]}]});
    let spec = json!({"backoffLimit": 0, "template": {"spec": pod}});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "report", "namespace": namespace}, "spec": spec}).to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl, prometheus-alertmanager, promtool"]
fn an_alert_reaches_its_receivers_and_only_those_who_may_read_its_object() {
    run("promtool", &["test", "rules", concat!(env!("CARGO_MANIFEST_DIR"), "/prometheus-rules.test.yaml")]);
    let cluster = LabCluster::up(1, 1);
    let (_alertmanager, manager) = start_alertmanager(&cluster);
    let inbox = Inbox::open(&cluster);
    cluster.until("Alertmanager is up", || fetch(&manager, "/-/ready").is_ok());
    cluster.ok(&["alerts", "add-receiver", "manager", &format!("http://{manager}"), "--format", "alertmanager"]);
    let tested = || cluster.try_run(&["alerts", "test"]).stdout;
    cluster.until("both accept a test", || tested() == b"hook: accepted\nmanager: accepted\n");
    let (_never_accepts, hanging) = listen(&cluster);
    cluster.ok(&["alerts", "add-receiver", "hangs", &format!("http://{hanging}")]);
    cluster.kubectl("create namespace bank");
    cluster.apply(&[failing_job("default"), failing_job("bank")].join("\n---\n"));
    let managed = || fetch(&manager, "/api/v2/alerts").ok().map(|it| it.matches("exited with code 3").count());
    cluster.until("Alertmanager has both", || managed() == Some(2));
    inbox.until("firing KubeJobFailed");
    cluster.until("both are listed", || cluster.ok(&["alerts"]).matches("KubeJobFailed").count() == 2);
    assert!(!cluster.ok(&["alerts", "-o", "json"]).contains("secret-path"));

    cluster.kubectl("create rolebinding ada --clusterrole view --user ada");
    let as_ada = |verb: &str, path: &str| {
        let raw = format!("--raw=/copepod/v1/{path}");
        let body: &[&str] = if verb == "create" { &["-f", "-"] } else { &[] };
        text(&cluster.try_kubectl(&[&[verb, raw.as_str(), "--as=ada"][..], body].concat()))
    };
    let listed: Value = serde_json::from_str(&as_ada("get", "alerts")).expect("JSON");
    assert_eq!(listed["alerts"].as_array().map(Vec::len), Some(1), "{listed}");
    assert_eq!(listed["partial"], true);
    assert!(!listed.to_string().contains("bank") && listed["receivers"].is_null() && listed["servers"].is_null());
    let why = |namespace: &str| {
        as_ada("get", &format!("diagnosis?group=batch&plural=jobs&name=report&namespace={namespace}"))
    };
    assert!(why("default").contains("exited with code 3") && why("bank").contains("Forbidden"));
    assert!(as_ada("create", "alerts/test").contains("Forbidden"));

    let status = as_ada("get", "status");
    assert!(status.contains("exited with code 3") && !status.contains("bank"), "{status}");
    for command in [&["status", "--all"][..], &["why"], &["why", "namespace/bank"]] {
        let shown = text(&cluster.try_run(command));
        assert!(shown.contains("job/report in bank (KubeJobFailed)"), "{command:?}: {shown}");
    }
    for (verb, succeeds) in [("status", false), ("alerts", true)] {
        let output = cluster.try_run(&[verb, "-n", "typo"]);
        assert!(output.status.success() == succeeds && text(&output).contains("typo"), "{}", text(&output));
    }

    // The rules name only metrics that exist. Those of peers and of the gateway need more than this cluster has.
    let pages = cluster.kubectl("get --raw /metrics") + &cluster.kubectl("get --raw /api/v1/nodes/n1/proxy/metrics");
    let names = RULES.split(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    for name in names.filter(|it| it.starts_with("etcd_") || it.starts_with("copepod_node_")) {
        assert!(pages.contains(&format!("\n{name}")), "{name}");
    }

    cluster.kubectl("delete jobs --all --all-namespaces");
    inbox.until("resolved KubeJobFailed");
    cluster.until("Alertmanager has none", || managed() == Some(0));
    assert_eq!(cluster.ok(&["history", "-n", "bank"]).matches("resolved alert KubeJobFailed").count(), 1);
}

/// On the loopback interface of the first server.
fn listen_beside_server(cluster: &LabCluster) -> TcpListener {
    let network = fs::File::open(format!("/proc/{}/ns/net", cluster.process("s1"))).expect("it runs");
    let bind = move || {
        nix::sched::setns(network, nix::sched::CloneFlags::CLONE_NEWNET).expect("entered");
        TcpListener::bind("127.0.0.1:0").expect("a port")
    };
    std::thread::spawn(bind).join().expect("no panic")
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_team_has_its_own_receivers_and_silences_and_reaches_only_what_is_allowed() {
    let cluster = LabCluster::up(1, 1);
    ["shop", "bank"].iter().for_each(|name| drop(cluster.ok(&["create", "namespace", name])));
    let kubeconfig = cluster.directory().join("ada").display().to_string();
    let ada =
        |line: &str| text(&cluster.try_run(&[vec!["--kubeconfig", &kubeconfig], line.split(' ').collect()].concat()));
    ada(&format!(
        "login {}",
        cluster.ok(&["user", "add", "ada", "--role", "edit", "-n", "shop", "--pod-security=privileged"]).trim()
    ));
    let listener = listen_beside_server(&cluster);
    let add = format!("alerts add-receiver hook http://{}/", listener.local_addr().expect("bound"));
    let inbox = Inbox::at(listener);

    assert!(ada(&add).contains("`copepod alerts allow 127.0.0.1 -n shop`"), "{}", ada(&add));
    assert!(ada("alerts allow 127.0.0.1 -n shop").contains("cannot"));
    cluster.ok(&["alerts", "allow", "127.0.0.1", "-n", "shop"]);
    assert!(ada(&add).contains("for the alerts of shop"));
    assert_eq!(ada("alerts test"), "shop/hook: accepted\n");

    assert!(ada("alerts silence --all").contains("silence shop/"));
    cluster.apply(&[failing_job("shop"), failing_job("bank")].join("\n---\n"));
    cluster.until("both fire", || cluster.ok(&["alerts"]).matches("KubeJobFailed").count() == 2);
    assert_eq!(cluster.ok(&["alerts"]).matches("silenced until").count(), 1);
    let listed = ada("alerts");
    assert!(listed.contains("job/report in shop") && !listed.contains("bank"), "{listed}");
    assert!(ada("alerts silence -n bank").contains("cannot"));
    assert_eq!(inbox.titles(), ["firing Test"]);
    let silence = listed.split_whitespace().find(|word| word.starts_with("shop/")).expect("it is listed");
    ada(&format!("alerts unsilence {silence}"));
    inbox.until("firing KubeJobFailed");
    assert!(!json!(*inbox.messages.lock().unwrap()).to_string().contains("bank"));

    // The servers keep the rule, whatever the Secret says.
    cluster.ok(&["alerts", "allow", "127.0.0.1", "-n", "shop", "--remove"]);
    let n_messages = inbox.titles().len();
    assert!(ada("alerts test").contains("127.0.0.1 is not a public address"));
    cluster.kubectl("delete jobs --all --all-namespaces");
    cluster.until("the refusal is listed", || ada("alerts").contains("is not a public address"));
    assert_eq!(inbox.titles().len(), n_messages);
}

#[test]
#[ignore = "long: an outage counts from 30 s; needs root, cluster"]
fn an_outage_of_the_only_server_is_told_and_recorded_afterwards() {
    let cluster = LabCluster::up(1, 1);
    let inbox = Inbox::open(&cluster);
    crash(&cluster, "s1");
    std::thread::sleep(Duration::from_secs(35));
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    inbox.until("firing ControlPlaneWasDown");
    assert_eq!(cluster.ok(&["history"]).matches("the control plane was down for").count(), 1);
}

#[test]
#[ignore = "long: alerts wait for a minute; needs root, cluster"]
fn the_loss_of_a_leader_a_node_and_the_quorum_is_reported() {
    let cluster = LabCluster::up(3, 2);
    let inbox = Inbox::open(&cluster);
    cluster.apply(&hello_manifest(4, "hello"));
    cluster.until_ready("hello", 4);
    *inbox.is_refusing.lock().unwrap() = true;
    cluster.apply(&failing_job("default"));
    cluster.until("it fires, and is not sent", || cluster.ok(&["alerts"]).contains("503"));
    let first = cluster.leader();
    crash(&cluster, &first);
    cluster.ok(&["lab", "stop", "n2"]);
    *inbox.is_refusing.lock().unwrap() = false;
    let expected = ["firing KubeJobFailed", "firing KubeNodeNotReady", "firing ServerDown"];
    expected.iter().for_each(|title| inbox.until(title));
    let mut titles = inbox.titles();
    // On a slow machine, the inbox refuses for long enough to be reported.
    titles.retain(|title| !title.ends_with("AlertReceiverFailing"));
    titles.sort();
    assert_eq!(titles, expected);
    crash(&cluster, &cluster.leader());
    inbox.until("firing QuorumLost");
    cluster.ok(&["up", "--servers", "3", "--nodes", "2"]);
    ["QuorumLost", "ServerDown", "KubeNodeNotReady"].iter().for_each(|name| inbox.until(&format!("resolved {name}")));
}

#[test]
#[ignore = "long: alerts wait for a minute; needs root, cluster"]
fn a_failing_receiver_is_reported_to_the_others_until_it_recovers() {
    let cluster = LabCluster::up(1, 1);
    let inbox = Inbox::open(&cluster);
    let (listener, address) = listen(&cluster);
    let oncall = Inbox::at(listener);
    *oncall.is_refusing.lock().unwrap() = true;
    cluster.ok(&["alerts", "add-receiver", "oncall", &format!("http://{address}/secret-path")]);

    cluster.apply(&failing_job("default"));
    inbox.until("firing AlertReceiverFailing");
    assert!(inbox.mentions(&["oncall is failing", "responded with 503"]) && !inbox.mentions(&["secret-path"]));

    *oncall.is_refusing.lock().unwrap() = false;
    oncall.until("firing KubeJobFailed");
    inbox.until("resolved AlertReceiverFailing");
}

#[test]
#[ignore = "long: fifty releases; needs root, cluster"]
fn fifty_releases_are_reported_in_order_across_an_outage_of_the_receiver_and_a_change_of_leader() {
    let cluster = LabCluster::up(3, 1);
    let pager = Inbox::open(&cluster);
    let (listener, address) = listen(&cluster);
    let chat = Inbox::at(listener);
    let add = ["alerts", "add-receiver", "chat", &format!("http://{address}"), "--releases"];
    assert!(cluster.fails(&[&add[..], &["--format", "heartbeat"]].concat()).contains("need the format"));
    cluster.ok(&add);

    let file = cluster.directory().join("compose.yaml").display().to_string();
    let service = json!({"image": BUSYBOX, "entrypoint": "sleep 9999", "stop_signal": "SIGKILL"});
    fs::write(&file, json!({"name": "shop", "services": {"web": service}}).to_string()).expect("written");
    cluster.ok(&["apply", "-f", &file]);
    let release =
        |number: u64| drop(cluster.ok(&["env", "set", "--project-name", "shop", &format!("KEY=sesame{number}")]));

    // The outage is longer than the ten releases that are kept.
    (2..=10).for_each(release);
    *chat.is_refusing.lock().unwrap() = true;
    (11..=30).for_each(release);
    cluster.until("the failure is listed", || cluster.ok(&["alerts"]).contains("503"));
    let first = cluster.leader();
    crash(&cluster, &first);
    cluster.until("another server leads", || cluster.try_run(&["token", "create"]).status.success());
    (31..=40).for_each(release);
    *chat.is_refusing.lock().unwrap() = false;
    (41..=50).for_each(release);

    let numbers = |inbox: &Inbox| -> Vec<u64> {
        inbox.messages.lock().unwrap().iter().filter_map(|message| message["release"]["number"].as_u64()).collect()
    };
    assert!(within(Duration::from_secs(180), || numbers(&chat).contains(&50)), "{:?}", numbers(&chat));
    assert_eq!(numbers(&chat), Vec::from_iter(1..=50));
    assert!(chat.mentions(&["release 50 of shop in default is live: set KEY by admin"]) && !chat.mentions(&["sesame"]));
    assert!(numbers(&pager).is_empty());
}

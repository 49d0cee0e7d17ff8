//! Machines that change their address, are cloned, were off until their certificate expired, are pointed at another
//! cluster, or start on a full disk.

use std::{
    cell::Cell,
    fs,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::cluster::harness::{LAB, LabCluster, clock, fetch, hello_manifest, run, string, text, within};

/// A server or agent that takes its address from its machine, as a service does. Members of a lab are given theirs.
struct Daemon(Child);

impl Daemon {
    /// `directory` names its data directory and log.
    fn start(cluster: &LabCluster, machine: &str, directory: &str, arguments: &[&str]) -> Daemon {
        let log = cluster.directory().join(format!("log/{directory}.log"));
        let log = fs::File::options().create(true).append(true).open(log).expect("opened");
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/copepod-{LAB}-{machine}"));
        // With the hostname that it joined under, an original takes its node back if a clone gets it during a stall.
        command.args([
            "unshare",
            "--uts",
            "sh",
            "-c",
            r#"echo "$0" > /proc/sys/kernel/hostname && exec "$@""#,
            machine,
        ]);
        command.arg(&cluster.copepod).args(arguments);
        command.args(["--config", "/dev/null", "--data-dir"]).arg(cluster.directory().join(directory));
        if arguments[0] == "agent" {
            command.args(["--run-dir", &format!("/run/copepod/{LAB}/{directory}")]);
            command.args(["--cgroup", &format!("{LAB}-{machine}")]);
            command.arg("--images-dir").arg(cluster.directory().join("images"));
            command.arg("--log-dir").arg(cluster.directory().join(directory).join("var/log"));
        } else {
            command.env("LD_PRELOAD", clock()).env("COPEPOD_TEST_CLOCK", cluster.directory().join("clock"));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Daemon(command.spawn().expect("nsenter runs"))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn machines_are_followed_and_come_back_and_a_clone_is_turned_away() {
    let cluster = LabCluster::up(1, 2);
    let first = cluster.node_address_of_file("s1");
    let network = first.rsplit_once('.').expect("an address").0;
    let readdress = |machine: &str, number: u32| {
        let script = format!(
            "ip addr flush dev eth0; ip addr add {network}.{number}/24 dev eth0; ip route replace default via {network}.1"
        );
        cluster.in_namespace(machine, &["sh", "-c", &script]);
    };
    let status =
        |node: &str| text(&cluster.try_run(&["agent", "status", "--run-dir", &format!("/run/copepod/{LAB}/{node}")]));
    for member in ["s1", "n1", "n2"] {
        let pid = cluster.process(member);
        run("kill", &["-9", &pid.to_string()]);
        cluster.until_ended(pid);
    }
    let _server = Daemon::start(&cluster, "s1", "s1", &["server"]);
    let agent = Daemon::start(&cluster, "n1", "n1", &["agent"]);

    // The clone runs on the machine of n2, which is gone.
    let (original, copy) = (cluster.directory().join("n1/identity"), cluster.directory().join("n2/identity"));
    fs::remove_dir_all(&copy).expect("removed");
    run("cp", &["-a", &original.display().to_string(), &copy.display().to_string()]);
    cluster.until("n1 is connected", || status("n1").contains("is connected to"));
    cluster.ok(&["delete", "node", "n2"]);
    let _clone = Daemon::start(&cluster, "n2", "n2", &["agent"]);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let running = cluster.running_programs("n1");
    cluster.until("the clone is told", || status("n2").contains("this one is a clone"));
    let _second = Daemon::start(&cluster, "n1", "n1", &["agent"]);
    cluster.until("a second agent is refused", || cluster.log("n1").contains("in use by another running"));

    let key = || string(&cluster.get(&["node", "n1"])["metadata"]["annotations"]["copepod.io/node-key"]);
    let recorded = key();
    cluster.kubectl("annotate node n1 --overwrite copepod.io/node-key=mine/0");
    assert!(recorded.len() > 64 && key() == recorded, "{recorded} became {}", key());

    readdress("n1", 151);
    cluster.until("the Node has the new address", || cluster.node_address("n1") == format!("{network}.151"));
    let port = cluster.get(&["service", "hello"])["spec"]["ports"][0]["nodePort"].clone();
    cluster.until("its pod answers there", || fetch(&format!("{network}.151:{port}"), "/").is_ok());
    assert_eq!(cluster.running_programs("n1"), running);

    drop(agent);
    readdress("s1", 51);
    let kubeconfig = cluster.directory().join("s1/admin.kubeconfig").display().to_string();
    cluster.until("the API's endpoints have the new address", || {
        let slice = cluster.try_run(&["--kubeconfig", &kubeconfig, "get", "endpointslice", "kubernetes", "-o", "json"]);
        slice.status.success() && text(&slice).contains(&format!("\"{network}.51\""))
    });

    // The node's clock stays 400 days behind, and by the server's its certificate has expired.
    fs::write(cluster.directory().join("clock"), (400 * 24 * 3600).to_string()).expect("written");
    let _agent = Daemon::start(&cluster, "n1", "n1", &["agent", "--server", &format!("https://{network}.51")]);
    cluster.until("n1 is back", || status("n1").contains(&format!("is connected to server {network}.51:6443")));
    assert!(cluster.log("n1").contains("with the node's key"), "{}", cluster.log("n1"));
}

#[test]
#[ignore = "needs root, cluster"]
fn another_cluster_is_refused_and_a_server_starts_on_a_full_disk() {
    let cluster = LabCluster::up(1, 1);
    let (directory, address) = (cluster.directory().join("other"), cluster.node_address_of_file("n1"));
    fs::create_dir(&directory).expect("made");
    run("mount", &["-t", "tmpfs", "-o", "size=16m", "tmpfs", &directory.display().to_string()]);
    let kubeconfig = directory.join("admin.kubeconfig").display().to_string();
    let ask = |arguments: &[&str]| cluster.try_run(&[&["--kubeconfig", kubeconfig.as_str()][..], arguments].concat());
    let other = Daemon::start(&cluster, "n1", "other", &["server"]);
    cluster.until("the other cluster is up", || ask(&["get", "namespace", "default"]).status.success());

    let members = [("n1", "agent", "--server", "identity/membership.json"), ("s1", "server", "--join", "server.json")];
    for (member, role, flag, file) in members {
        let pid = cluster.process(member);
        run("kill", &["-9", &pid.to_string()]);
        cluster.until_ended(pid);
        let file = cluster.directory().join(member).join(file);
        let stored = fs::read(&file).expect("read");
        // A start does not wait for a server that stalls, and then records the setting.
        cluster.until("it refuses the other cluster", || {
            fs::write(&file, &stored).expect("written");
            let mut daemon = Daemon::start(&cluster, member, member, &[role, flag, &address]);
            within(Duration::from_secs(10), || daemon.0.try_wait().expect("a child").is_some())
                && cluster.log(member).contains("another cluster than the server at")
        });
    }

    cluster.until("it writes", || ask(&["create", "configmap", "before"]).status.success());
    // `dd` fails when the disk is full.
    let filler = directory.join("filler");
    let _ = Command::new("dd").args(["if=/dev/zero", &format!("of={}", filler.display()), "bs=4k"]).output();
    drop(other);
    let _other = Daemon::start(&cluster, "n1", "other", &["server"]);
    cluster.until("it runs without room", || text(&ask(&["server", "list"])).contains("voting servers"));
    let n_attempts = Cell::new(0);
    cluster.until("it refuses what only adds", || {
        let name = format!("new-{}", n_attempts.replace(n_attempts.get() + 1));
        text(&ask(&["create", "configmap", &name])).contains("new objects are refused")
    });
    assert!(ask(&["delete", "configmap", "before"]).status.success());
    let history = text(&ask(&["history"]));
    assert!(history.lines().filter(|line| line.contains("before")).count() >= 2, "{history}");
    cluster.until("the alert fires", || text(&ask(&["alerts"])).contains("ServerDiskFull"));

    fs::remove_file(&filler).expect("removed");
    cluster.until("it writes again", || ask(&["create", "configmap", "after"]).status.success());
}

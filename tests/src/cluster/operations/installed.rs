//! Copepod as systemd services: installed, used, and uninstalled without leftovers.
//!
//! The machine consists of namespaces: it has its own network, and its own directories where programs write. A script
//! replaces systemctl. It reads the units as far as these tests need it, and so also shows that they are complete.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    time::Duration,
};

use serde_json::json;

use crate::cluster::harness::{self, BUSYBOX, LAB, LabCluster, text, within};

/// Name of the node. Only its cgroups are on the real machine.
const NODE: &str = "test-installed";
const ADDRESS: &str = "198.19.77.1";

/// Creates the machine: directories that start empty and are removed with it, and others that it shares with the real
/// one.
const MAKE: &str = "
set -e
mount --make-rprivate /
# What others have mounted goes when they do, and would be missed here.
cut -d' ' -f5 /proc/self/mountinfo | grep -E '^/(run|var/lib)/copepod/|^/run/netns' | sort -r | xargs -r umount -l || :
mount -t tmpfs machine /run
mount -t tmpfs machine /var/lib
mount -t tmpfs machine /var/log
for directory in /etc /usr/local; do
    mkdir -p /run/over$directory/upper /run/over$directory/work
    mount -t overlay machine -o lowerdir=$directory,upperdir=/run/over$directory/upper,workdir=/run/over$directory/work $directory
done
mkdir -p /run/systemd/system /etc/systemd/system /run/bin
ip link set lo up
ip link add uplink type veth peer name away
ip link set away up
ip addr add 198.19.77.1/24 dev uplink
ip link set uplink up
ip route add default via 198.19.77.2
echo 0 > /proc/sys/net/ipv4/ip_forward
echo made
exec sleep 3600
";

const SYSTEMCTL: &str = r#"#!/bin/sh
set -eu
units=/etc/systemd/system
said() { sed -n "s/^$1=-\{0,1\}//p" "$units/$2"; }
end() {
    [ -e "/run/$1.pid" ] || return 0
    pid=$(cat "/run/$1.pid")
    kill "$pid" 2>/dev/null || :
    while grep -q '^State:.[^Z]' "/proc/$pid/status" 2>/dev/null; do sleep 0.1; done
    rm "/run/$1.pid"
}
verb=$1
for unit; do :; done
case $verb in
daemon-reload | reset-failed) ;;
enable) grep -q WantedBy=multi-user.target "$units/$unit"; touch "/run/$unit.enabled" ;;
disable) rm -f "/run/$unit.enabled" ;;
show) echo 0 ;;
is-system-running) cat /run/state; exit 1 ;;
stop) end "$unit" ;;
start)
    set -a
    . "$(said EnvironmentFile "$unit")"
    set +a
    setsid sh -c "echo \$\$ > /run/$unit.pid; exec $(said ExecStart "$unit")" < /dev/null >> "/run/$unit.log" 2>&1 &
    ;;
*) echo "systemctl $*: not known here" >&2; exit 1 ;;
esac
"#;

/// The configuration file of the installed server and agent. Flags set the rest.
const SETTINGS: &str = "\
server:
  dataDir: /var/lib/copepod/first
  clusterCIDR: 10.42.0.0/16
agent:
  maxPods: 50
";

struct Machine {
    /// Keeps the namespaces alive.
    first: Child,
    /// The binary in a build directory.
    copepod: PathBuf,
}

impl Machine {
    fn new() -> Machine {
        let mut first = Command::new("unshare")
            .args(["--mount", "--net", "sh", "-c", MAKE])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .expect("util-linux is installed");
        let mut made = [0; 5];
        let said = first.stdout.as_mut().expect("piped");
        std::io::Read::read_exact(said, &mut made).expect("the machine is made");
        let machine = Machine { first, copepod: harness::program() };
        let path = format!("/proc/{}/root/run/bin/systemctl", machine.first.id());
        fs::write(&path, SYSTEMCTL).expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("its own");
        machine
    }

    fn try_run(&self, program: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new("nsenter");
        command.arg(format!("--target={}", self.first.id())).args(["--mount", "--net", "--", program]).args(arguments);
        let path = format!("/run/bin:{}", std::env::var("PATH").unwrap_or_default());
        command.env("PATH", path).env_remove("KUBECONFIG").env_remove("COPEPOD_LAB").stdin(Stdio::null());
        command.output().expect("util-linux is installed")
    }

    #[track_caller]
    fn run(&self, program: &str, words: &str) -> String {
        let output = self.try_run(program, &words.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{program} {words}\n{}\n{}", text(&output), self.logs());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[track_caller]
    fn copepod(&self, words: &str) -> String {
        self.run(&self.copepod.display().to_string(), words)
    }

    fn try_copepod(&self, words: &str) -> Output {
        self.try_run(&self.copepod.display().to_string(), &words.split(' ').collect::<Vec<_>>())
    }

    /// Starts a pod `p` with one container that runs a script.
    #[track_caller]
    fn start_pod(&self, script: &str) {
        let root = harness::busybox_root();
        self.copepod(&format!("image build {BUSYBOX} --directory {} --entrypoint /bin/sh", root.display()));
        let container = json!({"name": "c", "image": BUSYBOX, "args": ["-c", script]});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [container]}});
        fs::write(self.file("/run/pod.yaml"), pod.to_string()).expect("written");
        self.copepod("apply -f /run/pod.yaml");
        self.until("the pod runs", || self.has_pod());
    }

    fn has_pod(&self) -> bool {
        text(&self.try_copepod("get pod p -o json")).contains("\"startedAt\"")
    }

    fn logs(&self) -> String {
        text(&self.try_run("sh", &["-c", "tail -n 20 /run/*.log"]))
    }

    fn file(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.first.id()))
    }

    #[track_caller]
    fn until(&self, what: &str, condition: impl FnMut() -> bool) {
        assert!(within(Duration::from_secs(90), condition), "gave up waiting until {what}\n{}", self.logs());
    }

    /// Everything that Copepod could have changed on the machine, without the systemctl script.
    fn state(&self) -> String {
        let look = "
            find /run /var/lib /usr/local /etc -xdev -newer /run/bin/systemctl ! -type d | grep -v '^/run/copepod-' | sort
            find /run/copepod /var/lib/copepod /etc/copepod /var/log 2>/dev/null
            grep -c . /proc/self/mountinfo
            nft list tables; ip -4 -o addr; ip -4 route show table all | sort; cat /proc/sys/net/ipv4/ip_forward
            find /sys/fs/cgroup -path '*/copepod/test-installed*'";
        self.run_script(look)
    }

    fn run_script(&self, script: &str) -> String {
        String::from_utf8_lossy(&self.try_run("sh", &["-c", script]).stdout).into_owned()
    }

    /// Processes in the machine's mount namespace.
    fn processes(&self) -> Vec<i32> {
        let place = |pid: &str| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
        let own = place(&self.first.id().to_string());
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let pids = names.filter(|pid| pid.parse::<u32>().is_ok() && place(pid) == own);
        pids.filter_map(|pid| pid.parse().ok()).filter(|pid| *pid != self.first.id() as i32).collect()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let kill = |pid: i32| {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
        };
        self.processes().into_iter().for_each(kill);
        let _ = self.first.kill();
        let _ = self.first.wait();
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_machine_is_server_and_node_by_one_command_and_neither_by_another() {
    let machine = Machine::new();
    let before = machine.state();
    assert!(text(&machine.try_copepod("uninstall --yes")).contains("uninstalled from this machine"));
    assert_eq!(machine.state(), before, "there was nothing to take away");

    let config = machine.file("/etc/copepod/config.yaml");
    fs::create_dir(config.with_file_name("")).expect("made");
    fs::write(&config, SETTINGS).expect("written");
    let install = format!("install both --name {NODE} --label disk=fast");
    machine.copepod(&install);
    let node = machine.copepod(&format!("get node {NODE} -o json"));
    for expected in ["\"disk\": \"fast\"", "\"pods\": \"50\"", "\"podCIDR\": \"10.42.0.0/24\""] {
        assert!(node.contains(expected), "{expected}\n{node}");
    }
    machine.run("test", "-f /var/lib/copepod/first/server.json");
    let shown = machine.copepod("config show");
    for expected in ["/etc/copepod/config.yaml:5", "/etc/copepod/agent.env"] {
        assert!(shown.contains(expected), "{expected}\n{shown}");
    }
    assert!(machine.copepod("agent status").contains(&format!("is connected to server {ADDRESS}:6443")));
    let settings = fs::read_to_string(machine.file("/etc/copepod/agent.env")).expect("its settings");
    assert!(!settings.contains("TOKEN"), "the token is used: {settings}");
    machine.run("test", "-x /usr/local/bin/copepod");

    machine.start_pod("echo begun; sleep 4711");
    let collected = || machine.run_script("cat /var/log/containers/p_default_c-*.log");
    machine.until("collectors find what it says", || collected().ends_with(" stdout F begun\n"));
    let program = || machine.run_script("pgrep -f '[s]leep 4711'");
    let begun = program();
    assert!(!begun.is_empty());

    // The same command installs a newer binary, and containers go on.
    machine.copepod(&install);
    assert_eq!(program(), begun);
    assert!(text(&machine.try_copepod("agent stop-pods")).contains("would restart its pods"));

    // Without a decision about the data, nothing is removed. If the data is kept, a new installation continues with it.
    assert!(text(&machine.try_copepod("uninstall")).contains("--keep-data"));
    assert_eq!(program(), begun);
    machine.copepod("uninstall --keep-data");
    assert_eq!(machine.processes(), Vec::<i32>::new());
    machine.copepod("install both");
    machine.until("the pod runs again", || {
        text(&machine.try_copepod("get pod p -o json")).contains("\"restartCount\": 1") && machine.has_pod()
    });

    // After an interruption, `uninstall` can simply be repeated.
    machine.run("systemctl", "stop copepod-agent.service");
    fs::remove_file(machine.file("/etc/systemd/system/copepod-agent.service")).expect("it was installed");
    machine.copepod("uninstall --yes");
    fs::remove_file(machine.file("/run/pod.yaml")).expect("it is there");
    // The configuration file belongs to the operator.
    assert_eq!(fs::read_to_string(&config).expect("it stays"), SETTINGS);
    fs::remove_dir_all(config.with_file_name("")).expect("removed");
    assert_eq!(machine.state(), before);
    assert_eq!(machine.processes(), Vec::<i32>::new());
    assert!(!Path::new("/sys/fs/cgroup/memory/copepod").join(NODE).exists());
}

#[test]
#[ignore = "needs root, cluster"]
fn uninstall_with_a_linked_data_directory_leaves_the_files_of_mounts() {
    let machine = Machine::new();
    machine.run("mkdir", "-p /var/lib/large /var/lib/site/kept");
    machine.run("ln", "-s /var/lib/large /var/lib/copepod");
    let [of_pod, of_user] = ["/var/lib/large/agent/pods/p/volume", "/var/lib/large/agent/storage"];
    for point in [of_pod, of_user] {
        machine.run("mkdir", &format!("-p {point}"));
        machine.run("mount", &format!("--bind /var/lib/site {point}"));
    }

    let refusal = text(&machine.try_copepod("uninstall --yes"));
    assert!(refusal.contains(&format!("still mounted at {of_user}")), "{refusal}");

    machine.run("umount", of_user);
    machine.copepod("uninstall --yes");
    assert_eq!(machine.run("ls", "-A /var/lib/large"), "");
    assert_eq!(machine.run("ls", "/var/lib/site"), "kept\n");
}

#[test]
#[ignore = "needs root, cluster"]
fn containers_are_told_when_the_machine_shuts_down() {
    let machine = Machine::new();
    machine.copepod(&format!("install both --name {NODE}"));
    machine.start_pod("trap 'sleep 1; echo saved; exit' TERM; echo begun; while true; do sleep 0.1; done");
    let said = || machine.run_script("cat /var/lib/copepod/agent/logs/*/c/*");
    machine.until("the program listens", || said().contains("begun"));
    machine.run("systemctl", "stop copepod-agent.service");
    let state = machine.file("/run/state");
    fs::write(&state, "running").expect("written");
    assert_eq!(machine.copepod("agent stop-pods --at-shutdown"), "", "somebody has stopped the unit");
    fs::write(&state, "stopping").expect("written");
    assert!(!said().contains("saved"));
    assert_eq!(machine.copepod("agent stop-pods --at-shutdown"), "containers that were stopped: 1\n");
    assert!(said().contains("saved"), "{}", said());
    machine.copepod("uninstall --yes");
    assert_eq!(machine.processes(), Vec::<i32>::new());
}

#[test]
#[ignore = "needs root, cluster"]
fn a_node_that_was_deleted_says_so_and_how_to_come_back() {
    let cluster = LabCluster::up(1, 1);
    let status = || text(&cluster.try_run(&["agent", "status", "--run-dir", &format!("/run/copepod/{LAB}/n1")]));
    cluster.until("the node is led", || status().contains("node n1 is connected to server"));
    cluster.ok(&["delete", "node", "n1"]);
    cluster.until("the agent knows it", || status().contains("node n1 was deleted from the cluster"));
    assert!(cluster.log("n1").contains("restart this agent"), "{}", cluster.log("n1"));
    cluster.ok(&["lab", "stop", "n1"]);
    cluster.until("it does not run", || status().contains("is not running"));
    cluster.ok(&["lab", "heal", "n1"]);
    cluster.until("without a token it stays out", || status().contains("node n1 was deleted from the cluster"));
    assert!(cluster.get(&["node", "n1"]).is_null());
    cluster.ok(&["lab", "stop", "n1"]);
    // This starts it with a token.
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    cluster.until("it is a node again", || !cluster.get(&["node", "n1"]).is_null());
    cluster.until("the node is led again", || status().contains("node n1 is connected to server"));
}

#[test]
#[ignore = "needs root, cluster"]
fn without_systemd_it_is_said_what_to_run() {
    let machine = Machine::new();
    machine.run("rmdir", "/run/systemd/system");
    let before = machine.state();
    let said = text(&machine.try_copepod("install both"));
    assert!(said.contains("does not run systemd") && said.contains("copepod agent --server"), "{said}");
    assert_eq!(machine.state(), before);
}

//! The machine that our users have: server and node at once, with one small ext4 disk and little memory.
//!
//! A local cluster shares the disk and the memory of its host, so it never runs short of either. This machine is a
//! `tests/systemd-machine` on which `copepod install both` has run without a flag. Its volumes, images, logs and the
//! server's data share one loop disk, and a cgroup limits its memory. Commands reach it as they would from a laptop.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt, symlink},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use nix::{
    sys::{
        signal::{Signal, kill},
        statvfs::statvfs,
    },
    unistd::Pid,
};
use serde_json::Value;

use super::{BUSYBOX, LAB, PATIENCE, beside_program, busybox_root, program, run, text, within};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/systemd-machine");

/// Mounts the disk where only the machine sees it, and starts the machine. The arguments are those of `SCRIPT`.
///
/// The mounts of other tests' clusters are dropped first, because copies of them would keep those clusters' network
/// namespaces and disks alive.
const START: &str = r#"
set -e
cut -d' ' -f5 /proc/self/mountinfo | grep -E '^/(run|var/lib)/copepod/|^/run/netns' | sort -r | xargs -r umount -l || :
mount -o loop "$2/disk.img" "$2/disk"
losetup --direct-io=on "$(findmnt -n -o SOURCE "$2/disk")" || :
mkdir "$2/disk/data" "$2/disk/log"
exec "$0" "$@"
"#;

/// How often the machine's `/proc/meminfo` is brought up to date.
const MEMINFO_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy)]
pub struct MachineSize {
    pub disk_mib: u64,
    pub memory_mib: u64,
}

pub struct UserMachine {
    /// The name of the machine and of its node.
    pub name: String,
    /// The machine's address.
    pub address: String,
    /// The address at which the machine reaches the test.
    pub laptop_address: String,
    /// The files of the laptop, and the machine's disk.
    pub directory: PathBuf,
    /// The test's end of the machine's uplink.
    link: String,
    script: Child,
    /// The process id of the machine's systemd.
    init: i32,
    meminfo: Option<MeminfoWriter>,
}

impl UserMachine {
    /// Boots a machine, installs Copepod on it, and pushes the image `BUSYBOX`.
    pub fn install(size: MachineSize) -> UserMachine {
        let machine = UserMachine::prepare(size, 0);
        machine.as_root("copepod install both");

        let kubeconfig = machine.as_root("cat /var/lib/copepod/server/admin.kubeconfig");
        fs::write(machine.directory.join("kubeconfig"), kubeconfig).expect("written");
        machine.push(BUSYBOX, &["--directory", &busybox_root().display().to_string(), "--entrypoint", "/bin/sh"]);
        machine
    }

    /// Boots a second machine, links it directly to this one, and joins it as a node. Its laptop has no kubeconfig.
    pub fn add_node(&self, size: MachineSize) -> UserMachine {
        let node = UserMachine::prepare(size, 1);
        let link = format!("link add lan netns {} type veth peer name lan netns {}", self.init, node.init);
        run("ip", &Vec::from_iter(link.split(' ')));
        for (from, to) in [(self, &node), (&node, self)] {
            from.as_root(&format!("ip link set lan up && ip route add {} dev lan src {}", to.address, from.address));
        }

        let token = self.ok(&["token", "create"]);
        node.as_root(&format!("copepod install agent --server {}:6443 --token {}", self.address, token.trim()));
        node
    }

    /// Boots a machine that has the binary. `index` tells the machines of one test apart.
    fn prepare(size: MachineSize, index: u8) -> UserMachine {
        let mut machine = UserMachine::boot(size, index);
        machine.connect();
        machine.limit_memory(size.memory_mib << 20);

        // From /usr/bin, `install` does not copy the binary. A copy would be on a tmpfs, and take the machine's memory.
        let binary = program().display().to_string();
        machine.as_root(&format!("touch /usr/bin/copepod && mount --bind '{binary}' /usr/bin/copepod"));
        machine
    }

    fn boot(size: MachineSize, index: u8) -> UserMachine {
        let name = format!("machine{index}-{LAB}");
        let link = format!("cpm{index}{LAB}");
        let network = format!("198.19.1{index}{}", name.chars().last().expect("the lab's number"));
        let address = format!("{network}.1");

        let directory = beside_program(&name);
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(directory.join("disk")).expect("created");
        symlink("disk/data", directory.join("data")).expect("linked");
        symlink("disk/log", directory.join("log")).expect("linked");

        let image = directory.join("disk.img");
        File::create(&image).and_then(|file| file.set_len(size.disk_mib << 20)).expect("created");
        run("mkfs.ext4", &["-q", &image.display().to_string()]);

        let console = File::create(directory.join("console")).expect("created");
        let script = Command::new("unshare")
            .args(["--mount", "sh", "-c", START, SCRIPT, "start"])
            .arg(&directory)
            .args([&name, &address])
            .stdin(Stdio::null())
            .stderr(console.try_clone().expect("cloned"))
            .stdout(console)
            .spawn()
            .expect("unshare runs");
        let laptop_address = format!("{network}.2");
        let mut machine =
            UserMachine { name, address, laptop_address, directory, link, script, init: 0, meminfo: None };

        let has_booted = within(PATIENCE, || {
            machine.init = systemd_below(machine.script.id()).unwrap_or(0);
            machine.init != 0 && machine.try_as_root("systemctl is-system-running").status.success()
        });
        let console = fs::read_to_string(machine.directory.join("console")).unwrap_or_default();
        assert!(has_booted, "the machine does not boot:\n{console}");
        machine
    }

    /// Moves the far end of the machine's uplink to the test's network namespace.
    fn connect(&self) {
        let link = &self.link;
        let rename = format!("ip link set away down && ip link set away name {link} netns {}", std::process::id());

        run("nsenter", &["--target", &self.init.to_string(), "--net", "sh", "-c", &rename]);
        run("ip", &["address", "add", &format!("{}/24", self.laptop_address), "dev", link]);
        run("ip", &["link", "set", link, "up"]);
    }

    fn limit_memory(&mut self, limit: u64) {
        let cgroup = MemoryCgroup::of(&self.name);
        cgroup.limit(limit);

        let meminfo = self.directory.join("meminfo");
        self.meminfo = Some(MeminfoWriter::start(&meminfo, cgroup, limit));
        self.as_root(&format!("mount --bind '{}' /proc/meminfo", meminfo.display()));
    }

    /// Runs a shell script on the machine, which must succeed. Returns standard output.
    #[track_caller]
    pub fn as_root(&self, script: &str) -> String {
        let output = self.try_as_root(script);
        assert!(output.status.success(), "{script}\n{}\n{}", text(&output), self.logs());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub fn try_as_root(&self, script: &str) -> Output {
        let mut command = Command::new(SCRIPT);
        command.args(["enter", &self.init.to_string(), "sh", "-c", script]);
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HOME", &self.directory);
        command.stdin(Stdio::null()).output().expect("the script runs")
    }

    /// Runs `copepod` on the laptop.
    pub fn try_run(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(program());
        command.args(arguments).current_dir(&self.directory).env_remove("COPEPOD_LAB");
        command.env("KUBECONFIG", self.directory.join("kubeconfig")).env("HOME", &self.directory);
        command.env("COPEPOD_IMAGES_DIR", self.directory.join("images")).env("NO_COLOR", "1").env("NO_PROXY", "*");
        command.stdin(Stdio::null()).output().expect("the binary runs")
    }

    /// Runs `copepod` on the laptop, which must succeed. Returns standard output.
    #[track_caller]
    pub fn ok(&self, arguments: &[&str]) -> String {
        let output = self.try_run(arguments);
        assert!(output.status.success(), "copepod {}\n{}\n{}", arguments.join(" "), text(&output), self.logs());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Returns the result of `get WORDS -o json`, or `Null` if the command fails.
    pub fn get(&self, words: &[&str]) -> Value {
        let output = self.try_run(&[&["get", "-o", "json"], words].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Writes a file on the laptop, and applies it.
    #[track_caller]
    pub fn apply(&self, file: &str, content: &str, flags: &[&str]) {
        let path = self.directory.join(file);
        fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        fs::write(path, content).expect("written");
        self.ok(&[&["apply", "-f", file], flags].concat());
    }

    /// Builds an image on the laptop with these flags of `image build`, and pushes it.
    #[track_caller]
    pub fn push(&self, image: &str, flags: &[&str]) {
        self.ok(&[&["image", "build", image], flags].concat());
        self.ok(&["image", "push", image, "--from", "store"]);
    }

    #[track_caller]
    pub fn until(&self, what: &str, condition: impl FnMut() -> bool) {
        if !within(2 * PATIENCE, condition) {
            let pods = text(&self.try_run(&["get", "pods", "-o", "wide"]));
            let events = text(&self.try_run(&["get", "events"]));
            panic!("gave up waiting until {what}\n{pods}\n{events}\n{}", self.logs());
        }
    }

    /// Returns how many bytes must be written before `df` shows the disk as this full.
    pub fn bytes_until_percent(&self, percent: f64) -> u64 {
        let disk = statvfs(format!("/proc/{}/root/var/lib/copepod", self.init).as_str()).expect("the disk is mounted");
        let used = (disk.blocks() - disk.blocks_free()) * disk.fragment_size();
        let usable = used + disk.blocks_available() * disk.fragment_size();

        ((usable as f64 * percent / 100.0) as u64).saturating_sub(used)
    }

    /// Returns the last lines of the server's and the agent's logs.
    pub fn logs(&self) -> String {
        text(&self.try_as_root("df -h /var/lib/copepod; journalctl --no-pager --lines 60 --output cat"))
    }
}

impl Drop for UserMachine {
    fn drop(&mut self) {
        self.meminfo = None;
        // The end of the first process ends all others, and with them the mounts and the uplink.
        let _ = match self.init {
            0 => self.script.kill(),
            init => kill(Pid::from_raw(init), Signal::SIGKILL).map_err(Into::into),
        };
        let _ = self.script.wait();

        let _ = Command::new("ip").args(["link", "del", &self.link]).output();
        let _ = Command::new(SCRIPT).arg("remove").arg(&self.directory).arg(&self.name).output();
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn systemd_below(parent: u32) -> Option<i32> {
    let found = Command::new("pgrep").args(["-P", &parent.to_string(), "-x", "systemd"]).output().ok()?;
    text(&found).trim().parse().ok()
}

/// The cgroup that `SCRIPT` has created for a machine.
enum MemoryCgroup {
    V1(PathBuf),
    V2(PathBuf),
}

impl MemoryCgroup {
    fn of(machine: &str) -> MemoryCgroup {
        let root = Path::new("/sys/fs/cgroup");
        if root.join("cgroup.controllers").exists() {
            MemoryCgroup::V2(root.join(format!("copepod-{machine}")))
        } else {
            MemoryCgroup::V1(root.join(format!("memory/copepod-{machine}")))
        }
    }

    /// Limits the memory. Rented machines have no swap, so this one gets none of its host's.
    fn limit(&self, bytes: u64) {
        let (limit, swap) = match self {
            MemoryCgroup::V1(path) => (path.join("memory.limit_in_bytes"), path.join("memory.swappiness")),
            MemoryCgroup::V2(path) => (path.join("memory.max"), path.join("memory.swap.max")),
        };

        fs::write(limit, bytes.to_string()).expect("the machine has a memory cgroup");
        if swap.exists() {
            fs::write(swap, "0").expect("written");
        }
    }

    /// Returns the memory that is in use and is not a cache of files.
    fn used(&self) -> Option<u64> {
        let (path, usage, prefix) = match self {
            MemoryCgroup::V1(path) => (path, "memory.usage_in_bytes", "total_"),
            MemoryCgroup::V2(path) => (path, "memory.current", ""),
        };
        let usage: u64 = fs::read_to_string(path.join(usage)).ok()?.trim().parse().ok()?;

        let statistics = fs::read_to_string(path.join("memory.stat")).ok()?;
        let cache: u64 = statistics
            .lines()
            .filter_map(|line| line.strip_prefix(prefix)?.split_once(' '))
            .filter(|(name, _)| ["active_file", "inactive_file"].contains(name))
            .filter_map(|(_, bytes)| bytes.parse::<u64>().ok())
            .sum();
        Some(usage.saturating_sub(cache))
    }
}

/// Keeps a file in the format of `/proc/meminfo` up to date with a cgroup, until it is dropped.
struct MeminfoWriter {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl MeminfoWriter {
    fn start(path: &Path, cgroup: MemoryCgroup, limit: u64) -> MeminfoWriter {
        let file = File::create(path).expect("created");
        // Each version has the same length and is written at once, so that a reader never sees half of one.
        let write = move || {
            let Some(used) = cgroup.used() else { return };
            let total = limit >> 10;
            let free = limit.saturating_sub(used) >> 10;
            let content = format!("MemTotal: {total:12} kB\nMemFree: {free:12} kB\nMemAvailable: {free:12} kB\n");
            file.write_all_at(content.as_bytes(), 0).expect("written");
        };
        write();

        let is_stopped = Arc::new(AtomicBool::new(false));
        let flag = is_stopped.clone();
        let thread = thread::spawn(move || {
            while !flag.load(Ordering::Relaxed) {
                write();
                thread::sleep(MEMINFO_INTERVAL);
            }
        });
        MeminfoWriter { is_stopped, thread: Some(thread) }
    }
}

impl Drop for MeminfoWriter {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

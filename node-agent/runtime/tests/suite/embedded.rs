//! The embedded runtime, with the shim that is built with this crate.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use copepod_api::Timestamp;
use copepod_runtime::{
    ContainerSpec, EmbeddedRuntime, ExecOutput, Exit, Mount, Resources, RuntimeBackend, RuntimeError, SandboxNetwork,
    SandboxSpec, SandboxState, Seccomp, StartError, Usage,
};

use crate::{
    contract,
    world::{RuntimeFixture, TestedRuntime},
};

pub struct EmbeddedSubject {
    directory: PathBuf,
    pub runtime: EmbeddedRuntime,
}

impl TestedRuntime for EmbeddedSubject {
    async fn new(directory: &Path, _: &str, _: &Path) -> EmbeddedSubject {
        let program = PathBuf::from(env!("CARGO_BIN_EXE_copepod-shim"));
        let runtime = EmbeddedRuntime::open(&directory.join("run"), program).unwrap();
        EmbeddedSubject { directory: directory.into(), runtime }
    }

    async fn again(&self) -> EmbeddedSubject {
        EmbeddedSubject::new(&self.directory, "", Path::new("")).await
    }

    async fn create_sandbox(&self, spec: &SandboxSpec) -> Result<(), RuntimeError> {
        let netns = self.runtime.create_sandbox(spec).await?;
        assert_eq!(matches!(netns, SandboxNetwork::Namespace(netns) if netns.exists()), !spec.host_network);
        Ok(())
    }

    async fn remove_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        self.runtime.remove_sandbox(id).await
    }

    async fn start(&self, spec: &ContainerSpec) -> Result<Timestamp, StartError> {
        self.runtime.start(spec).await
    }

    async fn wait(&self, id: &str) -> Result<Exit, RuntimeError> {
        self.runtime.wait(id).await
    }

    async fn stop(&self, id: &str, grace: Duration) -> Result<(), RuntimeError> {
        self.runtime.stop(id, grace).await
    }

    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        self.runtime.remove_container(id).await
    }

    async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<ExecOutput, RuntimeError> {
        self.runtime.exec(id, command, timeout).await
    }

    async fn list(&self) -> Result<Vec<SandboxState>, RuntimeError> {
        self.runtime.list().await
    }

    async fn usage(&self) -> Vec<Usage> {
        self.runtime.usage().await
    }

    fn end(self, directory: &Path) {
        assert_eq!(fs::read_dir(directory.join("run/sandboxes")).unwrap().count(), 0);
    }
}

contract::suite!(EmbeddedSubject, #[ignore = "needs root, busybox"]);

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn its_network_is_empty_and_signals_are_told() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let (_, said) = world.run(|spec| spec.args = crate::world::words("grep -c : /proc/net/dev")).await;
    assert_eq!(said, "1", "only the loopback");
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    world.runtime.stop("main", Duration::ZERO).await.unwrap();
    let exit = world.runtime.wait("main").await.unwrap();
    assert_eq!((exit.code, exit.signal), (137, Some(9)));
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn usage_follows_starts_and_exits() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    assert_eq!(world.runtime.usage().await.len(), 0);
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    assert_eq!(world.runtime.usage().await.len(), 1);
    world.runtime.stop("main", Duration::ZERO).await.unwrap();
    assert_eq!(world.runtime.usage().await.len(), 0);
    world.end().await;
}

/// Stops the service like a service manager that knows its services by their cgroups, in each hierarchy that this
/// machine uses for that.
#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_pod_outlives_the_service_that_started_it() {
    let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified"].map(Path::new);
    let is_for_services = |root: &&&Path| root.join("cgroup.procs").exists();
    let roots: Vec<&Path> = roots.iter().filter(is_for_services).copied().collect();
    assert!(!roots.is_empty());
    let name = format!("copepod-suite-{}.service", std::process::id());
    let put = |place: &Path| fs::write(place.join("cgroup.procs"), std::process::id().to_string()).unwrap();
    for root in &roots {
        fs::create_dir(root.join(&name)).unwrap();
        put(&root.join(&name));
    }
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    roots.iter().for_each(|root| put(root));
    for root in &roots {
        let left = fs::read_to_string(root.join(&name).join("cgroup.procs")).unwrap();
        assert_eq!(left, "", "with the service would end");
        fs::remove_dir(root.join(&name)).unwrap();
    }
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn programs_begin_with_no_signal_ignored_or_blocked() {
    use nix::sys::signal::{SigHandler, Signal, signal};
    use tokio::io::AsyncReadExt;
    // As systemd, nohup or a shell may have started the agent.
    for ignored in [Signal::SIGHUP, Signal::SIGPIPE, Signal::SIGUSR1] {
        // SAFETY: ignoring a signal runs no code.
        unsafe { signal(ignored, SigHandler::SigIgn) }.unwrap();
    }
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    const NONE: &str = "SigBlk:\t0000000000000000\nSigIgn:\t0000000000000000";
    // Without a shell, which changes signals itself.
    let look = || ["grep", "-E", "SigBlk|SigIgn", "/proc/self/status"].map(str::to_owned).to_vec();
    let (_, said) = world.run(|spec| spec.args = look()).await;
    assert_eq!(said, NONE, "in a container");
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    // The shim does not ignore it, and survives it all the same.
    let shim = fs::read_to_string(world.directory.path().join("run/sandboxes/pod-0/shim.pid")).unwrap();
    assert!(Command::new("kill").args(["-HUP", shim.trim()]).status().unwrap().success());
    let command = look();
    let said = world.runtime.exec("main", &command, Duration::from_secs(20)).await.unwrap();
    assert_eq!(said.output.trim(), NONE, "in a probe or a hook");
    let mut process = world.runtime.runtime.run("main", &command, Default::default()).await.unwrap();
    let mut said = String::new();
    process.stdout.as_mut().unwrap().read_to_string(&mut said).await.unwrap();
    assert_eq!((said.trim(), process.ended.await.unwrap()), (NONE, 0), "in a command that somebody runs");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_sandbox_whose_shim_died_is_cleaned_up() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    let sandbox = world.directory.path().join("run/sandboxes/pod-0");
    let pid = fs::read_to_string(sandbox.join("shim.pid")).unwrap();
    let program = fs::read_to_string(format!("/proc/{0}/task/{0}/children", pid.trim())).unwrap();
    let program = Path::new("/proc").join(program.trim());
    // The start of a container returns when its process is about to execute the program, and perhaps has not yet.
    let is_program = || fs::read_to_string(program.join("cmdline")).unwrap().contains("sleep");
    let started = async {
        while !is_program() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), started).await.expect("the process becomes the program");
    Command::new("kill").args(["-9", pid.trim()]).status().unwrap();
    assert!(world.runtime.wait("main").await.unwrap().code == 137);
    let dead = async {
        while world.runtime.list().await.unwrap()[0].ready || program.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), dead).await.expect("the shim has ended, and what it had started");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn what_cannot_be_kept_is_refused_by_the_name_of_its_field() {
    let world = RuntimeFixture::<EmbeddedSubject>::new().await;
    let sysctls = |name: &str| [(name.to_owned(), "20000 30000".to_owned())].into();
    for (spec, field) in [
        (SandboxSpec { sysctls: sysctls("kernel.no_such_parameter"), ..world.sandbox() }, "not allowlisted"),
        (SandboxSpec { handler: "runsc".into(), ..world.sandbox() }, "spec.runtimeClassName"),
    ] {
        let refused = world.runtime.create_sandbox(&spec).await.unwrap_err().0;
        assert!(refused.contains(field), "{refused}");
    }
    let own = SandboxSpec { sysctls: sysctls("net.ipv4.ip_local_port_range"), ..world.sandbox() };
    world.runtime.create_sandbox(&own).await.unwrap();
    let (_, said) =
        world.run(|spec| spec.args = crate::world::words("cat /proc/sys/net/ipv4/ip_local_port_range")).await;
    assert_eq!(said.split_whitespace().collect::<Vec<_>>(), ["20000", "30000"]);
    let missing = ContainerSpec { seccomp: Seccomp::Localhost("/no/such".into()), ..world.container("c", "true") };
    match world.runtime.start(&missing).await {
        Err(StartError::Create(why)) => assert!(why.contains("seccompProfile.localhostProfile: /no/such"), "{why}"),
        other => panic!("{other:?}"),
    }
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_file_and_a_volume_are_mounted_at_dangling_links() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let place = world.directory.path();
    fs::create_dir_all(place.join("volume")).unwrap();
    fs::write(place.join("volume/zone"), "UTC\n").unwrap();
    std::os::unix::fs::symlink("usr/share/zoneinfo/UTC", place.join("rootfs/localtime")).unwrap();
    std::os::unix::fs::symlink("/config/data", place.join("rootfs/state")).unwrap();
    let mount =
        |source: &str, target: &str| Mount { source: place.join(source), target: target.into(), ..Mount::default() };

    let outcome = world
        .run(|spec| {
            spec.mounts = vec![mount("volume/zone", "/localtime"), mount("volume", "/state")];
            spec.working_dir = "/state/work".into();
            spec.args = crate::world::words("cat /localtime /config/data/zone; : > written");
        })
        .await;

    assert_eq!(outcome, (0, "UTC\nUTC".to_owned()));
    assert!(place.join("volume/work/written").exists());
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_mount_can_be_read_only_with_all_that_is_below_it() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let (source, below) = (world.directory.path().join("data"), world.directory.path().join("data/below"));
    fs::create_dir_all(&below).unwrap();
    let mounted = Command::new("mount").args(["-t", "tmpfs", "below"]).arg(&below).status().unwrap();
    assert!(mounted.success());
    for (recursive_read_only, expected) in [(false, "top"), (true, "top\nbelow")] {
        let mount = Mount {
            source: source.clone(),
            target: "/data".into(),
            read_only: true,
            recursive_read_only,
            ..Mount::default()
        };
        let script = "(: > /data/f) 2>/dev/null || echo top; (: > /data/below/f) 2>/dev/null || echo below";
        let (_, said) = world
            .run(|spec| {
                spec.mounts = vec![mount];
                spec.args = crate::world::words(script);
            })
            .await;
        assert_eq!(said, expected);
    }
    assert!(Command::new("umount").arg(&below).status().unwrap().success());
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_container_that_joins_sees_the_processes_of_its_target() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    let script = "cat /proc/1/cmdline; echo; echo of $(ls /proc | grep -c '^[0-9]')";
    let (code, said) = world
        .run(|spec| {
            spec.args = crate::world::words(script);
            spec.target = Some("main".into());
        })
        .await;
    assert_eq!(code, 0, "{said}");
    assert!(said.contains("sleep"), "the first process is the other container's: {said}");
    let missing = ContainerSpec { target: Some("other".into()), ..world.container("late", "true") };
    match world.runtime.start(&missing).await {
        Err(StartError::Create(why)) => assert!(why.contains("other"), "{why}"),
        other => panic!("{other:?}"),
    }
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn amounts_change_while_a_container_runs() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let amounts = |quota: i64, memory: i64| Resources {
        cpu_shares: Some(512),
        cpu_quota: Some(quota),
        memory_limit_bytes: Some(memory),
        oom_score_adj: None,
    };
    let spec = ContainerSpec { resources: amounts(10_000, 64 << 20), ..world.container("main", "sleep 600") };
    world.runtime.start(&spec).await.unwrap();
    for (quota, memory) in [(50_000, 128 << 20), (20_000, 32 << 20)] {
        world.runtime.runtime.resize("main", &amounts(quota, memory)).await.unwrap();
        let files = Command::new("sh")
            .arg("-c")
            .arg(format!("cat $(find /sys/fs/cgroup -path '*/{}/*/main/*' \\( -name memory.limit_in_bytes -o -name memory.max -o -name cpu.max -o -name cpu.cfs_quota_us \\))", world.node))
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&files.stdout).into_owned();
        assert!(said.contains(&quota.to_string()) && said.contains(&memory.to_string()), "{said}");
    }
    let too_small = world.runtime.runtime.resize("main", &amounts(20_000, 1)).await.unwrap_err();
    assert!(too_small.0.contains("below current usage"), "{too_small}");
    world.end().await;
}

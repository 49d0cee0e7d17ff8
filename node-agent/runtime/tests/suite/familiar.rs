//! What images and manifests rely on because all other runtimes do it, with the embedded runtime.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use copepod_runtime::{
    Capabilities, ContainerSpec, DeviceFile, Mount, Propagation, Resources, RuntimeBackend, SandboxSpec, StartError,
    State, StdioOptions, UserIds,
};
use serde_json::json;
use tokio::io::AsyncReadExt;

use crate::{
    embedded::EmbeddedSubject,
    world::{RuntimeFixture, TestedRuntime, words},
};

/// Waits until a condition holds, and fails if it never does.
async fn until(what: &str, is_so: impl Fn() -> bool) {
    let so = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), so).await.unwrap_or_else(|_| panic!("{what}"));
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_command_is_as_confined_as_its_container() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    // Without a shell, because some drop privileges that they do not need.
    let look = ["grep", "-E", "^(Uid|Gid|Groups|Cap|NoNewPrivs|Seccomp:)", "/proc/self/status"].map(str::to_owned);
    let none = Capabilities { add: vec![], drop: vec!["ALL".into()] };
    let web = || UserIds { uid: 1000, gid: 1001, groups: vec![7] };
    type Case<'a> = (&'a str, &'a dyn Fn(&mut ContainerSpec));
    let cases: [Case<'_>; 5] = [
        ("root", &|_| ()),
        ("web", &|spec| spec.user = web()),
        ("bound", &|spec| (spec.no_new_privileges, spec.capabilities) = (true, none.clone())),
        ("bound-web", &|spec| (spec.no_new_privileges, spec.user) = (true, web())),
        ("privileged", &|spec| spec.privileged = true),
    ];
    for (name, change) in cases {
        let (_, own) = world
            .run(|spec| {
                spec.args = look.to_vec();
                change(spec);
            })
            .await;
        assert_eq!(own.contains("Seccomp:\t2"), name != "privileged", "{own}");
        let mut spec = world.container(name, "sleep 600");
        change(&mut spec);
        world.runtime.start(&spec).await.unwrap();
        let said = world.runtime.exec(name, &look, Duration::from_secs(20)).await.unwrap();
        assert_eq!(said.output.trim(), own, "a probe or a hook of {name}");
        let mut process = world.runtime.runtime.run(name, &look, Default::default()).await.unwrap();
        let mut said = String::new();
        process.stdout.as_mut().unwrap().read_to_string(&mut said).await.unwrap();
        assert_eq!(said.trim(), own, "a command that somebody runs in {name}");
    }
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_command_without_a_limit_has_none() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    let said = world.runtime.exec("main", &words("sleep 0.2; echo done"), Duration::ZERO).await.unwrap();
    assert_eq!(said.output, "done\n");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_command_that_times_out_leaves_no_process_and_does_not_continue() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    // Like most applications, this first process reaps nothing.
    world.runtime.start(&world.container("main", "exec tail -f /dev/null")).await.unwrap();
    let run =
        async |script: &str, seconds| world.runtime.exec("main", &words(script), Duration::from_secs(seconds)).await;

    for script in [
        "sleep 600 || touch /tmp/continued",
        "sh -c 'sleep 600 | sleep 600; touch /tmp/continued'; true",
        "while true; do sleep 600; done",
        "(setsid sleep 600 &); sleep 600 & exec sleep 600",
    ] {
        assert_eq!(run(script, 1).await.unwrap_err().0, "command timed out", "{script}");
    }

    // What remains is the first process, this shell and its reaper.
    let script = "until set -- /proc/[0-9]*; [ $# = 3 ]; do sleep 0.1; done; ls /tmp";
    assert_eq!(run(script, 60).await.unwrap().output, "");

    // A command that ends in time keeps its status, and may leave a daemon behind.
    for (script, code) in [("sleep 600 & exit 3", 3), ("pidof sleep", 0), ("kill $$", 143), ("kill -9 $$", 137)] {
        assert_eq!(run(script, 60).await.unwrap().exit_code, code, "{script}");
    }
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn containers_share_their_processes_when_the_pod_asks_for_it() {
    let world = RuntimeFixture::<EmbeddedSubject>::new().await;
    world.runtime.create_sandbox(&SandboxSpec { share_pid: true, ..world.sandbox() }).await.unwrap();
    world.runtime.start(&world.container("main", "exec sleep 600")).await.unwrap();
    let script = "cat /proc/1/comm; cat /proc/*/comm 2> /dev/null | grep sleep";
    let (_, said) = world.run(|spec| spec.args = words(script)).await;
    assert_eq!(said, "pause\nsleep");
    // A command sees them as well, and the first process inherits its orphans.
    let command = words("(sleep 600 &) ; cat /proc/1/comm");
    assert_eq!(world.runtime.exec("main", &command, Duration::from_secs(20)).await.unwrap().output, "pause\n");
    let first = fs::read_to_string(world.directory.path().join("run/sandboxes/pod-0/first.pid")).unwrap();
    assert_eq!(fs::read_link(format!("/proc/{first}/exe")).unwrap(), Path::new("/memfd:pause (deleted)"));
    assert_eq!(fs::read_dir(format!("/proc/{first}/root")).unwrap().count(), 0, "there is nothing to be seen");
    let status = fs::read_to_string(format!("/proc/{first}/status")).unwrap();
    assert!(status.contains("CapPrm:\t0000000000000000") && status.contains("Uid:\t65535"), "{status}");

    // All processes end with the first one, and the sandbox has to be created again.
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(first.parse().unwrap()), nix::sys::signal::Signal::SIGKILL)
        .unwrap();
    assert_eq!(world.runtime.wait("main").await.unwrap().code, 137);
    let gone = async {
        while world.runtime.runtime.has_sandbox("pod-0").await.unwrap() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), gone).await.expect("the shim ends");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn whoever_runs_a_program_can_open_its_output_by_name() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let script = words("echo out > /dev/stdout; echo err > /proc/self/fd/2");
    let web = |spec: ContainerSpec| ContainerSpec { user: UserIds { uid: 1000, gid: 1001, groups: vec![] }, ..spec };
    for tty in [false, true] {
        let (code, said) =
            world.run(|spec| *spec = ContainerSpec { args: script.clone(), tty, ..web(spec.clone()) }).await;
        assert!(code == 0 && said.contains("out") && said.contains("err"), "{code} {said}");
    }
    world.runtime.start(&web(world.container("main", "sleep 600"))).await.unwrap();
    let said = world.runtime.exec("main", &script, Duration::from_secs(20)).await.unwrap();
    assert_eq!(said.output, "out\nerr\n");
    for tty in [false, true] {
        let mut process = world.runtime.runtime.run("main", &script, StdioOptions { stdin: false, tty }).await.unwrap();
        let mut said = String::new();
        process.stdout.as_mut().unwrap().read_to_string(&mut said).await.unwrap();
        assert!(said.contains("out") && process.ended.await == Ok(0), "{said}");
    }
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn root_of_a_pod_may_be_nobody_on_the_machine() {
    let world = RuntimeFixture::<EmbeddedSubject>::new().await;
    world.runtime.create_sandbox(&SandboxSpec { own_users: true, ..world.sandbox() }).await.unwrap();
    let first = world.runtime.runtime.users("pod-0").unwrap().first;
    // As images are mounted for such a pod.
    let root = world.directory.path().join("rootfs");
    let chown = Command::new("chown").args(["-hR", &format!("{first}:{first}")]).arg(root).status().unwrap();
    assert!(chown.success());
    let data = world.directory.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::write(data.join("secret"), "kept").unwrap();
    fs::set_permissions(data.join("secret"), fs::Permissions::from_mode(0o600)).unwrap();
    let look = "cat /proc/self/uid_map; id -u; id -G; cat /data/secret; echo; grep Seccomp: /proc/self/status";
    let spec = |script: &str, user: UserIds| ContainerSpec {
        mounts: vec![Mount { source: data.clone(), target: "/data".into(), ..Mount::default() }],
        working_dir: "/srv".into(),
        user,
        ..world.container("main", script)
    };
    let user = |uid: u32| UserIds { uid, gid: uid, groups: vec![7] };
    let script = format!("{look}; touch /data/made /srv/made && hostname; sleep 600");
    world.runtime.start(&spec(&script, user(0))).await.unwrap();
    until("it has looked", || world.said("main").ends_with("web-1")).await;
    let said = world.said("main");
    let words: Vec<&str> = said.split_whitespace().collect();
    assert_eq!(words[..3], ["0", &first.to_string(), "65536"], "{said}");
    assert_eq!(words[3..], ["0", "0", "7", "kept", "Seccomp:", "2", "web-1"], "{said}");
    assert_eq!(fs::metadata(data.join("made")).unwrap().uid(), 0, "other pods see it as theirs");
    let inside = world.runtime.exec("main", &crate::world::words(look), Duration::from_secs(20)).await.unwrap();
    assert_eq!(inside.output.trim(), said.trim_end_matches("web-1").trim(), "a command is one of them, too");
    let sandboxes = world.runtime.list().await.unwrap();
    let State::Running { pid, .. } = sandboxes[0].containers[0].state else { panic!("it has ended") };
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(status.contains(&format!("Uid:\t{first}")), "{status}");
    world.runtime.remove_container("main").await.unwrap();

    let (code, said) = world
        .run(|own| {
            *own = ContainerSpec {
                id: "run".into(),
                log_path: own.log_path.clone(),
                ..spec("id -u; echo x > /dev/stdout", user(1000))
            }
        })
        .await;
    assert_eq!((code, said.as_str()), (0, "1000\nx"));
    let too_many = world.runtime.start(&spec("true", user(70_000))).await;
    assert!(matches!(&too_many, Err(StartError::Create(why)) if why.contains("70000")), "{too_many:?}");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_working_directory_need_not_be_in_the_image() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let (code, said) = world
        .run(|spec| {
            spec.working_dir = "/srv/app/data".into();
            spec.args = words("echo $PWD");
        })
        .await;
    assert_eq!((code, said.as_str()), (0, "/srv/app/data"));
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn low_ports_and_ping_are_for_all_users_of_a_pod() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let script = "cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range";
    let (_, said) = world.run(|spec| spec.args = words(script)).await;
    assert_eq!(said.split_whitespace().collect::<Vec<_>>(), ["0", "0", "2147483647"]);
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn privileged_containers_have_the_machines_devices() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let count = |privileged: bool| {
        world.run(move |spec| {
            spec.privileged = privileged;
            spec.args = words("grep -o '^sysfs /sys sysfs r[ow]' /proc/mounts; ls /dev");
        })
    };
    let names = |said: String| said.lines().map(str::to_owned).collect::<BTreeSet<_>>();
    let (usual, all) = (names(count(false).await.1), names(count(true).await.1));
    let of_machine = fs::read_dir("/dev").unwrap().flatten().filter(|entry| {
        let kind = entry.file_type().unwrap();
        kind.is_char_device() || kind.is_block_device()
    });
    for device in of_machine {
        let name = device.file_name().into_string().unwrap();
        assert!(all.contains(&name) || name == "console", "{name} is not in {all:?}");
    }
    assert!(usual.contains("null") && usual.len() < 20, "{usual:?}");
    assert!(usual.contains("sysfs /sys sysfs ro") && all.contains("sysfs /sys sysfs rw"), "{usual:?} {all:?}");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_device_is_used_by_whoever_was_given_it_and_nobody_else() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let device = Path::new("/dev/loop-control");
    let given = DeviceFile { source: device.into(), target: "/dev/given".into(), access: "rw".into() };
    let shown = Mount { source: device.into(), target: "/dev/shown".into(), ..Mount::default() };
    let script = words("for name in given shown; do (: < /dev/$name) 2> /dev/null && echo $name; done; exit 0");
    let (_, said) = world.run(|spec| (spec.devices, spec.args) = (vec![given], script.clone())).await;
    assert_eq!(said, "given");
    let (_, said) = world.run(|spec| (spec.mounts, spec.args) = (vec![shown], script)).await;
    assert_eq!(said, "", "to see a device is not to have it");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_pod_may_bring_its_own_devices() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let source = world.directory.path().join("dev");
    fs::create_dir_all(source.join("shm")).unwrap();
    fs::write(source.join("mark"), "here").unwrap();
    let mount =
        |source: &Path, target: &str| Mount { source: source.into(), target: target.into(), ..Mount::default() };
    let words_file = world.directory.path().join("words");
    fs::write(&words_file, "").unwrap();
    let (code, said) = world
        .run(|spec| {
            spec.mounts = vec![mount(&source, "/dev"), mount(&words_file, "/dev/termination-log")];
            let script = "cat /dev/mark; echo; echo x > /dev/shm/x; echo bye > /dev/termination-log; ls /dev/pts/ptmx";
            spec.args = words(script);
        })
        .await;
    assert_eq!((code, said.as_str()), (0, "here\n/dev/pts/ptmx"));
    assert_eq!(fs::read_to_string(words_file).unwrap(), "bye\n");
    assert_eq!(fs::read_dir(source.join("shm")).unwrap().count(), 0, "shared memory is the pod's");
    // Nothing was created there except mount targets.
    let names: BTreeSet<PathBuf> =
        fs::read_dir(&source).unwrap().map(|entry| entry.unwrap().file_name().into()).collect();
    assert_eq!(names, ["mark", "mqueue", "pts", "shm", "termination-log"].map(PathBuf::from).into());
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_pod_is_bounded_as_a_whole() {
    let world = RuntimeFixture::<EmbeddedSubject>::new().await;
    let resources = Resources { cpu_shares: Some(700), memory_limit_bytes: Some(64 << 20), ..Resources::default() };
    world.runtime.create_sandbox(&SandboxSpec { resources, ..world.sandbox() }).await.unwrap();
    let pod = world.sandbox().cgroup_parent;
    let read = |files: [&str; 2]| {
        let found = files.iter().find_map(|file| fs::read_to_string(Path::new("/sys/fs/cgroup").join(file)).ok());
        found.expect("one of both versions").trim().to_owned()
    };
    let limit = || read([&format!("memory/{pod}/memory.limit_in_bytes"), &format!("{pod}/memory.max")]);
    let weight = |pod: &str| read([&format!("cpu/{pod}/cpu.shares"), &format!("{pod}/cpu.weight")]);
    assert_eq!(limit(), (64 << 20).to_string());
    assert_eq!(weight(&pod), weight(pod.rsplit_once('/').unwrap().0), "of its class it is the only one");
    let n_cpus = fs::read_to_string("/proc/cpuinfo").unwrap().lines().filter(|it| it.starts_with("processor")).count();
    let top = weight(pod.split('/').find(|part| !part.is_empty()).unwrap());
    assert!([1024, 100].map(|default| (default * n_cpus).to_string()).contains(&top), "{top} for {n_cpus} CPUs");
    world.runtime.start(&world.container("main", "sleep 600")).await.unwrap();
    let more = Resources { memory_limit_bytes: Some(128 << 20), ..resources };
    world.runtime.runtime.resize_pod(&world.sandbox().id, &more).await.unwrap();
    assert_eq!(limit(), (128 << 20).to_string());
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn images_may_name_any_signal_to_end_with() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    for (name, signal, number) in [("real", "SIGRTMIN+3", 37), ("usual", "SIGUSR1", 10)] {
        let script = format!("trap 'echo bye; exit 0' {number}; echo ready; while true; do sleep 0.05; done");
        let spec = ContainerSpec { stop_signal: Some(signal.into()), ..world.container(name, &script) };
        world.runtime.start(&spec).await.unwrap();
        until("its shell has set the trap", || world.said(name) == "ready").await;
        world.runtime.stop(name, Duration::from_secs(20)).await.unwrap();
        assert_eq!(world.said(name), "ready\nbye");
    }
    let sandboxes = world.runtime.list().await.unwrap();
    let has_ended = |state: &State| matches!(state, State::Exited(exit) if exit.code == 0);
    assert!(sandboxes[0].containers.iter().all(|container| has_ended(&container.state)));
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn makers_of_devices_may_finish_a_container() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let script = format!("cat > {}/told", world.directory.path().join("rootfs").display());
    let hook = json!([{"path": "/bin/sh", "args": ["sh", "-c", script], "env": ["PATH=/usr/bin:/bin"]}]);
    let (code, said) = world
        .run(|spec| {
            spec.hooks = [("createContainer".to_owned(), hook)].into();
            spec.args = words("cat /told");
        })
        .await;
    assert!(code == 0 && said.contains("\"bundle\""), "{code} {said}");
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn huge_pages_have_a_bound_where_the_machine_counts_them() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let counts = fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").is_ok_and(|all| all.contains("hugetlb"))
        || Path::new("/sys/fs/cgroup/hugetlb").exists();
    world
        .runtime
        .start(&ContainerSpec { huge_pages: [(2 << 20, 4 << 20)].into(), ..world.container("main", "sleep 60") })
        .await
        .unwrap();
    let cgroup = format!("{}/main", world.sandbox().cgroup_parent);
    let found = ["/sys/fs/cgroup", "/sys/fs/cgroup/hugetlb"].into_iter().flat_map(|root| {
        ["max", "limit_in_bytes"].map(|end| fs::read_to_string(format!("{root}/{cgroup}/hugetlb.2MB.{end}")))
    });
    let found: Vec<String> = found.flatten().collect();
    assert_eq!(found, if counts { vec!["4194304\n".to_owned()] } else { Vec::new() });
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_host_name_that_is_too_long_is_refused_with_what_to_change() {
    let world = RuntimeFixture::<EmbeddedSubject>::new().await;
    let named = |length| SandboxSpec { hostname: "a".repeat(length), ..world.sandbox() };
    let refusal = world.runtime.create_sandbox(&named(65)).await.unwrap_err().0;
    assert!(refusal.contains("longer than 64 characters") && refusal.contains("setHostnameAsFQDN"), "{refusal}");
    world.runtime.remove_sandbox("pod-0").await.unwrap();
    world.runtime.create_sandbox(&named(64)).await.unwrap();
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn later_mounts_travel_as_far_as_each_container_asks() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let shared = world.directory.path().join("shared");
    let on_machine = |script: &str| {
        let output = Command::new("sh").args(["-ec", script]).env("D", &shared).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().replace('\n', " ")
    };
    on_machine("mkdir $D; mount -t tmpfs shared $D; mount --make-shared $D; mkdir $D/both $D/in $D/none $D/machine");
    let containers =
        [("both", Propagation::Bidirectional), ("in", Propagation::HostToContainer), ("none", Propagation::Private)];
    for (id, propagation) in containers {
        let mounts = vec![Mount { source: shared.clone(), target: "/shared".into(), propagation, ..Mount::default() }];
        let spec = ContainerSpec { mounts, privileged: true, ..world.container(id, "sleep 600") };
        world.runtime.start(&spec).await.unwrap();
    }
    let within = async |id: &str, script: &str| {
        let script = words(&format!("D=/shared; {script}"));
        let said = world.runtime.exec(id, &script, Duration::ZERO).await.unwrap();
        assert_eq!(said.exit_code, 0, "{id}: {}", said.output);
        said.output.replace('\n', " ")
    };
    let mount = |name: &str| format!("mount -t tmpfs {name} $D/{name} && echo {name} > $D/{name}/file");
    on_machine(&mount("machine"));
    let mut seen = Vec::new();
    for (id, _) in containers {
        within(id, &mount(id)).await;
    }
    for (id, _) in containers {
        seen.push(within(id, "cat $D/*/file").await);
    }
    seen.push(on_machine("cat $D/*/file"));
    on_machine("umount -R $D");
    assert_eq!(seen, ["both machine ", "both in machine ", "none ", "both machine "]);
    world.end().await;
}

/// As the node plugins of most CSI drivers are.
#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_container_that_shares_one_mount_covers_nothing_of_the_machine_with_its_others() {
    let world = RuntimeFixture::<EmbeddedSubject>::new().await;
    world.runtime.create_sandbox(&SandboxSpec { host_network: true, ..world.sandbox() }).await.unwrap();
    let shared = world.directory.path().join("shared");
    let on_machine = |script: &str| {
        let output = Command::new("sh").args(["-ec", script]).env("D", &shared).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().replace('\n', " ")
    };
    on_machine(
        "mkdir $D; mount -t tmpfs shared $D; mount --make-shared $D; mkdir -p $D/pods/new $D/run/token $D/token",
    );
    on_machine("echo machine > $D/run/token/file; echo pod > $D/token/file");
    let bind = |source: &str, target: &str, propagation| Mount {
        source: shared.join(source),
        target: target.into(),
        propagation,
        ..Mount::default()
    };
    let mounts = vec![
        bind("pods", "/pods", Propagation::Bidirectional),
        bind("run", "/host", Propagation::Private),
        bind("token", "/host/token", Propagation::Private),
    ];
    let spec = ContainerSpec { mounts, privileged: true, ..world.container("plugin", "sleep 600") };
    world.runtime.start(&spec).await.unwrap();
    let script = words("mount -t tmpfs new /pods/new && cp /host/token/file /pods/new/ && ls /sys/fs/cgroup");
    let said = world.runtime.exec("plugin", &script, Duration::ZERO).await.unwrap();
    let seen = on_machine("cat $D/run/token/file $D/pods/new/file; umount -R $D");
    assert!(said.exit_code == 0 && said.output.contains("cpu"), "{said:?}");
    assert_eq!(seen, "machine pod ");
    world.end().await;
}

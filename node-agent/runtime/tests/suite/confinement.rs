//! A default container gets no more under the embedded runtime than under containerd. The same probes run under both.

use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Duration};

use copepod_runtime::{Capabilities, ContainerSpec, Mount, RuntimeBackend, SandboxSpec, Seccomp, State, UserIds};
use nix::{
    libc,
    sys::statvfs::{FsFlags, fstatvfs},
};
use serde_json::json;

use crate::{
    containerd::ContainerdSubject,
    embedded::EmbeddedSubject,
    world::{RuntimeFixture, TestedRuntime, words},
};

/// What the filter does with each call: `allowed`, `EPERM` or `ENOSYS`.
type Verdicts = BTreeMap<String, String>;

/// Calls from this number on are newer than the profile of containerd 1.6.
const FIRST_RECENT_CALL: u32 = 451;

#[tokio::test]
#[ignore = "needs root, busybox, containerd, cc"]
async fn no_call_is_allowed_that_containerd_denies() {
    let embedded = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let containerd = RuntimeFixture::<ContainerdSubject>::with_sandbox().await;
    let probe = build_probe(embedded.directory.path());
    let version = containerd.runtime.cri.version();
    let is_old = version.trim_start_matches("containerd://").trim_start_matches('v').starts_with("1.");
    println!("comparing with {version}");

    for change in [as_root, as_restricted_user] {
        let ours = verdicts(&embedded, &probe, change).await;
        let theirs = verdicts(&containerd, &probe, change).await;
        assert_eq!(theirs[&call(libc::SYS_keyctl)], "EPERM", "containerd has no filter");

        let mut extra = only_allowed_by(&ours, &theirs);
        extra.retain(|name| !(is_old && is_recent(name)));
        assert!(extra.is_empty(), "{version} denies {extra:?}");

        // Older versions still allow AF_ALG, AF_VSOCK and io_uring. Linux has never implemented 214 and 215 of x86-64.
        let unwanted = ["38", "40"]
            .map(|family| ["socket", "socket32", "socket-upper-half"].map(|kind| format!("{kind} {family}")));
        let mut missing = only_allowed_by(&theirs, &ours);
        missing.retain(|name| !unwanted.as_flattened().contains(name) && !is_recent(name));
        missing.retain(|name| !matches!(number(name), 214 | 215 | 425..=427));
        assert!(missing.is_empty(), "programs that run under {version} may need {missing:?}");
    }

    embedded.end().await;
    containerd.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox, containerd"]
async fn privileges_and_kernel_files_match_those_under_containerd() {
    for host_network in [false, true] {
        let embedded = RuntimeFixture::<EmbeddedSubject>::new().await;
        let containerd = RuntimeFixture::<ContainerdSubject>::new().await;
        embedded.runtime.create_sandbox(&SandboxSpec { host_network, ..embedded.sandbox() }).await.unwrap();
        containerd.runtime.create_sandbox(&SandboxSpec { host_network, ..containerd.sandbox() }).await.unwrap();

        for change in [as_root, as_restricted_user] {
            let script = "grep -E '^(Umask|Uid|Gid|Cap...|NoNewPrivs|Seccomp):' /proc/self/status; ls /proc/self/fd";
            assert_eq!(output(&embedded, script, change).await, output(&containerd, script, change).await);
        }

        let ours = kernel_mounts(&embedded).await;
        assert_eq!(ours, kernel_mounts(&containerd).await, "hostNetwork: {host_network}");

        // Through CRI, containerd masks the paths that we request. Its own list is an independent source.
        for path in containerd.runtime.default_masked_paths().iter().map(String::as_str).chain(["/proc/interrupts"]) {
            assert!(ours.contains_key(path) || !Path::new(path).exists(), "{path} is not masked");
        }

        embedded.end().await;
        containerd.end().await;
    }
}

#[tokio::test]
#[ignore = "needs root, busybox, cc"]
async fn every_form_of_the_default_profile_denies_dangerous_and_unknown_calls() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let probe = build_probe(world.directory.path());
    let own = verdicts(&world, &probe, as_root).await;

    for name in ["socket 38", "socket 40", "clone-bit 28", &call(libc::SYS_pidfd_getfd), &call(libc::SYS_unshare)] {
        assert_eq!(own[name], "EPERM", "{name}");
    }
    for name in ["call 511", "socket-upper-half 38", &call(libc::SYS_clone3)] {
        assert_eq!(own[name], "ENOSYS", "{name}");
    }

    let main = ContainerSpec { mounts: vec![probe.clone()], ..world.container("main", "sleep 600") };
    world.runtime.start(&main).await.unwrap();
    let command = words("/probe");
    let compiled = world.runtime.exec("main", &command, Duration::from_secs(60)).await.unwrap();
    assert_eq!(parse(&compiled.output), own);

    let sandbox = world.directory.path().join("run/sandboxes/pod-0");
    fs::remove_file(sandbox.join("bundles/main/seccomp.bpf")).unwrap();
    let refused = world.runtime.exec("main", &words("true"), Duration::from_secs(60)).await.unwrap_err();
    assert!(refused.0.contains("reading the seccomp filter"), "{refused}");

    // Shims of earlier releases know neither of these files, and compile the profile in the config.
    fs::remove_file(sandbox.join("loads-seccomp-bpf")).unwrap();
    world.runtime.start(&ContainerSpec { mounts: vec![probe], ..world.container("old", "sleep 600") }).await.unwrap();
    fs::remove_file(sandbox.join("bundles/old/seccomp.bpf")).unwrap();
    let from_config = world.runtime.exec("old", &command, Duration::from_secs(60)).await.unwrap();
    assert_eq!(parse(&from_config.output), own);
    world.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox, containerd, cc"]
async fn a_mask_in_a_localhost_profile_means_the_same_as_under_containerd() {
    let embedded = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let containerd = RuntimeFixture::<ContainerdSubject>::with_sandbox().await;
    let probe = build_probe(embedded.directory.path());

    let path = embedded.directory.path().join("profile.json");
    let condition = json!({"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": 6, "valueTwo": 0});
    let rule = json!({"names": ["personality"], "action": "SCMP_ACT_ERRNO", "args": [condition]});
    fs::write(&path, json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]}).to_string()).unwrap();

    let ours = verdicts(&embedded, &probe, |spec| spec.seccomp = Seccomp::Localhost(path.clone())).await;
    let theirs = verdicts(&containerd, &probe, |spec| spec.seccomp = Seccomp::Localhost(path.clone())).await;
    for verdicts in [ours, theirs] {
        assert_eq!(verdicts["personality-bit 0"], "EPERM");
        assert_eq!(verdicts["personality-bit 1"], "allowed");
    }

    embedded.end().await;
    containerd.end().await;
}

#[tokio::test]
#[ignore = "needs root, busybox"]
async fn a_process_that_waits_to_start_has_a_read_only_binary_and_no_file_of_the_node() {
    let world = RuntimeFixture::<EmbeddedSubject>::with_sandbox().await;
    let spec = ContainerSpec { stdin: true, awaits_attach: true, ..world.container("main", "true") };
    world.runtime.start(&spec).await.unwrap();
    let sandboxes = world.runtime.list().await.unwrap();
    let State::Running { pid, .. } = sandboxes[0].containers[0].state else { panic!("the container has ended") };

    let binary = fs::File::open(format!("/proc/{pid}/exe")).unwrap();
    assert!(fstatvfs(&binary).unwrap().flags().contains(FsFlags::ST_RDONLY));
    let error = binary.set_permissions(binary.metadata().unwrap().permissions()).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EROFS));

    for entry in fs::read_dir(format!("/proc/{pid}/fd")).unwrap() {
        // The process may still be closing its channel to the shim.
        let Ok(target) = fs::read_link(entry.unwrap().path()) else { continue };
        assert!(!target.is_absolute() || target == Path::new("/dev/null"), "{} is open", target.display());
    }
    world.end().await;
}

fn as_root(_: &mut ContainerSpec) {}

fn as_restricted_user(spec: &mut ContainerSpec) {
    spec.user = UserIds { uid: 1000, gid: 1001, groups: vec![1001] };
    spec.capabilities = Capabilities { add: Vec::new(), drop: vec!["ALL".into()] };
    spec.no_new_privileges = true;
}

/// Compiles the probe, and returns a mount of it at `/probe`.
fn build_probe(directory: &Path) -> Mount {
    let source = directory.join("probe.c");
    let binary = directory.join("probe");
    fs::write(&source, include_str!("confinement_probe.c")).unwrap();
    assert!(Command::new("cc").args(["-static", "-o"]).arg(&binary).arg(source).status().unwrap().success());

    Mount { source: binary, target: "/probe".into(), read_only: true, ..Mount::default() }
}

/// Runs a script that must succeed, and returns its output.
async fn output<R: TestedRuntime>(
    world: &RuntimeFixture<R>,
    script: &str,
    change: impl FnOnce(&mut ContainerSpec),
) -> String {
    let (code, output) = world
        .run(|spec| {
            spec.args = words(script);
            change(spec);
        })
        .await;

    assert_eq!(code, 0, "{output}");
    output
}

async fn verdicts<R: TestedRuntime>(
    world: &RuntimeFixture<R>,
    probe: &Mount,
    change: impl FnOnce(&mut ContainerSpec),
) -> Verdicts {
    let output = output(world, "/probe", |spec| {
        spec.mounts.push(probe.clone());
        change(spec);
    });
    parse(&output.await)
}

fn parse(output: &str) -> Verdicts {
    let pairs = output.lines().map(|line| line.split_once('=').expect(line));
    pairs.map(|(name, verdict)| (name.to_owned(), verdict.to_owned())).collect()
}

fn only_allowed_by(one: &Verdicts, other: &Verdicts) -> Vec<String> {
    one.keys().filter(|name| one[*name] == "allowed" && other[*name] != "allowed").cloned().collect()
}

fn call(number: libc::c_long) -> String {
    format!("call {number}")
}

fn number(name: &str) -> u32 {
    name.rsplit(' ').next().unwrap().parse().unwrap()
}

fn is_recent(name: &str) -> bool {
    number(name) >= FIRST_RECENT_CALL
}

/// Returns the type and the access mode of each mount in `/proc` and `/sys`. The runtimes mount different cgroup
/// controllers, so those are left out if they are read-only.
async fn kernel_mounts<R: TestedRuntime>(world: &RuntimeFixture<R>) -> BTreeMap<String, String> {
    let mut mounts = BTreeMap::new();

    for line in output(world, "grep -E '^[^ ]+ /(proc|sys)' /proc/mounts", as_root).await.lines() {
        let fields: Vec<&str> = line.split(' ').collect();
        let [_, path, kind, options, ..] = fields[..] else { panic!("{line}") };
        let access = &options[..2];
        if !path.starts_with("/sys/fs/cgroup") || (access == "rw" && kind != "tmpfs") {
            mounts.insert(path.to_owned(), format!("{kind} {access}"));
        }
    }
    mounts
}

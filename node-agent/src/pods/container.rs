//! Builds the spec of a container for the runtime, from the pod's spec and the image.

use std::{
    collections::BTreeMap,
    io::Read,
    path::{Path, PathBuf},
};

use copepod_api::quantity::Quantity;
use copepod_devices::DeviceRunOptions;
use copepod_pods::{
    ContainerTermination, QosClass, RunSetup,
    env::{ContainerEnv, expand, expand_all, resolve},
    qos::amount,
    spec,
};
use copepod_volumes::PreparedVolumes;
use k8s_openapi::api::core::v1::{
    Container, ContainerUser, LinuxContainerUser, Pod, PodSecurityContext, ResourceRequirements, SecurityContext,
    VolumeMount, VolumeMountStatus,
};
use nix::{
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::Mode,
};

use crate::{
    backends::interfaces::{
        Capabilities, ContainerImageConfig, ContainerSpec, DeviceFile, Exit, Mount, PodRef, Propagation, Resources,
        Seccomp, UserAsked, UserIds,
    },
    container_logs::directories,
    host::node_info,
    images::image_volumes::ImageVolumePaths,
    machine_context::{MachineContext, PodSources},
    pods::{etc_files, security_context, worker::pod_ref},
};

/// The exit code of a container whose command could not be run, as in Kubernetes.
pub const START_ERROR_EXIT: i32 = 128;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Files with users are small. A huge one would be an attack.
const USERS_MAX_BYTES: u64 = 1 << 20;

/// What a container's spec in the runtime depends on besides its spec in the pod.
pub struct ContainerContext<'a> {
    pub machine: &'a MachineContext,
    pub pod: &'a Pod,
    pub image: &'a ContainerImageConfig,
    /// The additions of its device plugins.
    pub devices: DeviceRunOptions,
    pub volumes: &'a PreparedVolumes,
    pub seccomp: Seccomp,
    pub rootfs: PathBuf,
    pub sandbox_id: &'a str,
    pub attempt: u32,
    pub id: &'a str,
    /// The running container whose PID namespace this one joins.
    pub target: Option<String>,
}

pub fn id(pod: &PodRef, name: &str, attempt: u32) -> String {
    format!("{}-{name}-{attempt}", pod.uid)
}

/// The variables of the image, then those of devices and Kubernetes, then those of the spec. Later ones replace earlier
/// ones.
pub fn env(
    machine: &MachineContext,
    pod: &Pod,
    wanted: &Container,
    image: &ContainerImageConfig,
    devices: &DeviceRunOptions,
    volumes: &PreparedVolumes,
    ips: &[String],
) -> Result<ContainerEnv, String> {
    let sources = PodSources { machine, pod, pod_ips: ips, images: &ImageVolumePaths::new(), volumes };
    let services = machine.services_for(pod.metadata.namespace.as_deref().unwrap_or_default());
    let said = resolve(pod, wanted, &services, &sources, &machine.facts(ips))?;
    let mut env = ContainerEnv::default();
    env.set("PATH", DEFAULT_PATH);
    env.set("HOSTNAME", etc_files::hostname(pod, &machine.name, &machine.domain));
    for (name, value) in image.env.iter().filter_map(|line| line.split_once('=')) {
        env.set(name, value);
    }
    for (name, value) in &devices.env {
        env.set(name, value);
    }
    if wanted.tty == Some(true) && env.get("TERM").is_none() {
        env.set("TERM", "xterm");
    }
    for (name, value) in said.0 {
        env.set(name, value);
    }
    Ok(env)
}

pub fn spec(context: &ContainerContext, wanted: &Container, mut env: ContainerEnv) -> Result<ContainerSpec, String> {
    let ContainerContext { machine, pod, image, rootfs, .. } = context;
    let reference = pod_ref(pod);
    let none = SecurityContext::default();
    let security = wanted.security_context.as_ref().unwrap_or(&none);
    let pod_none = PodSecurityContext::default();
    let pod_security = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()).unwrap_or(&pod_none);

    let (user, user_asked) = if rootfs.as_os_str().is_empty() {
        (UserIds::default(), Some(requested_user(image, security, pod_security)?))
    } else {
        let (user, home) = user(rootfs, image, security, pod_security)?;
        if env.get("HOME").is_none() {
            env.set("HOME", home);
        }
        (user, None)
    };
    let args = command(wanted, image, &env);
    if args.is_empty() {
        return Err("no command specified: neither the container nor its image names one".into());
    }
    let working_dir = [wanted.working_dir.as_deref().unwrap_or_default(), image.working_dir.as_str(), "/"]
        .into_iter()
        .find(|dir| !dir.is_empty())
        .unwrap_or("/");
    let privileged = security.privileged == Some(true);
    let capabilities = security.capabilities.as_ref();
    Ok(ContainerSpec {
        id: context.id.into(),
        sandbox_id: context.sandbox_id.into(),
        pod: reference.clone(),
        name: wanted.name.clone(),
        attempt: context.attempt,
        image: spec::image(wanted).into(),
        image_id: image.id.clone(),
        rootfs: rootfs.clone(),
        read_only_rootfs: security.read_only_root_filesystem == Some(true),
        args,
        working_dir: working_dir.into(),
        user,
        user_asked,
        mounts: mounts(context, wanted, &reference, &env)?,
        devices: devices(context, wanted)?,
        described: context.devices.described.clone(),
        annotations: context.devices.annotations.clone(),
        hooks: BTreeMap::new(),
        privileged,
        no_new_privileges: !privileged && security.allow_privilege_escalation == Some(false),
        capabilities: Capabilities {
            add: capabilities.and_then(|asked| asked.add.clone()).unwrap_or_default(),
            drop: capabilities.and_then(|asked| asked.drop.clone()).unwrap_or_default(),
        },
        seccomp: context.seccomp.clone(),
        app_armor: security_context::app_armor(pod, wanted)
            .map_err(|why| format!("securityContext.appArmorProfile: {why}"))?,
        selinux: security_context::selinux(pod, wanted),
        unmasked_proc: security.proc_mount.as_deref() == Some("Unmasked"),
        resources: resources(machine, pod, wanted),
        huge_pages: huge_pages(&machine.allocatable, wanted),
        cgroup_parent: cgroup_parent(&machine.cgroup, pod),
        log_path: log_path(machine, &reference, wanted, context.attempt)?,
        stop_signal: stop_signal(wanted).or_else(|| image.stop_signal.clone()),
        stdin: wanted.stdin == Some(true),
        stdin_once: wanted.stdin_once == Some(true),
        tty: wanted.tty == Some(true),
        target: context.target.clone(),
        env: env.0,
    })
}

/// What a container has got, for its status. Mounts are only listed where they may differ from the spec: every status
/// is stored and sent to all who watch.
pub fn setup(wanted: &Container, spec: &ContainerSpec) -> RunSetup {
    let UserIds { uid, gid, groups } = &spec.user;
    let supplemental_groups = Some(groups.iter().copied().map(i64::from).collect());
    let linux = Some(LinuxContainerUser { uid: (*uid).into(), gid: (*gid).into(), supplemental_groups });
    let status = |mount: &VolumeMount| {
        let target = Path::new("/").join(&mount.mount_path);
        let is_recursive = spec.mounts.iter().any(|made| made.target == target && made.recursive_read_only);
        let recursive = if is_recursive { "Enabled" } else { "Disabled" };
        VolumeMountStatus {
            name: mount.name.clone(),
            mount_path: mount.mount_path.clone(),
            read_only: mount.read_only,
            recursive_read_only: (mount.read_only == Some(true)).then(|| recursive.to_owned()),
            ..VolumeMountStatus::default()
        }
    };
    let mounts = wanted.volume_mounts.as_ref().filter(|all| all.iter().any(|one| one.recursive_read_only.is_some()));
    RunSetup {
        user: spec.user_asked.is_none().then_some(ContainerUser { linux }),
        volume_mounts: mounts.map(|mounts| mounts.iter().map(status).collect()),
    }
}

fn stop_signal(wanted: &Container) -> Option<String> {
    wanted.lifecycle.as_ref().and_then(|lifecycle| lifecycle.stop_signal.clone())
}

fn log_path(machine: &MachineContext, pod: &PodRef, wanted: &Container, attempt: u32) -> Result<PathBuf, String> {
    let path = machine.log_path(pod, &wanted.name, attempt);
    let dir = path.parent().unwrap_or(Path::new("/"));
    let made = directories::directory(machine, pod).and_then(|_| std::fs::create_dir_all(dir));
    made.map_err(|error| format!("{}: {error}", dir.display()))?;
    directories::link(machine, pod, &wanted.name, attempt);
    Ok(path)
}

/// `command` replaces the entrypoint and the command of the image; `args` only replaces the command.
fn command(wanted: &Container, image: &ContainerImageConfig, env: &ContainerEnv) -> Vec<String> {
    let said =
        |list: &Option<Vec<String>>| -> Vec<String> { list.iter().flatten().map(|text| expand(text, env)).collect() };
    let (command, args) = (said(&wanted.command), said(&wanted.args));
    match (command.is_empty(), args.is_empty()) {
        (false, _) => [command, args].concat(),
        (true, false) => [image.entrypoint.clone(), args].concat(),
        (true, true) => [image.entrypoint.clone(), image.command.clone()].concat(),
    }
}

fn mounts(
    context: &ContainerContext,
    wanted: &Container,
    pod: &PodRef,
    env: &ContainerEnv,
) -> Result<Vec<Mount>, String> {
    let mut mounts = Vec::new();
    let home = context.machine.pod_dir(&pod.uid);
    for (index, mount) in wanted.volume_mounts.iter().flatten().enumerate() {
        let sub_path = match (&mount.sub_path, &mount.sub_path_expr) {
            (_, Some(expression)) if !expression.is_empty() => Some(expand_all(expression, env)?),
            (path, _) => path.clone(),
        };
        let slot = copepod_volumes::ContainerMountSlot { home: &home, container: &wanted.name, index };
        let source = copepod_volumes::mount_source(context.volumes, mount, sub_path.as_deref(), slot)
            .map_err(|error| error.to_string())?;
        let read_only_volume = context.volumes.get(&mount.name).is_some_and(|made| made.read_only);
        let target = PathBuf::from(&mount.mount_path);
        let target = if target.is_absolute() { target } else { Path::new("/").join(target) };
        mounts.push(Mount {
            source,
            target,
            read_only: mount.read_only == Some(true) || read_only_volume,
            recursive_read_only: match mount.recursive_read_only.as_deref() {
                Some("Enabled") => true,
                // Not known for runtimes that mount root file systems themselves.
                Some("IfPossible") => !context.rootfs.as_os_str().is_empty(),
                _ => false,
            },
            propagation: match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => Propagation::HostToContainer,
                Some("Bidirectional") => Propagation::Bidirectional,
                _ => Propagation::Private,
            },
        });
    }
    mounts.extend(context.devices.mounts.iter().map(|mount| Mount {
        source: mount.source.clone(),
        target: mount.target.clone(),
        read_only: mount.read_only,
        recursive_read_only: false,
        propagation: Propagation::Private,
    }));
    let etc = etc_files::etc_dir(context.machine, pod);
    for name in ["hosts", "resolv.conf", "hostname"] {
        add(&mut mounts, etc.join(name), &format!("/etc/{name}"), false);
    }
    let words =
        wanted.termination_message_path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/dev/termination-log");
    let source = etc_files::make_termination_log(context.machine, pod, &wanted.name, context.attempt)
        .map_err(|error| format!("termination log: {error}"))?;
    add(&mut mounts, source, words, false);
    // Parents before what is mounted inside them.
    mounts.sort_by_key(|mount| mount.target.components().count());
    Ok(mounts)
}

fn devices(context: &ContainerContext, wanted: &Container) -> Result<Vec<DeviceFile>, String> {
    let given = context.devices.devices.iter().map(|device| DeviceFile {
        source: device.source.clone(),
        target: device.target.clone(),
        access: device.access.clone(),
    });
    Ok(block_volumes(context.volumes, wanted)?.into_iter().chain(given).collect())
}

/// Block volumes, which the container gets as devices.
fn block_volumes(volumes: &PreparedVolumes, wanted: &Container) -> Result<Vec<DeviceFile>, String> {
    let wanted = wanted.volume_devices.iter().flatten().map(|device| {
        let volume = volumes.get(&device.name);
        let volume = volume.ok_or_else(|| format!("volumeDevices: there is no volume {:?}", device.name))?;
        let access = if volume.read_only { "r" } else { "rw" };
        Ok(DeviceFile { source: volume.path.clone(), target: device.device_path.clone().into(), access: access.into() })
    });
    wanted.collect()
}

/// Adds a mount, unless the spec mounts something at the same path.
fn add(mounts: &mut Vec<Mount>, source: PathBuf, target: &str, read_only: bool) {
    let target = PathBuf::from(target);
    if !mounts.iter().any(|mount| mount.target == target) {
        mounts.push(Mount { source, target, read_only, recursive_read_only: false, propagation: Propagation::Private });
    }
}

/// The user of the container, and its home directory.
fn user(
    rootfs: &Path,
    image: &ContainerImageConfig,
    security: &SecurityContext,
    pod_security: &PodSecurityContext,
) -> Result<(UserIds, String), String> {
    let said = security.run_as_user.or(pod_security.run_as_user);
    let (name, group) =
        image.user.split_once(':').map_or((image.user.as_str(), None), |(user, group)| (user, Some(group)));
    let name = match said {
        Some(user) => number("runAsUser", user)?.to_string(),
        None if name.is_empty() => "0".to_owned(),
        None => name.to_owned(),
    };
    let passwd = read_inside(rootfs, "etc/passwd");
    let groups_file = read_inside(rootfs, "etc/group");
    let known = entries(&passwd).find(|entry| entry[0] == name || entry.get(2) == Some(&name.as_str()));
    let field = |index: usize| known.as_ref().and_then(|entry| entry.get(index)).and_then(|id| id.parse::<u32>().ok());
    let uid = match name.parse::<u32>() {
        Ok(uid) => uid,
        Err(_) => {
            field(2).ok_or_else(|| format!("the image's user {name:?} is not in its /etc/passwd: use runAsUser"))?
        }
    };
    let gid = match (security.run_as_group.or(pod_security.run_as_group), group) {
        (Some(group), _) => number("runAsGroup", group)?,
        (None, Some(group)) if said.is_none() && !group.is_empty() => match group.parse::<u32>() {
            Ok(gid) => gid,
            Err(_) => entries(&groups_file)
                .find(|entry| entry[0] == group)
                .and_then(|entry| entry.get(2).and_then(|id| id.parse().ok()))
                .ok_or_else(|| format!("the image's group {group:?} is not in its /etc/group: use runAsGroup"))?,
        },
        _ => field(3).unwrap_or(0),
    };
    if security.run_as_non_root.or(pod_security.run_as_non_root) == Some(true) && uid == 0 {
        return Err(RUNS_AS_ROOT.into());
    }
    let mut groups = Vec::new();
    if pod_security.supplemental_groups_policy.as_deref() != Some("Strict")
        && let Some(known) = &known
    {
        let member = |entry: &Vec<&str>| entry.get(3).is_some_and(|members| members.split(',').any(|m| m == known[0]));
        groups.extend(entries(&groups_file).filter(member).filter_map(|entry| entry.get(2)?.parse::<u32>().ok()));
    }
    groups.extend(groups_said(pod_security)?);
    // Otherwise a setgid program would rid the user of this group, and of what is denied to it (CVE-2023-25173).
    groups.push(gid);
    groups.sort_unstable();
    groups.dedup();
    let home = known.as_ref().and_then(|entry| entry.get(5)).filter(|home| !home.is_empty()).unwrap_or(&"/");
    Ok((UserIds { uid, gid, groups }, (*home).to_owned()))
}

/// The requested user, for a runtime that has the image's files and resolves it itself.
fn requested_user(
    image: &ContainerImageConfig,
    security: &SecurityContext,
    pod_security: &PodSecurityContext,
) -> Result<UserAsked, String> {
    let said = security.run_as_user.or(pod_security.run_as_user);
    let of_image = image.user.split(':').next().unwrap_or_default();
    if security.run_as_non_root.or(pod_security.run_as_non_root) == Some(true) {
        let is_root = match said {
            Some(user) => user == 0,
            None => ["", "root"].contains(&of_image) || of_image.parse() == Ok(0),
        };
        if is_root {
            return Err(RUNS_AS_ROOT.into());
        }
        if said.is_none() && of_image.parse::<u32>().is_err() {
            return Err(format!(
                "container has runAsNonRoot and image has non-numeric user ({of_image}), cannot verify user is non-root: set runAsUser"
            ));
        }
    }
    let group = match security.run_as_group.or(pod_security.run_as_group) {
        Some(group) => Some(number("runAsGroup", group)?),
        None => None,
    };
    let user = match said {
        Some(user) => Some(number("runAsUser", user)?.to_string()),
        // CRI has no group without a user.
        None if group.is_some() => Some(if of_image.is_empty() { "0" } else { of_image }.to_owned()),
        None => None,
    };
    Ok(UserAsked {
        user,
        group,
        groups: groups_said(pod_security)?,
        is_strict: pod_security.supplemental_groups_policy.as_deref() == Some("Strict"),
    })
}

const RUNS_AS_ROOT: &str = "container has runAsNonRoot and image will run as root: set runAsUser, or use another image";

fn number(name: &str, value: i64) -> Result<u32, String> {
    u32::try_from(value).map_err(|_| format!("{name} {value} is not a user or group: it must be 0 to {}", u32::MAX))
}

fn groups_said(pod_security: &PodSecurityContext) -> Result<Vec<u32>, String> {
    let said = pod_security.supplemental_groups.iter().flatten().chain(&pod_security.fs_group);
    said.map(|group| number("supplementalGroups", *group)).collect()
}

pub fn is_privileged(wanted: &Container) -> bool {
    wanted.security_context.as_ref().and_then(|security| security.privileged) == Some(true)
}

fn entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect::<Vec<_>>()).filter(|entry| entry.len() > 2)
}

/// Reads a small file of an image. Its links are resolved as if the image were the root of the machine.
fn read_inside(rootfs: &Path, path: &str) -> String {
    let read = || -> Option<String> {
        let root = open(rootfs, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
        // Non-blocking, because an image may have a pipe at this path.
        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let file = std::fs::File::from(openat2(&root, path, how).ok()?);
        let mut text = String::new();
        file.take(USERS_MAX_BYTES).read_to_string(&mut text).ok()?;
        Some(text)
    };
    read().unwrap_or_default()
}

/// The cgroup of a pod: `/copepod/<node>/<qos>/pod<uid>`.
pub fn cgroup_parent(node: &str, pod: &Pod) -> String {
    let class = QosClass::of(pod).name().to_lowercase();
    format!("/copepod/{node}/{class}/pod{}", pod.metadata.uid.as_deref().unwrap_or_default())
}

/// The resources of a container. Without a limit of its own it gets that of its pod, because programs look for theirs.
pub fn resources(machine: &MachineContext, pod: &Pod, wanted: &Container) -> Resources {
    let own = wanted.resources.as_ref();
    let limit = |name: &str| amount(own, true, name).or_else(|| amount(whole(pod), true, name));
    let memory_bytes = machine.allocatable.get("memory").map_or(0, Quantity::value);
    Resources {
        cpu_shares: Some(shares(requested(own, "cpu"))),
        cpu_quota: limit("cpu").map(quota),
        memory_limit_bytes: limit("memory").map(|quantity| quantity.value()),
        oom_score_adj: Some(oom_score(pod, wanted, memory_bytes)),
    }
}

/// The limits of huge pages, for all sizes that the machine has reserved. They are zero for a container that requests
/// none.
fn huge_pages(allocatable: &BTreeMap<String, Quantity>, wanted: &Container) -> BTreeMap<u64, u64> {
    let bytes = |quantity: Quantity| quantity.value().max(0).unsigned_abs();
    let there = allocatable.iter().filter(|(_, there)| !there.is_zero()).filter_map(|(name, _)| {
        let size = Quantity::parse(name.strip_prefix(node_info::HUGE_PAGES)?).ok()?;
        Some((bytes(size), amount(wanted.resources.as_ref(), true, name).map_or(0, bytes)))
    });
    there.collect()
}

/// The resources of the pod as a whole: its own, or the sum over its containers if each of them has a limit. The
/// overhead of its RuntimeClass comes on top.
pub fn pod_resources(pod: &Pod) -> Resources {
    let add = |amounts: Vec<Quantity>| amounts.into_iter().sum::<Quantity>();
    let with_overhead = |name: &str, own: Quantity| {
        let overhead = pod.spec.as_ref().and_then(|spec| spec.overhead.as_ref()?.get(name));
        add(vec![own, overhead.and_then(|overhead| Quantity::parse(&overhead.0).ok()).unwrap_or_default()])
    };
    let limit = |name: &str| {
        // With init containers there is no sum, because they may use more than the regular containers. Each has its own
        // limit.
        let containers = spec::containers(pod).iter().filter(|_| spec::init_containers(pod).is_empty());
        let limits: Vec<_> = containers.map(|one| amount(one.resources.as_ref(), true, name)).collect();
        let all: Option<Vec<Quantity>> = limits.into_iter().collect();
        let limit = amount(whole(pod), true, name).or_else(|| all.filter(|all| !all.is_empty()).map(add));
        limit.map(|limit| with_overhead(name, limit))
    };
    let sidecars = spec::init_containers(pod).iter().filter(|container| spec::is_sidecar(container));
    let running = spec::containers(pod).iter().chain(sidecars);
    let requests = running.filter_map(|one| requested(one.resources.as_ref(), "cpu")).collect();
    let request = requested(whole(pod), "cpu").unwrap_or_else(|| add(requests));
    Resources {
        cpu_shares: Some(shares(Some(with_overhead("cpu", request)))),
        cpu_quota: limit("cpu").map(quota),
        memory_limit_bytes: limit("memory").map(|quantity| quantity.value()),
        oom_score_adj: None,
    }
}

/// The pod's own `resources`.
fn whole(pod: &Pod) -> Option<&ResourceRequirements> {
    pod.spec.as_ref()?.resources.as_ref()
}

/// The request, which is equal to the limit if only that is set.
fn requested(resources: Option<&ResourceRequirements>, name: &str) -> Option<Quantity> {
    amount(resources, false, name).or_else(|| amount(resources, true, name))
}

/// A whole CPU is 1024 shares, and the kernel's minimum is 2.
fn shares(cpu: Option<Quantity>) -> u64 {
    let milli = cpu.map_or(0, |cpu| cpu.milli()).max(0).unsigned_abs();
    (milli.saturating_mul(1024) / 1000).clamp(2, 262_144)
}

/// Per period of 100 ms. The kernel's minimum is one millisecond.
fn quota(cpu: Quantity) -> i64 {
    cpu.milli().saturating_mul(100).max(1000)
}

/// The OOM score adjustment, calculated as in Kubernetes: the kernel kills processes with a high score first.
fn oom_score(pod: &Pod, wanted: &Container, machine_bytes: i64) -> i32 {
    const PROTECTED: i32 = -997;
    if pod.spec.as_ref().and_then(|spec| spec.priority_class_name.as_deref()) == Some("system-node-critical") {
        return PROTECTED;
    }
    let request = |one: &Container| requested(one.resources.as_ref(), "memory").map_or(0, |bytes| bytes.value());
    // A sidecar is not killed before all of the containers that it serves.
    let is_sidecar = spec::init_containers(pod).iter().any(|init| init.name == wanted.name && spec::is_sidecar(init));
    let served = spec::containers(pod).iter().filter(|_| is_sidecar).map(request).min();
    let request_bytes = request(wanted).max(served.unwrap_or(0));
    match QosClass::of(pod) {
        QosClass::Guaranteed => PROTECTED,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let used = if machine_bytes > 0 { 1000 * request_bytes.min(machine_bytes) / machine_bytes } else { 0 };
            i32::try_from(1000 - used).unwrap_or(1000).clamp(3, 999)
        }
    }
}

pub fn ended(id: &str, exit: &Exit, message: String) -> ContainerTermination {
    ContainerTermination {
        container_id: id.into(),
        exit_code: exit.code,
        signal: exit.signal,
        reason: ContainerTermination::reason_of(exit.code, exit.oom_killed).into(),
        message,
        started_at: exit.started_at,
        finished_at: exit.finished_at,
    }
}

/// The message for an OOM kill.
pub fn out_of_memory(wanted: Option<&Container>, name: &str) -> String {
    match wanted.and_then(|wanted| amount(wanted.resources.as_ref(), true, "memory")) {
        Some(limit) => {
            let more = Quantity::from_bytes(limit.value().saturating_mul(3) / 2);
            format!("Container {name} was killed: it needed more than its memory limit of {limit}; try {more}")
        }
        None => format!("Container {name} was killed: the node ran out of memory ({})", node_info::memory_text()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn who(image_user: &str, security: serde_json::Value, pod: serde_json::Value) -> Result<String, String> {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("etc")).unwrap();
        std::fs::write(root.path().join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/var/web:\n")
            .unwrap();
        std::fs::write(root.path().join("etc/group"), "root:x:0:\nwww:x:34:\nlogs:x:99:web,x\n").unwrap();
        let image = ContainerImageConfig { user: image_user.into(), ..ContainerImageConfig::default() };
        let security = serde_json::from_value(security).unwrap();
        let (user, home) = user(root.path(), &image, &security, &serde_json::from_value(pod).unwrap())?;
        Ok(format!("{}:{} {:?} {home}", user.uid, user.gid, user.groups))
    }

    #[test]
    fn users_come_from_the_spec_or_the_image() {
        let cases = [
            ("", json!({}), json!({}), Ok("0:0 [0] /root")),
            ("web", json!({}), json!({}), Ok("33:34 [34, 99] /var/web")),
            ("web", json!({}), json!({"supplementalGroupsPolicy": "Strict"}), Ok("33:34 [34] /var/web")),
            ("web:www", json!({}), json!({}), Ok("33:34 [34, 99] /var/web")),
            ("33:7", json!({}), json!({}), Ok("33:7 [7, 99] /var/web")),
            (
                "web",
                json!({"runAsUser": 1000}),
                json!({"fsGroup": 5, "supplementalGroups": [6, 5]}),
                Ok("1000:0 [0, 5, 6] /"),
            ),
            ("", json!({"runAsGroup": 8}), json!({"runAsUser": 33}), Ok("33:8 [8, 99] /var/web")),
            ("", json!({"runAsNonRoot": true}), json!({}), Err("runAsNonRoot")),
            ("ghost", json!({}), json!({}), Err("\"ghost\" is not in its /etc/passwd")),
            ("", json!({"runAsUser": -1}), json!({}), Err("runAsUser -1")),
        ];
        for (image, security, pod, expected) in cases {
            match (who(image, security.clone(), pod), expected) {
                (Ok(told), Ok(expected)) => assert_eq!(told, expected, "{image} {security}"),
                (Err(told), Err(expected)) => assert!(told.contains(expected), "{told}"),
                (told, _) => panic!("{image} {security}: {told:?}"),
            }
        }
    }

    #[test]
    fn users_of_images_out_of_sight_are_passed_on_as_they_were_said() {
        let asked = |image_user: &str, security: serde_json::Value| {
            let image = ContainerImageConfig { user: image_user.into(), ..ContainerImageConfig::default() };
            let security = serde_json::from_value(security).unwrap();
            requested_user(&image, &security, &PodSecurityContext::default())
                .map(|asked| (asked.user.unwrap_or_default(), asked.group.unwrap_or_default()))
        };
        assert_eq!(asked("web:www", json!({})), Ok(("".into(), 0)));
        assert_eq!(asked("web:www", json!({"runAsGroup": 8})), Ok(("web".into(), 8)));
        assert_eq!(asked("", json!({"runAsGroup": 8})), Ok(("0".into(), 8)));
        assert_eq!(asked("web", json!({"runAsUser": 7, "runAsNonRoot": true})), Ok(("7".into(), 0)));
        assert_eq!(asked("33", json!({"runAsNonRoot": true})), Ok(("".into(), 0)));
        for (image, told) in [("", "run as root"), ("0:5", "run as root"), ("web", "non-numeric user (web)")] {
            assert!(asked(image, json!({"runAsNonRoot": true})).unwrap_err().contains(told));
        }
    }

    #[test]
    fn files_of_an_image_are_read_as_if_it_were_the_machine() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc/hostname", root.path().join("link")).unwrap();
        assert_eq!(read_inside(root.path(), "link"), "");
    }

    #[test]
    fn commands_and_arguments_replace_what_the_image_says() {
        let image = ContainerImageConfig {
            entrypoint: vec!["e".into()],
            command: vec!["c".into()],
            ..ContainerImageConfig::default()
        };
        let mut env = ContainerEnv::default();
        env.set("A", "1");
        let cases = [
            (json!({"name": "x"}), "e c"),
            (json!({"name": "x", "args": ["$(A)"]}), "e 1"),
            (json!({"name": "x", "command": ["s"]}), "s"),
            (json!({"name": "x", "command": ["s"], "args": ["t"]}), "s t"),
        ];
        for (wanted, expected) in cases {
            assert_eq!(command(&serde_json::from_value(wanted).unwrap(), &image, &env).join(" "), expected);
        }
    }

    #[test]
    fn volumes_are_given_as_devices_where_they_are_asked_for_as_such() {
        let made = |path: &str, read_only| copepod_volumes::PreparedVolume { path: path.into(), read_only };
        let volumes =
            PreparedVolumes::from([("a".into(), made("/dev/sdb", false)), ("b".into(), made("/dev/sdc", true))]);
        let of = |name: &str| {
            let wanted = json!({"name": "c", "volumeDevices": [{"name": name, "devicePath": "/dev/x"}]});
            block_volumes(&volumes, &serde_json::from_value(wanted).unwrap())
        };
        let file = |source: &str, access: &str| DeviceFile {
            source: source.into(),
            target: "/dev/x".into(),
            access: access.into(),
        };
        assert_eq!((of("a"), of("b")), (Ok(vec![file("/dev/sdb", "rw")]), Ok(vec![file("/dev/sdc", "r")])));
        assert!(of("none").unwrap_err().contains("volumeDevices"));
    }

    #[test]
    fn amounts_become_what_the_kernel_counts_in() {
        let cpu = |text: &str| Quantity::parse(text).unwrap();
        assert_eq!((shares(None), shares(Some(cpu("1"))), shares(Some(cpu("250m")))), (2, 1024, 256));
        assert_eq!((quota(cpu("1500m")), quota(cpu("1m"))), (150_000, 1000));
    }

    #[test]
    fn the_kernel_kills_sidecars_no_sooner_than_what_they_serve_and_what_a_node_needs_last() {
        let scores = |class: &str| {
            let one = |name: &str, memory: &str| json!({"name": name, "resources": {"requests": {"memory": memory}}});
            let mut sidecar = one("s", "1Mi");
            sidecar["restartPolicy"] = json!("Always");
            let (init, regular) = ([one("i", "1Mi"), sidecar], [one("a", "1Gi"), one("b", "2Gi")]);
            let spec = json!({"priorityClassName": class, "initContainers": init, "containers": regular});
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            spec::all_containers(&pod).map(|container| oom_score(&pod, container, 4 << 30)).collect::<Vec<_>>()
        };
        assert_eq!(scores("system-cluster-critical"), [999, 750, 750, 500]);
        assert_eq!(scores("system-node-critical"), [-997; 4]);
    }

    #[test]
    fn huge_pages_are_for_those_who_ask_for_them() {
        let there = [("hugepages-2Mi", "8Mi"), ("hugepages-1Gi", "0"), ("memory", "1Gi")];
        let there = there.map(|(name, amount)| (name.to_owned(), Quantity::parse(amount).unwrap())).into();
        let of = |limits: serde_json::Value| {
            let wanted = json!({"name": "c", "resources": {"limits": limits}});
            huge_pages(&there, &serde_json::from_value(wanted).unwrap())
        };
        assert_eq!(of(json!({"hugepages-2Mi": "4Mi"})), BTreeMap::from([(2 << 20, 4 << 20)]));
        assert_eq!(of(json!({"memory": "4Mi"})), BTreeMap::from([(2 << 20, 0)]));
    }

    #[test]
    fn a_pod_is_bounded_as_it_says_or_as_its_containers_do_together() {
        let bounds = |spec: serde_json::Value| {
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            let Resources { cpu_shares, cpu_quota, memory_limit_bytes, .. } = pod_resources(&pod);
            (cpu_shares.unwrap(), cpu_quota, memory_limit_bytes)
        };
        let one = |name: &str, resources| json!({"name": name, "resources": resources});
        let small = || one("a", json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "1", "memory": "1Ki"}}));
        let large = || one("b", json!({"limits": {"cpu": "1", "memory": "2Ki"}}));
        let free = || one("c", json!({}));
        assert_eq!(bounds(json!({"containers": [small(), large()]})), (1280, Some(200_000), Some(3072)));
        assert_eq!(bounds(json!({"containers": [small(), free()]})), (256, None, None));
        assert_eq!(bounds(json!({"containers": [small()], "initContainers": [large()]})), (256, None, None));
        let whole = json!({"requests": {"cpu": "2"}, "limits": {"memory": "8Ki"}});
        assert_eq!(bounds(json!({"containers": [small(), free()], "resources": whole})), (2048, None, Some(8192)));
        let overhead = json!({"cpu": "250m", "memory": "1Ki"});
        assert_eq!(bounds(json!({"containers": [small()], "overhead": overhead})), (512, Some(125_000), Some(2048)));
        assert_eq!(bounds(json!({"containers": [free()], "overhead": overhead})), (256, None, None));
    }
}

//! Carries out the actions of a pod with the backends. This module decides nothing: `copepod_pods::next` does.

use std::{collections::BTreeSet, fs, io, sync::Arc, time::Duration};

use copepod_api::Timestamp;
use copepod_pods::{RunSetup, spec};
use copepod_volumes::{PodDirectories, PreparedVolumes, VolumeError};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::{
    backends::interfaces::{
        ContainerImageConfig, ContainerPullPolicy, Exit, HostPort, PodNetworkRequest, PodRef, PullError, PullProgress,
        SandboxNetwork, SandboxSpec, StartError,
    },
    container_logs::{directories, retained},
    csi,
    images::{self, image_volumes},
    machine_context::{MachineContext, PodSources},
    pods::{
        compose, container, device_plugins, etc_files, former_writers, security_context,
        worker::{ContainerLaunchError, pod_ref},
    },
    state::pod_checkpoint::{self, SandboxCheckpoint},
};

/// The pause before the runtime is asked again how a container ended.
const WAIT_AGAIN: Duration = Duration::from_secs(1);

/// The exit code of a container whose exit is unknown.
const UNKNOWN_EXIT: i32 = 137;

pub fn sandbox_id(pod: &PodRef, attempt: u32) -> String {
    format!("{}-{attempt}", pod.uid)
}

pub async fn prepare_volumes(
    machine: Arc<MachineContext>,
    pod: Arc<Pod>,
    ips: Vec<String>,
) -> Result<PreparedVolumes, VolumeError> {
    former_writers::check(&machine, &pod)?;
    machine.tokens.obtain(&pod).await;
    let images = image_volumes::mount(&machine, &pod).await?;
    let published = csi::mount(&machine, &pod).await?;
    let work = move || {
        let sources = PodSources { machine: &machine, pod: &pod, pod_ips: &ips, images: &images, volumes: &published };
        let version = Timestamp::now().as_nanosecond().to_string();
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let homes = PodDirectories { disk: &machine.pod_dir(uid), memory: &machine.pod_memory(uid) };
        copepod_volumes::prepare(homes, &pod, &sources, &version)
    };
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| {
        Err(VolumeError::Invalid { volume: "(all)".into(), what: format!("failed to prepare volumes: {error}") })
    })
}

/// `accepted_at` is when the agent accepted the pod.
pub async fn create_sandbox(
    machine: &MachineContext,
    pod: &Arc<Pod>,
    attempt: u32,
    accepted_at: Option<Timestamp>,
) -> Result<Vec<String>, String> {
    let reference = pod_ref(pod);
    let id = sandbox_id(&reference, attempt);
    let made = make_sandbox(machine, pod, &reference, &id, (attempt, accepted_at)).await;
    if made.is_err() {
        // Removes what a failed attempt has left, because that would break the next one.
        let _ = machine.backends.network.detach(&reference).await;
        let _ = machine.backends.runtime.remove_sandbox(&id).await;
    }
    made
}

async fn make_sandbox(
    machine: &MachineContext,
    pod: &Arc<Pod>,
    reference: &PodRef,
    id: &str,
    (attempt, accepted_at): (u32, Option<Timestamp>),
) -> Result<Vec<String>, String> {
    let spec = pod.spec.as_ref().ok_or("the pod has no spec")?;
    let log_dir = directories::directory(machine, reference)
        .map_err(|error| format!("failed to create the log directory: {error}"))?;
    let wanted = pod_network(machine, pod);
    let sysctls = security_context::sysctls(pod, &machine.sysctls)?;
    security_context::check_user_namespaces(machine, pod)?;
    let sandbox = SandboxSpec {
        id: id.into(),
        pod: reference.clone(),
        attempt,
        hostname: wanted.hostname.clone(),
        cgroup_parent: container::cgroup_parent(&machine.cgroup, pod),
        sysctls,
        allowed_sysctls: machine.sysctls.clone(),
        host_network: spec::is_host_network(pod),
        host_pid: spec.host_pid == Some(true),
        host_ipc: spec.host_ipc == Some(true),
        share_pid: spec.share_process_namespace == Some(true),
        own_users: spec.host_users == Some(false),
        first_user: None,
        log_dir,
        resources: container::pod_resources(pod),
        pids_limit: machine.pod_pids_limit,
        handler: security_context::runtime_handler(machine, pod)?,
        privileged: spec::all_containers(pod).any(container::is_privileged),
        host_ports: wanted.host_ports.clone(),
    };
    let network = machine.backends.runtime.create_sandbox(&sandbox).await.map_err(|error| error.0)?;
    let ips = match network {
        SandboxNetwork::Namespace(netns) => {
            let addresses = machine.backends.network.attach(&wanted, &netns).await.map_err(|error| error.0)?;
            addresses.iter().map(ToString::to_string).collect()
        }
        SandboxNetwork::Given(addresses) => addresses.iter().map(ToString::to_string).collect(),
        SandboxNetwork::Machine => machine.host_ips.clone(),
    };
    etc_files::write(machine, pod, &ips, &wanted.resolv_conf)
        .map_err(|error| format!("failed to write the pod's files: {error}"))?;
    // Last, because the next agent takes a sandbox with a checkpoint for a whole one.
    let saved = SandboxCheckpoint { attempt, ips, accepted_at };
    pod_checkpoint::save_sandbox(machine, reference, &saved).map_err(|error| error.to_string())?;
    Ok(saved.ips)
}

/// The pod in the form that the network backend needs.
pub fn pod_network(machine: &MachineContext, pod: &Arc<Pod>) -> PodNetworkRequest {
    PodNetworkRequest {
        pod: pod_ref(pod),
        object: pod.clone(),
        host_ports: host_ports(pod),
        hostname: etc_files::hostname(pod, &machine.name, &machine.domain),
        resolv_conf: machine.backends.network.resolv_conf(pod),
    }
}

/// The host ports of a pod.
pub fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let ports = spec::all_containers(pod).flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            Some(HostPort {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
                host_ip: port.host_ip.as_deref().and_then(|ip| ip.parse().ok()),
                host_port: u16::try_from(port.host_port?).ok().filter(|port| *port > 0)?,
                container_port: u16::try_from(port.container_port).ok()?,
            })
        })
        .collect()
}

/// Removes sandboxes with everything that belongs to their containers.
pub async fn remove_sandboxes(
    machine: &MachineContext,
    pod: &PodRef,
    ids: &BTreeSet<String>,
    containers: &[String],
) -> Result<(), String> {
    for id in ids {
        machine.backends.runtime.remove_sandbox(id).await.map_err(|error| format!("sandbox {id}: {error}"))?;
    }
    for id in containers {
        machine.backends.images.release(id).await.map_err(|error| format!("root file system of {id}: {error}"))?;
    }
    machine.backends.network.detach(pod).await.map_err(|error| format!("network: {error}"))
}

/// Removes everything of the pod except its logs.
pub async fn tear_down(
    machine: &MachineContext,
    object: Arc<Pod>,
    pod: &PodRef,
    ids: &BTreeSet<String>,
    containers: &[String],
) -> Result<(), String> {
    clean_up(machine, object, pod, ids, containers, true).await
}

/// Removes everything of a pod that has ended for good. If the pod is gone, its logs move to those of deleted pods,
/// where size limits apply.
pub async fn clean_up(
    machine: &MachineContext,
    object: Arc<Pod>,
    pod: &PodRef,
    ids: &BTreeSet<String>,
    containers: &[String],
    is_gone: bool,
) -> Result<(), String> {
    remove_sandboxes(machine, pod, ids, containers).await?;
    image_volumes::release(machine, &object).await.map_err(|error| format!("image volumes: {error}"))?;
    copepod_volumes::release_sub_paths(&machine.pod_dir(&pod.uid)).map_err(|error| format!("subPath: {error}"))?;
    csi::unmount(machine, pod).await?;
    if is_gone {
        directories::unlink_all(machine, pod);
    }
    let (disk, memory, log_dir) = (machine.pod_dir(&pod.uid), machine.pod_memory(&pod.uid), machine.log_dir(pod));
    let data_dir = machine.data_dir.clone();
    let work = move || -> io::Result<()> {
        copepod_volumes::tear_down(PodDirectories { disk: &disk, memory: &memory })?;
        if is_gone { retained::retain_logs(&data_dir, &object, &log_dir, Timestamp::now()) } else { Ok(()) }
    };
    let done = tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?;
    machine.tokens.forget(&pod.uid);
    machine.devices.free(&pod.uid);
    done.map_err(|error| format!("directories: {error}"))
}

/// Resolves an image, and pulls it if it is missing. With `ask`, the registry is asked even if there is a local image
/// of that name.
pub async fn ensure_image(
    machine: &MachineContext,
    pod: &Pod,
    container: &Container,
    ask: bool,
) -> Result<ContainerImageConfig, PullError> {
    let policy = match spec::pull_policy(container) {
        "Never" => ContainerPullPolicy::Never,
        _ if ask => ContainerPullPolicy::Always,
        _ => ContainerPullPolicy::IfNotPresent,
    };
    let reference = spec::image(container);
    if reference.trim().is_empty() {
        return Err(PullError::InvalidName("the container has no image".into()));
    }
    let (pod_ref, place) = (pod_ref(pod), spec::field_path(pod, &container.name));
    let tell = |progress: PullProgress| {
        let (reason, text) = told(reference, progress);
        machine.events.normal(&pod_ref, Some(&place), reason, text);
    };
    images::ensure(machine, pod, reference, policy, &tell).await
}

/// The event for the progress of a pull, worded as by kubelets.
fn told(image: &str, progress: PullProgress) -> (&'static str, String) {
    match progress {
        PullProgress::Present => ("Pulled", format!("Container image \"{image}\" already present on machine")),
        PullProgress::Pulling { .. } => ("Pulling", format!("Pulling image \"{image}\"")),
        PullProgress::Pulled { bytes, took } => {
            let millis = took.as_millis();
            let took = match millis {
                0..1000 => format!("{millis}ms"),
                1000..60_000 => format!("{}s", millis as f64 / 1000.0),
                _ => format!("{}m{}s", millis / 60_000, (millis % 60_000) as f64 / 1000.0),
            };
            let size = bytes.map_or_else(String::new, |bytes| format!(" Image size: {bytes} bytes."));
            let text = format!("Successfully pulled image \"{image}\" in {took} ({took} including waiting).{size}");
            ("Pulled", text)
        }
    }
}

/// Creates and starts a container.
#[expect(clippy::too_many_arguments, reason = "all of what a container is made of, gathered once")]
pub async fn start(
    machine: &MachineContext,
    pod: &Pod,
    wanted: &Container,
    attempt: u32,
    id: &str,
    sandbox_id: &str,
    target: Option<String>,
    mut image: ContainerImageConfig,
    volumes: &PreparedVolumes,
    ips: &[String],
) -> Result<(Timestamp, RunSetup), ContainerLaunchError> {
    security_context::check_user_namespaces(machine, pod).map_err(ContainerLaunchError::Config)?;
    machine.check_configuration(pod).map_err(ContainerLaunchError::Config)?;
    let devices = device_plugins::allocate(machine, pod, wanted).await.map_err(ContainerLaunchError::Config)?;
    let env =
        container::env(machine, pod, wanted, &image, &devices, volumes, ips).map_err(ContainerLaunchError::Config)?;
    let seccomp =
        security_context::seccomp(pod, wanted).map_err(|why| ContainerLaunchError::Runtime(StartError::Create(why)))?;
    let images = &machine.backends.images;
    let rootfs = match machine.backends.runtime.users(sandbox_id) {
        None => images.rootfs(&image, id).await,
        Some(users) => images.rootfs_of(&image, id, &users).await,
    };
    let rootfs = rootfs
        .map_err(|error| ContainerLaunchError::Runtime(StartError::Create(format!("root file system: {error}"))))?;
    let prepared = compose::prepare(machine, (pod, wanted), (&mut image, &rootfs), volumes).await;
    let context = container::ContainerContext {
        machine,
        pod,
        image: &image,
        devices,
        volumes,
        seccomp,
        rootfs,
        sandbox_id,
        attempt,
        id,
        target,
    };
    let spec = match prepared.and_then(|()| container::spec(&context, wanted, env)) {
        Ok(spec) => spec,
        Err(message) => {
            let _ = machine.backends.images.release(id).await;
            return Err(ContainerLaunchError::Config(message));
        }
    };
    // The pod may have been resized since its sandbox was created.
    if attempt > 0
        && let Err(error) = machine.backends.runtime.resize_pod(sandbox_id, &container::pod_resources(pod)).await
    {
        tracing::warn!(id, %error, "failed to resize the pod; its old limits remain");
    }
    match machine.backends.runtime.start(&spec).await {
        Ok(started) => Ok((started, container::setup(wanted, &spec))),
        Err(error) => {
            let _ = machine.backends.runtime.remove_container(id).await;
            let _ = machine.backends.images.release(id).await;
            Err(if is_sandbox_usable(machine, sandbox_id).await {
                ContainerLaunchError::Runtime(error)
            } else {
                ContainerLaunchError::Sandbox
            })
        }
    }
}

/// Whether the sandbox can be used. If the runtime does not answer, it counts as usable.
pub async fn is_sandbox_usable(machine: &MachineContext, sandbox_id: &str) -> bool {
    machine.backends.runtime.has_sandbox(sandbox_id).await.unwrap_or(true)
}

/// Resizes a running container to the resources of its spec.
pub async fn resize(
    machine: &MachineContext,
    pod: &Pod,
    wanted: &Container,
    id: &str,
    sandbox_id: &str,
) -> Result<(), String> {
    let (resources, whole) = (container::resources(machine, pod, wanted), container::pod_resources(pod));
    let runtime = &machine.backends.runtime;
    // A container's limit must not exceed that of its pod. So the pod's is raised before and lowered after it.
    runtime.resize_pod(sandbox_id, &whole).await.map_err(|error| error.0)?;
    runtime.resize(id, &resources).await.map_err(|error| error.0)?;
    runtime.resize_pod(sandbox_id, &whole).await.map_err(|error| error.0)
}

/// Removes all runs of a container except the current and the previous one.
pub async fn clear_older_runs(machine: &MachineContext, pod: &PodRef, name: &str, attempt: u32) {
    // The previous run has ended. Its log is kept.
    let before = container::id(pod, name, attempt - 1);
    let _ = machine.backends.runtime.remove_container(&before).await;
    let _ = machine.backends.images.release(&before).await;
    if let Some(older) = attempt.checked_sub(2) {
        directories::unlink(machine, pod, name, older);
        let _ = fs::remove_file(machine.log_path(pod, name, older));
        let _ = fs::remove_file(etc_files::termination_log(machine, pod, name, older));
    }
}

/// Waits for the exit of a container, also while the runtime is down.
pub async fn wait(machine: &MachineContext, id: &str) -> Exit {
    let mut failures = 0;
    loop {
        match machine.backends.runtime.wait(id).await {
            Ok(exit) => return exit,
            // Retried several times, because the runtime may be restarting.
            Err(error) if failures < 10 => {
                failures += 1;
                tracing::warn!(id, %error, "failed to wait for the container to exit");
                tokio::time::sleep(WAIT_AGAIN).await;
            }
            Err(_) => {
                let finished_at = Timestamp::now();
                return Exit { code: UNKNOWN_EXIT, signal: None, oom_killed: false, started_at: None, finished_at };
            }
        }
    }
}

/// The termination message of a container. If that is empty and the container failed, it is the end of the log, but
/// only if its spec asks for that: logs may contain what readers of the pod's status must not see.
pub fn exit_message(
    machine: &MachineContext,
    pod: &PodRef,
    wanted: Option<&Container>,
    name: &str,
    attempt: u32,
    exit: &Exit,
) -> String {
    let message = etc_files::termination_message(machine, pod, name, attempt);
    let asks = wanted.and_then(|wanted| wanted.termination_message_policy.as_deref()) == Some("FallbackToLogsOnError");
    if !message.is_empty() || exit.code == 0 || !asks {
        return message;
    }
    crate::container_logs::reader::tail(
        &machine.log_path(pod, name, attempt),
        crate::container_logs::reader::LAST_LINES,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_long_an_image_took_is_said_as_people_read_it() {
        let told = |millis| {
            let (reason, text) =
                told("x:1", PullProgress::Pulled { bytes: Some(7), took: Duration::from_millis(millis) });
            assert_eq!(reason, "Pulled");
            text
        };
        let first = "Successfully pulled image \"x:1\" in 140ms (140ms including waiting). Image size: 7 bytes.";
        assert_eq!(told(140), first);
        assert!(told(2_500).contains(" in 2.5s (") && told(61_020).contains(" in 1m1.02s ("));
    }
}

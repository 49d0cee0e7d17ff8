//! The sandboxes of pods, with their network and their checkpoint.

use std::{collections::BTreeSet, io, net::IpAddr, path::Path, sync::Arc};

use copepod_api::{Timestamp, compose::port_scopes::PortScopes, listening_ports::ListeningPorts};
use copepod_assignments::NodeViewReader;
use copepod_host::{AgentBackends, NodeInfo, cgroup_parent, container_logs::directories, pod_ref};
use copepod_interfaces::{
    BackendError, ImageBackend, NetworkBackend, PodNetworkRequest, PodRef, PolicyPod, RuntimeBackend, SandboxNetwork,
    SandboxSpec,
};
use copepod_pods::spec;
use k8s_openapi::api::core::v1::Pod;

use crate::{
    checkpoints::{PodCheckpoints, SandboxCheckpoint},
    container, etc_files, host_ports, rehearsal, security_context,
};

/// Creates and removes the sandboxes of pods.
pub struct PodSandboxes {
    node: Arc<NodeInfo>,
    /// The limit of processes and threads for each new pod.
    pids_limit: Option<u64>,
    view: NodeViewReader,
    checkpoints: PodCheckpoints,
    runtime: Arc<dyn RuntimeBackend>,
    network: Arc<dyn NetworkBackend>,
    images: Arc<dyn ImageBackend>,
}

impl PodSandboxes {
    pub fn new(
        node: Arc<NodeInfo>,
        pids_limit: Option<u64>,
        view: NodeViewReader,
        checkpoints: PodCheckpoints,
        backends: &AgentBackends,
    ) -> PodSandboxes {
        PodSandboxes {
            node,
            pids_limit,
            view,
            checkpoints,
            runtime: backends.runtime.clone(),
            network: backends.network.clone(),
            images: backends.images.clone(),
        }
    }

    /// Keeps the addresses and host ports of a pod that an earlier agent has started.
    pub async fn adopt(&self, pod: &Arc<Pod>, sandbox: &str, addresses: &[IpAddr]) -> Result<(), BackendError> {
        // If the Service is missing, the ports keep their stored scopes.
        let port_scopes = self.view.current().network().host_port_scopes(pod).unwrap_or_default();
        let netns = self.runtime.network_namespace(sandbox);
        self.network.adopt(&self.pod_network(pod, port_scopes), addresses, netns.as_deref()).await
    }

    /// The addresses of a running pod, as far as the network knows them.
    pub fn addresses(&self, pod: &Pod) -> Vec<String> {
        match spec::is_host_network(pod) {
            true => self.node.host_ips.clone(),
            false => self.network.addresses(&pod_ref(pod)).iter().map(ToString::to_string).collect(),
        }
    }

    pub async fn listening_ports(&self, netns: &Path) -> Option<ListeningPorts> {
        self.network.listening_ports(netns).await
    }

    /// `accepted_at` is when the agent accepted the pod.
    pub async fn create(
        &self,
        pod: &Arc<Pod>,
        attempt: u32,
        accepted_at: Option<Timestamp>,
    ) -> Result<Vec<String>, String> {
        let reference = pod_ref(pod);
        let id = sandbox_id(&reference, attempt);
        let made = self.make(pod, &reference, &id, (attempt, accepted_at)).await;
        if made.is_err() {
            // Removes what a failed attempt has left, because that would break the next one.
            let _ = self.network.disconnect(&reference).await;
            let _ = self.runtime.remove_sandbox(&id).await;
        }
        made
    }

    async fn make(
        &self,
        pod: &Arc<Pod>,
        reference: &PodRef,
        id: &str,
        (attempt, accepted_at): (u32, Option<Timestamp>),
    ) -> Result<Vec<String>, String> {
        let spec = pod.spec.as_ref().ok_or("the pod has no spec")?;
        let has_cri_runtime = self.node.settings.runtime_socket.is_some();
        if self.view.current().network().is_rehearsal() {
            rehearsal::check_network("rehearsal", pod, has_cri_runtime)?;
        }
        if self.view.current().network().preview_parent(&PolicyPod::of(pod)).is_some() {
            rehearsal::check_network("preview", pod, has_cri_runtime)?;
        }

        let port_scopes = host_ports::scopes(pod, self.view.current().network(), has_cri_runtime)?;

        self.node.place_pod(reference).map_err(|error| format!("failed to create the pod's directories: {error}"))?;
        let log_dir = directories::directory(&self.node, reference)
            .map_err(|error| format!("failed to create the log directory: {error}"))?;
        let wanted = self.pod_network(pod, port_scopes);
        let sysctls = security_context::sysctls(pod, &self.node.settings.allowed_unsafe_sysctls)?;
        security_context::check_user_namespaces(&*self.runtime, pod)?;
        let sandbox = SandboxSpec {
            id: id.into(),
            pod: reference.clone(),
            attempt,
            hostname: wanted.hostname.clone(),
            cgroup_parent: cgroup_parent(&self.node.cgroup, pod),
            sysctls,
            allowed_sysctls: security_context::allowed_sysctls(pod, &self.node.settings.allowed_unsafe_sysctls),
            host_network: spec::is_host_network(pod),
            host_pid: spec.host_pid == Some(true),
            host_ipc: spec.host_ipc == Some(true),
            share_pid: spec.share_process_namespace == Some(true),
            own_users: spec.host_users == Some(false),
            first_user: None,
            log_dir,
            resources: container::pod_resources(pod),
            pids_limit: self.pids_limit,
            handler: self.handler(pod)?,
            privileged: spec::all_containers(pod).any(container::is_privileged),
            host_ports: wanted.host_ports.clone(),
        };
        let network = self.runtime.create_sandbox(&sandbox).await.map_err(|error| error.0)?;
        let ips = match network {
            SandboxNetwork::Namespace(netns) => {
                let addresses = self.network.attach(&wanted, &netns).await.map_err(|error| error.0)?;
                addresses.iter().map(ToString::to_string).collect()
            }
            SandboxNetwork::Given(addresses) => {
                self.network.adopt(&wanted, &addresses, None).await.map_err(|error| error.0)?;
                addresses.iter().map(ToString::to_string).collect()
            }
            SandboxNetwork::Machine => self.node.host_ips.clone(),
        };
        etc_files::write(&self.node, pod, &ips, &wanted.resolv_conf)
            .map_err(|error| format!("failed to write the pod's files: {error}"))?;
        // Last, because the next agent takes a sandbox with a checkpoint for a whole one.
        let saved = SandboxCheckpoint { attempt, ips, accepted_at, stopping_since: None };
        match self.checkpoints.save_sandbox(reference, &saved) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(pod = reference.name, %error, "failed to checkpoint a sandbox; the next agent uses the pod's status");
            }
            written => written.map_err(|error| error.to_string())?,
        }
        Ok(saved.ips)
    }

    /// Empty for the default runtime.
    fn handler(&self, pod: &Pod) -> Result<String, String> {
        let handler = security_context::runtime_handler(&self.view.current(), pod)?;
        Ok(if self.node.settings.runtime_handler_aliases.contains(&handler) { String::new() } else { handler })
    }

    /// The pod in the form that the network backend needs.
    fn pod_network(&self, pod: &Arc<Pod>, port_scopes: PortScopes) -> PodNetworkRequest {
        PodNetworkRequest {
            pod: pod_ref(pod),
            object: pod.clone(),
            host_ports: host_ports::of(pod),
            port_scopes,
            hostname: etc_files::hostname(pod, &self.node.name, &self.node.domain),
            resolv_conf: self.network.resolv_conf(pod),
        }
    }

    /// Removes the sandboxes of a pod that will run again. The pod keeps its addresses.
    pub async fn discard(&self, pod: &PodRef, ids: &BTreeSet<String>, containers: &[String]) -> Result<(), String> {
        self.remove_from_runtime(ids, containers).await?;
        self.network.disconnect(pod).await.map_err(|error| format!("network: {error}"))
    }

    /// Removes the sandboxes of a pod that has ended, and releases its addresses.
    pub async fn remove(&self, pod: &PodRef, ids: &BTreeSet<String>, containers: &[String]) -> Result<(), String> {
        self.remove_from_runtime(ids, containers).await?;
        self.network.detach(pod).await.map_err(|error| format!("network: {error}"))
    }

    /// Removes sandboxes with everything that belongs to their containers.
    async fn remove_from_runtime(&self, ids: &BTreeSet<String>, containers: &[String]) -> Result<(), String> {
        for id in ids {
            self.runtime.remove_sandbox(id).await.map_err(|error| format!("sandbox {id}: {error}"))?;
        }
        for id in containers {
            self.images.release(id).await.map_err(|error| format!("root file system of {id}: {error}"))?;
        }
        Ok(())
    }
}

pub fn sandbox_id(pod: &PodRef, attempt: u32) -> String {
    format!("{}-{attempt}", pod.uid)
}

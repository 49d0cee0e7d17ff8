//! A snapshot of everything that runs on this node, with its usage. All metrics are written from it.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_api::{CollectMap, Timestamp};
use copepod_base::task;
use copepod_host::machine::MachineUsage;
use copepod_interfaces::{Cgroup, PodRef, Usage};
use copepod_linux::stats::{CgroupStats, InterfaceStats, measure, traffic};
use copepod_pod_workers::PodView;
use copepod_pods::spec;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};

use super::NodeMetrics;

pub struct NodeStatsSnapshot {
    pub at: Timestamp,
    pub machine: MachineUsage,
    /// The total of the machine.
    pub whole: CgroupStats,
    pub traffic: Vec<InterfaceStats>,
    pub pods: Vec<PodStatsSnapshot>,
}

pub struct PodStatsSnapshot {
    pub pod: PodRef,
    pub spec: Arc<Pod>,
    pub since: Option<Timestamp>,
    /// Empty if the runtime does not expose it.
    pub cgroup: String,
    pub measured: CgroupStats,
    /// Empty for pods in the host network.
    pub traffic: Vec<InterfaceStats>,
    pub containers: Vec<ContainerStatsSnapshot>,
    namespace: Option<PathBuf>,
}

pub struct ContainerStatsSnapshot {
    pub name: String,
    /// The id as in the pod's status, without its scheme.
    pub id: String,
    /// The id in the runtime.
    pub run: String,
    pub image: String,
    pub since: Option<Timestamp>,
    pub cgroup: String,
    pub measured: CgroupStats,
}

impl NodeStatsSnapshot {
    pub async fn of(metrics: &NodeMetrics) -> NodeStatsSnapshot {
        let runtime = &metrics.runtime;
        // Absolute paths, as in the metrics.
        let named = |it: Cgroup| ((it.pod_uid, it.container), format!("/{}", it.path.trim_start_matches('/')));
        let cgroups: BTreeMap<(String, String), String> = runtime.cgroups().await.into_iter().map(named).collect_map();
        // Without cgroups, the usage comes from the runtime.
        let usages = if cgroups.is_empty() { runtime.usage().await } else { Vec::new() };
        let machine = metrics.host.usage();
        let mut pods: Vec<PodStatsSnapshot> = metrics
            .workers
            .views()
            .into_iter()
            .filter(|view| !view.gone)
            .map(|view| {
                let status = metrics.workers.reported_status(&view.pod.uid);
                let namespace = view.sandbox.as_deref().and_then(|sandbox| runtime.network_namespace(sandbox));
                PodStatsSnapshot::new(view, status.as_deref(), &cgroups, &usages, namespace)
            })
            .filter(|pod| !pod.containers.is_empty())
            .collect();
        // On a thread that may block, because this reads hundreds of small files.
        let measured = task::blocking("node statistics", move || {
            pods.iter_mut().for_each(PodStatsSnapshot::measure);
            (pods, measure(""), traffic(Path::new("/proc/self/ns/net")))
        });
        let (pods, mut whole, traffic) = measured.await.unwrap_or_default();
        // With version 2, the root cgroup has no memory counter.
        whole.memory_bytes.get_or_insert(machine.memory_bytes);
        whole.memory_working_set_bytes.get_or_insert(machine.memory_bytes);
        NodeStatsSnapshot { at: Timestamp::now(), machine, whole, traffic, pods }
    }
}

impl PodStatsSnapshot {
    fn new(
        view: PodView,
        status: Option<&PodStatus>,
        cgroups: &BTreeMap<(String, String), String>,
        usages: &[Usage],
        namespace: Option<PathBuf>,
    ) -> PodStatsSnapshot {
        let running = view.runs.iter().filter(|(_, run)| run.running).map(|(name, run)| {
            let container_status = status.and_then(|status| container(status, name));
            let usage = usages.iter().find(|usage| usage.pod_uid == view.pod.uid && usage.container == *name);
            let state = container_status
                .and_then(|container_status| container_status.state.as_ref()?.running.as_ref()?.started_at.as_ref());
            let id = container_status
                .and_then(|container_status| container_status.container_id.as_deref()?.split("://").nth(1));
            ContainerStatsSnapshot {
                name: name.clone(),
                id: id.unwrap_or_default().to_owned(),
                run: run.id.clone(),
                image: container_status.map(|container_status| container_status.image.clone()).unwrap_or_default(),
                since: state.map(|time| time.0),
                cgroup: cgroups.get(&(view.pod.uid.clone(), name.clone())).cloned().unwrap_or_default(),
                measured: usage.map(cgroup_stats).unwrap_or_default(),
            }
        });
        let containers: Vec<ContainerStatsSnapshot> = running.collect();
        // The pod's cgroup is the parent of those of its containers.
        let around = containers.iter().find_map(|container| Path::new(&container.cgroup).parent()?.to_str());
        PodStatsSnapshot {
            cgroup: around.unwrap_or_default().to_owned(),
            since: status.and_then(|status| status.start_time.as_ref()).map(|time| time.0),
            measured: CgroupStats::default(),
            traffic: Vec::new(),
            namespace: namespace.filter(|_| !spec::is_host_network(&view.spec)),
            containers,
            pod: view.pod,
            spec: view.spec,
        }
    }

    fn measure(&mut self) {
        for container in self.containers.iter_mut().filter(|container| !container.cgroup.is_empty()) {
            container.measured = measure(&container.cgroup);
        }
        self.measured = match self.cgroup.is_empty() {
            true => sum(self.containers.iter().map(|container| &container.measured)),
            // The pod's own cgroup has no processes, so these counters are summed up.
            false => CgroupStats {
                processes: self.containers.iter().map(|container| container.measured.processes).sum(),
                ..measure(&self.cgroup)
            },
        };
        self.traffic = self.namespace.as_deref().map(traffic).unwrap_or_default();
    }
}

fn cgroup_stats(usage: &Usage) -> CgroupStats {
    CgroupStats {
        cpu_nanoseconds: Some(usage.cpu_nanoseconds),
        memory_working_set_bytes: Some(usage.memory_bytes),
        ..CgroupStats::default()
    }
}

fn sum<'a>(all: impl Iterator<Item = &'a CgroupStats>) -> CgroupStats {
    let add = |one: Option<u64>, other: Option<u64>| one.or(other).map(|_| one.unwrap_or(0) + other.unwrap_or(0));
    all.fold(CgroupStats::default(), |sum, one| CgroupStats {
        cpu_nanoseconds: add(sum.cpu_nanoseconds, one.cpu_nanoseconds),
        memory_working_set_bytes: add(sum.memory_working_set_bytes, one.memory_working_set_bytes),
        ..CgroupStats::default()
    })
}

/// The status of a container in the status of its pod.
pub fn container<'a>(status: &'a PodStatus, name: &str) -> Option<&'a ContainerStatus> {
    let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|status| status.name == name)
}

pub(super) fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// A pod with one container.
    pub fn scene() -> NodeStatsSnapshot {
        let container = ContainerStatsSnapshot {
            name: "app".into(),
            id: "ab12".into(),
            run: "u1-app-0".into(),
            image: "app:1".into(),
            since: None,
            cgroup: "/copepod/n1/burstable/podu1/c".into(),
            measured: CgroupStats { cpu_nanoseconds: Some(2_000_000_000), ..CgroupStats::default() },
        };
        let pod = PodStatsSnapshot {
            pod: PodRef { namespace: "shop".into(), name: "web".into(), uid: "u1".into() },
            spec: Arc::default(),
            since: None,
            cgroup: "/copepod/n1/burstable/podu1".into(),
            measured: CgroupStats::default(),
            traffic: Vec::new(),
            containers: vec![container],
            namespace: None,
        };
        let (machine, whole) = (MachineUsage::default(), CgroupStats::default());
        NodeStatsSnapshot { at: Timestamp::UNIX_EPOCH, machine, whole, traffic: Vec::new(), pods: vec![pod] }
    }

    #[test]
    fn what_a_runtime_measures_itself_is_added_up() {
        let one = cgroup_stats(&Usage { memory_bytes: 5, cpu_nanoseconds: 7, ..Usage::default() });
        let both = sum([&one, &one, &CgroupStats::default()].into_iter());
        assert_eq!(
            (both.memory_working_set_bytes, both.cpu_nanoseconds, both.memory_bytes),
            (Some(10), Some(14), None)
        );
        assert_eq!(sum(std::iter::empty()), CgroupStats::default());
    }
}

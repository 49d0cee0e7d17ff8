//! `/metrics`: the metrics of the agent, under the names that monitoring expects.

use std::{collections::BTreeSet, fs};

use copepod_api::{MetricsPage, Timestamp};

use super::{
    NodeMetrics,
    stats::NodeStatsSnapshot,
    volume_stats::{self, MountedClaim},
};

pub async fn page(metrics: &NodeMetrics, certificate_expiry: Option<Timestamp>) -> String {
    let scene = NodeStatsSnapshot::of(metrics).await;
    let claims = volume_stats::claims(metrics, &scene).await;
    let mut page = MetricsPage::default();
    page.family("kubernetes_build_info", "gauge", "Kubernetes version that this node implements.");
    page.sample(&[("git_version", copepod_binaries::running_build().kubelet_version().as_str())], 1);
    page.family("kubelet_node_name", "gauge", "The name of the node.");
    page.sample(&[("node", &metrics.node.name)], 1);
    let running = scene.pods.iter().map(|pod| pod.containers.len()).sum::<usize>();
    page.single("kubelet_running_pods", "gauge", "Number of pods with running containers.", scene.pods.len());
    page.family("kubelet_running_containers", "gauge", "Number of containers, by state.");
    page.sample(&[("container_state", "running")], running);
    metrics.workers.counters().1.write(&mut page);
    metrics.workers.counters().1.write_pods(&mut page);
    if let Some(expiry) = certificate_expiry {
        let (help, left) =
            ("Seconds until the node's client certificate expires.", expiry.duration_since(Timestamp::now()));
        page.single("kubelet_certificate_manager_client_ttl_seconds", "gauge", help, left.as_secs());
    }
    volumes(&mut page, &claims);
    metrics.disks.write_space(&mut page).await;
    process(&mut page);
    page.finish()
}

/// `/metrics/slis`: the check of `/healthz`, which passes whenever the agent answers.
pub fn health_page() -> String {
    let mut page = MetricsPage::default();
    page.family("kubernetes_healthcheck", "gauge", "The result of a health check.");
    page.sample(&[("name", "ping"), ("type", "healthz")], 1);
    page.finish()
}

fn volumes(page: &mut MetricsPage, claims: &[MountedClaim]) {
    // Several pods may use the same claim.
    let mut seen = BTreeSet::new();
    let claims: Vec<&MountedClaim> =
        claims.iter().filter(|claim| seen.insert((&claim.namespace, &claim.name))).collect();
    let Some(first) = claims.first() else { return };
    for (place, (name, help, _)) in first.numbers().into_iter().enumerate() {
        page.family(name, "gauge", help);
        for claim in &claims {
            let labels = [("namespace", claim.namespace.as_str()), ("persistentvolumeclaim", claim.name.as_str())];
            page.sample(&labels, claim.numbers()[place].2);
        }
    }
}

/// The common metrics of processes; none if `/proc` cannot be read.
fn process(page: &mut MetricsPage) {
    let Ok(process) = procfs::process::Process::myself() else { return };
    let (Ok(stat), Ok(memory)) = (process.stat(), process.statm()) else { return };

    let used = (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64;
    page.single("process_cpu_seconds_total", "counter", "CPU time used by the agent.", used);
    page.single("process_virtual_memory_bytes", "gauge", "Virtual memory size of the agent in bytes.", stat.vsize);
    let resident = memory.resident * procfs::page_size();
    page.single("process_resident_memory_bytes", "gauge", "Resident memory size of the agent in bytes.", resident);
    let files = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    page.single("process_open_fds", "gauge", "Number of open file descriptors of the agent.", files);
}

//! Counts started and ended containers, and started and evicted pods, since the start of the agent, for `/metrics`.

use std::{collections::BTreeMap, sync::Mutex};

use copepod_api::{AtomicHistogram, MetricsPage};
use copepod_base::lock;
use copepod_host::thresholds::EvictionSignal;
use copepod_pods::spec;
use k8s_openapi::api::core::v1::Pod;

/// The seconds from accepting a pod to starting its first container, which includes its volumes and its image.
pub static POD_START_SECONDS: AtomicHistogram<9> =
    AtomicHistogram::new([0.1, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0]);

#[derive(Default)]
pub struct ContainerRunMetrics(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    /// By the type of container.
    begun: BTreeMap<&'static str, u64>,
    /// By the type of container, the exit code and the reason.
    ended: BTreeMap<(&'static str, i32, String), u64>,
    /// By the name of the signal.
    evicted: BTreeMap<&'static str, u64>,
}

impl ContainerRunMetrics {
    pub fn begins(&self, pod: &Pod, container: &str) {
        *lock(&self.0).begun.entry(sort(pod, container)).or_default() += 1;
    }

    pub fn ends(&self, pod: &Pod, container: &str, code: i32, reason: &str) {
        *lock(&self.0).ended.entry((sort(pod, container), code, reason.to_owned())).or_default() += 1;
    }

    pub fn evicts(&self, signal: EvictionSignal) {
        *lock(&self.0).evicted.entry(signal.name()).or_default() += 1;
    }

    /// The metrics of whole pods.
    pub fn write_pods(&self, page: &mut MetricsPage) {
        page.family("kubelet_evictions", "counter", "Number of pods evicted under node pressure, by signal.");
        for signal in EvictionSignal::ALL.map(EvictionSignal::name) {
            page.sample(&[("eviction_signal", signal)], lock(&self.0).evicted.get(signal).copied().unwrap_or(0));
        }
        page.family(
            "kubelet_pod_worker_duration_seconds",
            "histogram",
            "Time until the first container of a pod runs.",
        );
        POD_START_SECONDS.write(page, &[("operation_type", "create")]);
    }

    pub fn write(&self, page: &mut MetricsPage) {
        let counts = lock(&self.0);
        page.family("kubelet_started_containers_total", "counter", "Number of containers started.");
        for (sort, count) in &counts.begun {
            page.sample(&[("container_type", sort)], count);
        }
        page.family("kubelet_terminated_containers_total", "counter", "Number of containers that have exited.");
        for ((sort, code, reason), count) in &counts.ended {
            let code = code.to_string();
            let labels: [(&str, &str); 3] = [("container_type", sort), ("exit_code", &code), ("reason", reason)];
            page.sample(&labels, count);
        }
    }
}

fn sort(pod: &Pod, name: &str) -> &'static str {
    let is_in = |containers: &[k8s_openapi::api::core::v1::Container]| containers.iter().any(|it| it.name == name);
    match (is_in(spec::containers(pod)), is_in(spec::init_containers(pod))) {
        (true, _) => "container",
        (false, true) => "init_container",
        (false, false) => "ephemeral_container",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn runs_are_counted_by_sort_and_by_how_they_ended() {
        let pod = json!({"spec": {"containers": [{"name": "a"}], "initContainers": [{"name": "b"}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let runs = ContainerRunMetrics::default();
        for container in ["a", "b", "a", "shell"] {
            runs.begins(&pod, container);
        }
        runs.ends(&pod, "a", 139, "Error");
        let mut page = MetricsPage::default();
        runs.write(&mut page);
        let page = page.finish();
        for (sort, count) in [("container", 2), ("init_container", 1), ("ephemeral_container", 1)] {
            assert!(
                page.contains(&format!("started_containers_total{{container_type=\"{sort}\"}} {count}\n")),
                "{page}"
            );
        }
        let ended = "terminated_containers_total{container_type=\"container\",exit_code=\"139\",reason=\"Error\"} 1\n";
        assert!(page.contains(ended), "{page}");
    }
}

//! `/metrics/probes`: the number of probes and their results.

use std::{collections::BTreeMap, sync::Mutex};

use copepod_api::MetricsPage;
use copepod_base::lock;
use copepod_interfaces::PodRef;
use copepod_pods::ProbeKind;

/// The numbers of passed and failed probes, by container and type of probe.
type Counts = BTreeMap<(String, &'static str), [u64; 2]>;

#[derive(Default)]
pub struct ProbeMetrics(Mutex<BTreeMap<PodRef, Counts>>);

impl ProbeMetrics {
    pub fn count(&self, pod: &PodRef, container: &str, kind: ProbeKind, passed: bool) {
        let mut pods = lock(&self.0);
        let counts = match pods.get_mut(pod) {
            Some(counts) => counts,
            None => pods.entry(pod.clone()).or_default(),
        };
        counts.entry((container.to_owned(), kind.name())).or_default()[usize::from(!passed)] += 1;
    }

    pub fn forget(&self, pod: &PodRef) {
        lock(&self.0).remove(pod);
    }

    pub fn page(&self) -> String {
        let mut page = MetricsPage::default();
        page.family("prober_probe_total", "counter", "Number of probes, by container and result.");
        for (pod, counts) in &*lock(&self.0) {
            for ((container, kind), numbers) in counts {
                for (result, number) in
                    ["successful", "failed"].into_iter().zip(numbers).filter(|(_, number)| **number > 0)
                {
                    let labels = [
                        ("container", container.as_str()),
                        ("namespace", pod.namespace.as_str()),
                        ("pod", pod.name.as_str()),
                        ("pod_uid", pod.uid.as_str()),
                        ("probe_type", *kind),
                        ("result", result),
                    ];
                    page.sample(&labels, number);
                }
            }
        }
        page.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_counted_by_what_they_were_until_the_pod_is_gone() {
        let (probes, pod) =
            (ProbeMetrics::default(), PodRef { namespace: "d".into(), name: "w".into(), uid: "u1".into() });
        for passed in [true, false, true] {
            probes.count(&pod, "c", ProbeKind::Liveness, passed);
        }
        let page = probes.page();
        let labels = r#"container="c",namespace="d",pod="w",pod_uid="u1",probe_type="Liveness",result"#;
        assert!(page.contains(&format!("prober_probe_total{{{labels}=\"successful\"}} 2\n")), "{page}");
        assert!(page.contains(&format!("prober_probe_total{{{labels}=\"failed\"}} 1\n")), "{page}");
        probes.forget(&pod);
        assert_eq!(probes.page(), "");
    }
}

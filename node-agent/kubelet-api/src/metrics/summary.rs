//! `/stats/summary` and `/metrics/resource`: the usage of the node and its pods, in two formats of Kubernetes. The
//! metrics server reads the second one, and many monitoring agents the first.

use std::{collections::BTreeMap, fs, sync::Mutex, time::Duration};

use copepod_api::{
    CollectMap, MetricsPage, Timestamp,
    json::set_field,
    time::{SignedDuration, rfc3339},
};
use copepod_base::lock;
use copepod_host::signals;
use copepod_linux::stats::{CgroupStats, InterfaceStats};
use serde_json::{Value, json};

use super::{
    NodeMetrics,
    stats::{ContainerStatsSnapshot, NodeStatsSnapshot, PodStatsSnapshot, seconds},
    volume_stats::{FileSystemUsage, claims},
};

/// The shortest time between two samples for a CPU rate. Over a shorter time the result would mean nothing.
const SPAN_MIN: SignedDuration = SignedDuration::from_secs(1);

/// The CPU times at the last request, and the rates until then.
#[derive(Default)]
pub struct CpuRates(Mutex<Option<CpuSample>>);

struct CpuSample {
    at: Timestamp,
    times: BTreeMap<String, u64>,
    nanocores: BTreeMap<String, u64>,
}

impl CpuRates {
    /// The rates in nanocores, with the keys of `times`. A key that is new has none.
    fn since_last(&self, at: Timestamp, times: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
        let mut kept = lock(&self.0);
        let nanocores: BTreeMap<String, u64> = match &*kept {
            Some(last) if at.duration_since(last.at) < SPAN_MIN => return last.nanocores.clone(),
            Some(last) => {
                let span = at.duration_since(last.at).as_secs_f64();
                let of = |(name, time): (&String, &u64)| {
                    let used = time.checked_sub(*last.times.get(name)?)?;
                    Some((name.clone(), (used as f64 / span) as u64))
                };
                times.iter().filter_map(of).collect_map()
            }
            None => BTreeMap::new(),
        };
        *kept = Some(CpuSample { at, times, nanocores: nanocores.clone() });
        nanocores
    }
}

/// The key of a container's CPU time. That of a pod is its uid, and that of the node is empty.
fn key(pod: &PodStatsSnapshot, container: &ContainerStatsSnapshot) -> String {
    format!("{}/{}", pod.pod.uid, container.name)
}

pub async fn document(metrics: &NodeMetrics, scene: &NodeStatsSnapshot, is_short: bool) -> Value {
    let mut times = BTreeMap::from([(String::new(), scene.machine.cpu_nanoseconds)]);
    for pod in &scene.pods {
        times.extend(pod.measured.cpu_nanoseconds.map(|time| (pod.pod.uid.clone(), time)));
        let of = |container: &ContainerStatsSnapshot| Some((key(pod, container), container.measured.cpu_nanoseconds?));
        times.extend(pod.containers.iter().filter_map(of));
    }
    let rates = metrics.rates.since_last(scene.at, times);
    let at = rfc3339(scene.at);
    let total = metrics.node.capacity.get("memory").map_or(0, |memory| memory.value().unsigned_abs());
    let used = scene.machine.memory_bytes;
    let mut node = json!({
        "nodeName": metrics.node.name, "startTime": rfc3339(started()),
        "cpu": {"time": at, "usageNanoCores": rates.get(""), "usageCoreNanoSeconds": scene.machine.cpu_nanoseconds},
        "memory": {
            "time": at, "availableBytes": total.saturating_sub(used), "usageBytes": scene.whole.memory_bytes.unwrap_or(used),
            "workingSetBytes": used, "rssBytes": scene.whole.memory_rss_bytes,
            "pageFaults": scene.whole.page_faults, "majorPageFaults": scene.whole.major_page_faults,
        },
    });
    let mut pods: Vec<Value> = scene.pods.iter().map(|pod| pod_stats(pod, &rates, &at)).collect();
    if !is_short {
        let mut claims = claims(metrics, scene).await;
        let written = metrics.walks.of(&metrics.node, scene).await;
        let data_dir = metrics.node.data_dir.clone();
        let disk = metrics.silent.in_time("node".to_owned(), || Some(data_dir)).await;
        let disk = disk.map(|disk| FileSystemUsage::of(&disk).told(&at)).unwrap_or_default();
        node["fs"] = disk.clone();
        node["runtime"] = json!({"imageFs": disk});
        node["network"] = network(&scene.traffic, &at);
        let processes = signals::process_ids();
        node["rlimit"] = json!({
            "time": at, "maxpid": processes.map(|it| it.capacity), "curproc": processes.map(|it| it.capacity - it.available),
        });
        for (stats, pod) in pods.iter_mut().zip(&scene.pods) {
            set_field(stats, ["network"], network(&pod.traffic, &at));
            set_field(stats, ["process_stats"], json!({"process_count": pod.measured.processes}));
            let own: Vec<Value> =
                claims.extract_if(.., |claim| claim.uid == pod.pod.uid).map(|claim| claim.told(&at)).collect();
            set_field(stats, ["volume"], own.into());
            if let Some(written) = written.get(&pod.pod.uid) {
                written.tell(stats, &disk);
            }
        }
    }
    let mut summary = json!({"node": node, "pods": pods});
    forget_unknown(&mut summary);
    summary
}

/// Removes values that are not known.
fn forget_unknown(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(forget_unknown);
        }
        Value::Array(items) => items.iter_mut().for_each(forget_unknown),
        _ => (),
    }
}

fn pod_stats(pod: &PodStatsSnapshot, rates: &BTreeMap<String, u64>, at: &str) -> Value {
    let containers = pod.containers.iter().map(|container| {
        json!({
            "name": container.name, "startTime": container.since.map(rfc3339),
            "cpu": cpu(&container.measured, rates.get(&key(pod, container)), at),
            "memory": memory(&container.measured, at),
        })
    });
    json!({
        "podRef": {"name": pod.pod.name, "namespace": pod.pod.namespace, "uid": pod.pod.uid},
        "startTime": pod.since.map(rfc3339), "containers": containers.collect::<Vec<_>>(),
        "cpu": cpu(&pod.measured, rates.get(&pod.pod.uid), at), "memory": memory(&pod.measured, at),
    })
}

fn cpu(measured: &CgroupStats, nanocores: Option<&u64>, at: &str) -> Value {
    json!({"time": at, "usageNanoCores": nanocores, "usageCoreNanoSeconds": measured.cpu_nanoseconds})
}

fn memory(measured: &CgroupStats, at: &str) -> Value {
    let left = measured.memory_limit_bytes.zip(measured.memory_working_set_bytes);
    json!({
        "time": at, "availableBytes": left.map(|(limit, used)| limit.saturating_sub(used)),
        "usageBytes": measured.memory_bytes, "workingSetBytes": measured.memory_working_set_bytes,
        "rssBytes": measured.memory_rss_bytes, "pageFaults": measured.page_faults,
        "majorPageFaults": measured.major_page_faults,
    })
}

/// All interfaces, with the fields of the first one repeated at the top. A pod only has one.
fn network(traffic: &[InterfaceStats], at: &str) -> Value {
    let links: Vec<Value> = traffic
        .iter()
        .map(|link| {
            json!({
                "name": link.link, "rxBytes": link.received.bytes, "rxErrors": link.received.errors,
                "txBytes": link.sent.bytes, "txErrors": link.sent.errors,
            })
        })
        .collect();
    let Some(mut stats) = links.first().cloned() else { return Value::Null };
    set_field(&mut stats, ["time"], json!(at));
    set_field(&mut stats, ["interfaces"], links.into());
    stats
}

/// The time when the machine started.
fn started() -> Timestamp {
    let uptime = fs::read_to_string("/proc/uptime").unwrap_or_default();
    let seconds = uptime.split_whitespace().next().and_then(|text| text.parse::<f64>().ok()).unwrap_or(0.0);
    Timestamp::now() - Duration::from_secs(seconds as u64)
}

/// A metric: the end of its name, its type, its help text, and how to read it.
type Number = (&'static str, &'static str, &'static str, fn(&CgroupStats) -> Option<f64>);

/// The metrics of containers and of pods.
const NUMBERS: [Number; 3] = [
    ("cpu_usage_seconds_total", "counter", "Total CPU time in seconds.", |it| it.cpu_nanoseconds.map(seconds)),
    ("memory_working_set_bytes", "gauge", "Working set in bytes.", |it| {
        it.memory_working_set_bytes.map(|bytes| bytes as f64)
    }),
    ("swap_usage_bytes", "gauge", "Swap usage in bytes.", |it| it.memory_swap_bytes.map(|bytes| bytes as f64)),
];

pub fn page(scene: &NodeStatsSnapshot) -> String {
    let mut page = MetricsPage::default();
    let at = scene.at.as_millisecond();
    page.family("node_cpu_usage_seconds_total", "counter", "Total CPU time of the node in seconds.");
    page.sample_at(&[], seconds(scene.machine.cpu_nanoseconds), at);
    page.family("node_memory_working_set_bytes", "gauge", "Working set of the node in bytes.");
    page.sample_at(&[], scene.machine.memory_bytes, at);
    for (what, kind, help, read) in NUMBERS {
        let name = format!("container_{what}");
        page.family(&name, kind, help);
        for (pod, own) in scene.pods.iter().flat_map(|pod| pod.containers.iter().map(move |own| (pod, own))) {
            if let Some(value) = read(&own.measured) {
                page.sample_at(&labels(pod, own), value, at);
            }
        }
        let name = format!("pod_{what}");
        page.family(&name, kind, help);
        for pod in &scene.pods {
            if let Some(value) = read(&pod.measured) {
                page.sample_at(&[("namespace", &pod.pod.namespace), ("pod", &pod.pod.name)], value, at);
            }
        }
    }
    page.family(
        "container_start_time_seconds",
        "gauge",
        "Start time of the container in seconds since the Unix epoch.",
    );
    for (pod, own) in scene.pods.iter().flat_map(|pod| pod.containers.iter().map(move |own| (pod, own))) {
        if let Some(since) = own.since {
            page.sample(&labels(pod, own), since.as_second());
        }
    }
    page.single("resource_scrape_error", "gauge", "1 if collecting container metrics failed, else 0.", 0);
    page.finish()
}

fn labels<'a>(pod: &'a PodStatsSnapshot, own: &'a ContainerStatsSnapshot) -> [(&'a str, &'a str); 3] {
    [("container", &own.name), ("namespace", &pod.pod.namespace), ("pod", &pod.pod.name)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_used_a_second_is_known_from_the_second_question_on() {
        let rates = CpuRates::default();
        let ask = |second: i64, time: u64| {
            let times = BTreeMap::from([("a".to_owned(), time)]);
            rates.since_last(Timestamp::from_second(second).unwrap(), times).get("a").copied()
        };
        assert_eq!([ask(0, 5_000), ask(0, 6_000)], [None, None]);
        assert_eq!(ask(2, 9_000), Some(2_000));
        assert_eq!(ask(2, 9_900), Some(2_000), "too soon to say anything new");
        assert_eq!(ask(3, 1), None, "it began anew");
    }

    #[test]
    fn what_is_not_known_is_not_said() {
        let measured = CgroupStats { cpu_nanoseconds: Some(7), ..CgroupStats::default() };
        let mut told = json!([cpu(&measured, None, "now"), network(&[], "now")]);
        forget_unknown(&mut told);
        assert_eq!(told[0], json!({"time": "now", "usageCoreNanoSeconds": 7}));
    }
}

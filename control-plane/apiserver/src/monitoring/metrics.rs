//! The server's metrics in Prometheus' text format.
//!
//! Names and labels are Kubernetes', so that its dashboards work. Labels come from the catalog and never from what
//! clients write, so the number of series is limited by the number of kinds, verbs and codes.

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::Instant,
};

use copepod_api::{AtomicHistogram, MetricsPage, resource::API_SERVICES};
use copepod_base::lock;
use copepod_store::View;
use procfs::{CurrentSI, KernelStats, process::Process};

use crate::{flow_control::FlowControl, requests::request_info::RequestInfo};

/// The upper bounds of the duration buckets, in seconds.
const BUCKETS: [f64; 13] = [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 2.0, 5.0, 15.0, 30.0];

/// For each request with a client certificate, the seconds that it had left. The bounds are from an hour to a year.
pub static CLIENT_CERTIFICATE_SECONDS: AtomicHistogram<8> =
    AtomicHistogram::new([0.0, 3600.0, 86400.0, 345_600.0, 604_800.0, 2_592_000.0, 7_776_000.0, 31_104_000.0]);

/// A deleted kind leaves its series behind. Beyond this number, new label sets are not counted.
const SERIES_MAX: usize = 20_000;

/// The labels of a request that are known before its result.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestLabels {
    verb: &'static str,
    group: Cow<'static, str>,
    version: Cow<'static, str>,
    resource: Cow<'static, str>,
    subresource: String,
    scope: &'static str,
    is_dry: bool,
}

#[derive(Default)]
struct Series {
    by_code: BTreeMap<u16, u64>,
    by_duration: [u64; BUCKETS.len() + 1],
    seconds: f64,
    /// Long-running requests in flight.
    running: i64,
}

#[derive(Default)]
pub struct Metrics {
    series: Mutex<BTreeMap<RequestLabels, Series>>,
    reading: AtomicI64,
    writing: AtomicI64,
}

impl RequestLabels {
    pub fn of(info: &RequestInfo, verb: &str, is_apply: bool, is_dry: bool) -> RequestLabels {
        let kind = &info.entry.kind;
        RequestLabels {
            verb: match verb {
                "get" => "GET",
                "list" => "LIST",
                "watch" => "WATCH",
                "create" => "POST",
                "update" => "PUT",
                "patch" if is_apply => "APPLY",
                "patch" => "PATCH",
                "delete" => "DELETE",
                "deletecollection" => "DELETECOLLECTION",
                _ => "CONNECT",
            },
            group: kind.group.clone(),
            version: kind.version.clone(),
            resource: kind.plural.clone(),
            subresource: info.subresource.clone(),
            scope: match (info.name.is_empty(), info.namespace.is_empty()) {
                (false, _) => "resource",
                (true, false) => "namespace",
                (true, true) => "cluster",
            },
            is_dry,
        }
    }

    /// A request for a path that names no resource.
    pub fn of_path() -> RequestLabels {
        RequestLabels { verb: "GET", ..RequestLabels::default() }
    }

    fn is_writing(&self) -> bool {
        !["GET", "LIST", "WATCH", "CONNECT"].contains(&self.verb)
    }

    fn pairs(&self) -> [(&str, &str); 8] {
        [
            ("component", "apiserver"),
            ("dry_run", if self.is_dry { "All" } else { "" }),
            ("group", &self.group),
            ("resource", &self.resource),
            ("scope", self.scope),
            ("subresource", &self.subresource),
            ("verb", self.verb),
            ("version", &self.version),
        ]
    }
}

/// Counts a request in flight until it is dropped.
pub struct InflightRequest<'a>(&'a AtomicI64);

impl Drop for InflightRequest<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a watch or a stream until it is dropped.
pub struct LongRunningRequest {
    metrics: Arc<Metrics>,
    labels: RequestLabels,
}

impl Drop for LongRunningRequest {
    fn drop(&mut self) {
        if let Some(series) = lock(&self.metrics.series).get_mut(&self.labels) {
            series.running -= 1;
        }
    }
}

impl Metrics {
    pub fn begin(&self, labels: &RequestLabels) -> InflightRequest<'_> {
        let counter = if labels.is_writing() { &self.writing } else { &self.reading };
        counter.fetch_add(1, Ordering::Relaxed);
        InflightRequest(counter)
    }

    pub fn end(&self, labels: &RequestLabels, code: u16, since: Instant) {
        let seconds = since.elapsed().as_secs_f64();
        self.with(labels, |series| {
            *series.by_code.entry(code).or_default() += 1;
            series.seconds += seconds;
            series.by_duration[BUCKETS.partition_point(|bound| *bound < seconds)] += 1;
        });
    }

    pub fn running(self: &Arc<Self>, labels: RequestLabels) -> LongRunningRequest {
        self.with(&labels, |series| series.running += 1);
        LongRunningRequest { metrics: self.clone(), labels }
    }

    fn with(&self, labels: &RequestLabels, change: impl FnOnce(&mut Series)) {
        let mut all = lock(&self.series);
        if let Some(series) = all.get_mut(labels) {
            change(series);
        } else if all.len() < SERIES_MAX {
            change(all.entry(labels.clone()).or_default());
        }
    }

    pub fn page(&self, view: &View, fairness: &FlowControl) -> MetricsPage {
        let mut page = MetricsPage::default();
        self.write_requests(&mut page);
        write_seats(&mut page, fairness);
        page.family("apiserver_resource_objects", "gauge", "Number of stored objects, by resource.");
        for resource in view.resources() {
            page.sample(&[("group", &resource.group), ("resource", &resource.plural)], view.count(resource));
        }
        let help = "Remaining lifetime of the client certificates of requests, in seconds.";
        page.family("apiserver_client_certificate_expiration_seconds", "histogram", help);
        CLIENT_CERTIFICATE_SECONDS.write(&mut page, &[]);
        page.family("aggregator_unavailable_apiservice", "gauge", "1 if an APIService is not available.");
        for service in view.objects(&API_SERVICES, None) {
            let mut conditions = service.value()["status"]["conditions"].as_array().into_iter().flatten();
            let is_down = conditions.any(|it| it["type"] == "Available" && it["status"] == "False");
            page.sample(&[("name", service.key.name())], u8::from(is_down));
        }
        write_process(&mut page);
        page
    }

    fn write_requests(&self, page: &mut MetricsPage) {
        let all = lock(&self.series);
        let help = "Number of completed requests, by verb, resource and HTTP status code.";
        page.family("apiserver_request_total", "counter", help);
        for (labels, series) in &*all {
            for (code, count) in &series.by_code {
                page.sample(&[&[("code", code.to_string().as_str())][..], &labels.pairs()].concat(), count);
            }
        }
        let help = "Time until the response started, in seconds, by verb and resource.";
        for name in ["apiserver_request_duration_seconds", "apiserver_request_sli_duration_seconds"] {
            page.family(name, "histogram", help);
            for (labels, series) in all.iter().filter(|(_, series)| !series.by_code.is_empty()) {
                page.histogram(&labels.pairs(), &BUCKETS, &series.by_duration, series.seconds);
            }
        }
        page.family("apiserver_longrunning_requests", "gauge", "Number of open watches and streams, by resource.");
        for (labels, series) in all.iter().filter(|(labels, _)| ["WATCH", "CONNECT"].contains(&labels.verb)) {
            page.sample(&labels.pairs(), series.running);
        }
        page.family("apiserver_current_inflight_requests", "gauge", "Number of requests in flight.");
        page.sample(&[("request_kind", "mutating")], self.writing.load(Ordering::Relaxed));
        page.sample(&[("request_kind", "readOnly")], self.reading.load(Ordering::Relaxed));
    }
}

fn write_seats(page: &mut MetricsPage, fairness: &FlowControl) {
    let usage = fairness.usage();
    let help = "Number of occupied seats, by priority level.";
    page.family("apiserver_flowcontrol_current_executing_seats", "gauge", help);
    for (level, in_use, _) in &usage {
        page.sample(&[("priority_level", level)], in_use);
    }
    let help = "Nominal number of seats of a priority level, before lending or borrowing.";
    page.family("apiserver_flowcontrol_nominal_limit_seats", "gauge", help);
    for (level, seats) in fairness.nominal_seats() {
        page.sample(&[("priority_level", &level)], seats);
    }
    let help = "Number of queued requests, by priority level.";
    page.family("apiserver_flowcontrol_current_inqueue_requests", "gauge", help);
    for (level, _, waiting) in &usage {
        page.sample(&[("priority_level", level)], waiting);
    }
    let help = "Number of requests rejected by flow control, by FlowSchema and priority level.";
    page.family("apiserver_flowcontrol_rejected_requests_total", "counter", help);
    let mut n_rejected = 0;
    for ((schema, level), count) in fairness.refusals() {
        n_rejected += count;
        page.sample(&[("flow_schema", &schema), ("priority_level", &level), ("reason", "queue-full")], count);
    }
    page.family(
        "apiserver_request_terminations_total",
        "counter",
        "Number of requests rejected to protect the server.",
    );
    page.sample(&[("code", "429"), ("component", "apiserver")], n_rejected);
}

fn seconds_of(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

/// The start time of this process, by which monitoring recognizes that counters began anew.
pub fn write_start(page: &mut MetricsPage) {
    if let (Ok(machine), Ok(stat)) = (KernelStats::current(), Process::myself().and_then(|own| own.stat())) {
        let help = "[STABLE] Start time of the process since unix epoch in seconds.";
        page.single("process_start_time_seconds", "gauge", help, machine.btime as f64 + seconds_of(stat.starttime));
    }
}

/// What `/proc` tells about this process; nothing if it cannot be read.
fn write_process(page: &mut MetricsPage) {
    if let Ok(memory) = Process::myself().and_then(|own| own.statm()) {
        let resident = memory.resident * procfs::page_size();
        page.single("process_resident_memory_bytes", "gauge", "Resident memory size in bytes.", resident);
    }
    if let Ok(stat) = Process::myself().and_then(|own| own.stat()) {
        let seconds = seconds_of(stat.utime + stat.stime);
        page.single("process_cpu_seconds_total", "counter", "Total CPU time in seconds.", seconds);
    }
    write_start(page);
    page.family("kubernetes_build_info", "gauge", "Version of the Copepod binary.");
    let version = crate::monitoring::health::git_version();
    page.sample(&[("git_version", &version), ("major", "1"), ("minor", "36"), ("platform", "linux")], 1);
}

//! The server's metrics in Prometheus' text format.
//!
//! Names and labels are Kubernetes', so that its dashboards work. Labels come from the catalog and never from what
//! clients write, so the number of series is limited by the number of kinds, verbs and codes.

use std::{
    collections::BTreeMap,
    fmt::Write,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicI64, Ordering},
    },
    time::Instant,
};

use copepod_store::View;

use crate::{flow_control::FlowControl, requests::route::RequestInfo};

/// The upper bounds of the duration buckets, in seconds.
const BUCKETS: [f64; 12] = [0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 2.0, 5.0, 15.0];

/// A deleted kind leaves its series behind. Beyond this number, new label sets are not counted.
const SERIES_MAX: usize = 20_000;

/// The labels of a request that are known before its result.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestLabels {
    verb: &'static str,
    group: String,
    version: String,
    resource: String,
    subresource: String,
    scope: &'static str,
    is_dry: bool,
}

#[derive(Default)]
struct Series {
    by_code: BTreeMap<u16, u64>,
    /// Cumulative: each bucket includes the ones before.
    buckets: [u64; BUCKETS.len()],
    count: u64,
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
            group: kind.group.to_string(),
            version: kind.version.to_string(),
            resource: kind.plural.to_string(),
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

    fn text(&self) -> String {
        let dry = if self.is_dry { "All" } else { "" };
        format!(
            r#"component="apiserver",dry_run="{dry}",group="{}",resource="{}",scope="{}",subresource="{}",verb="{}",version="{}""#,
            self.group, self.resource, self.scope, self.subresource, self.verb, self.version
        )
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
        if let Some(series) = self.metrics.lock().get_mut(&self.labels) {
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
            series.count += 1;
            series.seconds += seconds;
            for (end, count) in BUCKETS.iter().zip(&mut series.buckets) {
                *count += u64::from(seconds <= *end);
            }
        });
    }

    pub fn running(self: &Arc<Self>, labels: RequestLabels) -> LongRunningRequest {
        self.with(&labels, |series| series.running += 1);
        LongRunningRequest { metrics: self.clone(), labels }
    }

    fn with(&self, labels: &RequestLabels, change: impl FnOnce(&mut Series)) {
        let mut all = self.lock();
        if let Some(series) = all.get_mut(labels) {
            change(series);
        } else if all.len() < SERIES_MAX {
            change(all.entry(labels.clone()).or_default());
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<RequestLabels, Series>> {
        self.series.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All metrics as text.
    pub fn text(&self, view: &View, fairness: &FlowControl) -> String {
        let mut out = String::new();
        self.write_requests(&mut out);
        write_seats(&mut out, fairness);
        write_header(&mut out, "apiserver_resource_objects", "gauge", "Number of stored objects, by resource.");
        for resource in view.resources() {
            let (group, plural, count) = (&resource.group, &resource.plural, view.count(resource));
            write_sample(
                &mut out,
                "apiserver_resource_objects",
                &format!(r#"group="{group}",resource="{plural}""#),
                count,
            );
        }
        write_process(&mut out);
        out
    }

    fn write_requests(&self, out: &mut String) {
        let all = self.lock();
        write_header(
            out,
            "apiserver_request_total",
            "counter",
            "Number of completed requests, by verb, resource and HTTP status code.",
        );
        for (labels, series) in &*all {
            let labels = labels.text();
            for (code, count) in &series.by_code {
                write_sample(out, "apiserver_request_total", &format!(r#"code="{code}",{labels}"#), count);
            }
        }
        let name = "apiserver_request_duration_seconds";
        write_header(out, name, "histogram", "Time until the response started, in seconds, by verb and resource.");
        for (labels, series) in all.iter().filter(|(_, series)| series.count > 0) {
            let labels = labels.text();
            for (end, count) in BUCKETS.iter().zip(&series.buckets) {
                write_sample(out, &format!("{name}_bucket"), &format!(r#"{labels},le="{end}""#), count);
            }
            write_sample(out, &format!("{name}_bucket"), &format!(r#"{labels},le="+Inf""#), series.count);
            write_sample(out, &format!("{name}_sum"), &labels, series.seconds);
            write_sample(out, &format!("{name}_count"), &labels, series.count);
        }
        write_header(
            out,
            "apiserver_longrunning_requests",
            "gauge",
            "Number of open watches and streams, by resource.",
        );
        for (labels, series) in all.iter().filter(|(labels, _)| ["WATCH", "CONNECT"].contains(&labels.verb)) {
            write_sample(out, "apiserver_longrunning_requests", &labels.text(), series.running);
        }
        let name = "apiserver_current_inflight_requests";
        write_header(out, name, "gauge", "Number of requests in flight.");
        write_sample(out, name, r#"request_kind="mutating""#, self.writing.load(Ordering::Relaxed));
        write_sample(out, name, r#"request_kind="readOnly""#, self.reading.load(Ordering::Relaxed));
    }
}

fn write_seats(out: &mut String, fairness: &FlowControl) {
    let usage = fairness.usage();
    let level = |name: &str| format!(r#"priority_level="{name}""#);
    let name = "apiserver_flowcontrol_current_executing_seats";
    write_header(out, name, "gauge", "Number of occupied seats, by priority level.");
    for (level_name, in_use, _) in &usage {
        write_sample(out, name, &level(level_name), in_use);
    }
    let name = "apiserver_flowcontrol_nominal_limit_seats";
    write_header(out, name, "gauge", "Nominal number of seats of a priority level, before lending or borrowing.");
    for (level_name, seats) in fairness.nominal_seats() {
        write_sample(out, name, &level(&level_name), seats);
    }
    let name = "apiserver_flowcontrol_current_inqueue_requests";
    write_header(out, name, "gauge", "Number of queued requests, by priority level.");
    for (level_name, _, waiting) in &usage {
        write_sample(out, name, &level(level_name), waiting);
    }
    let name = "apiserver_flowcontrol_rejected_requests_total";
    write_header(
        out,
        name,
        "counter",
        "Number of requests rejected by flow control, by FlowSchema and priority level.",
    );
    for ((schema, level), count) in fairness.refusals() {
        write_sample(
            out,
            name,
            &format!(r#"flow_schema="{schema}",priority_level="{level}",reason="queue-full""#),
            count,
        );
    }
}

const TICKS_A_SECOND: f64 = 100.0;

/// A field of a file in `/proc` about this process.
fn field(path: &str, index: usize) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    // The program's name is in parentheses and may hold spaces.
    text.rsplit(") ").next()?.split_whitespace().nth(index)?.parse().ok()
}

/// The start time of this process, by which monitoring recognizes that counters began anew.
pub fn write_start(out: &mut String) {
    let machine = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let machine = machine.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    if let (Some(machine), Some(ticks)) = (machine, field("/proc/self/stat", 19)) {
        let name = "process_start_time_seconds";
        write_header(out, name, "gauge", "[STABLE] Start time of the process since unix epoch in seconds.");
        write_sample(out, name, "", machine as f64 + ticks as f64 / TICKS_A_SECOND);
    }
}

/// What `/proc` tells about this process; nothing if it cannot be read.
fn write_process(out: &mut String) {
    const PAGE_BYTES: u64 = 4096;
    if let Some(pages) = field("/proc/self/statm", 1) {
        write_header(out, "process_resident_memory_bytes", "gauge", "Resident memory size in bytes.");
        write_sample(out, "process_resident_memory_bytes", "", pages * PAGE_BYTES);
    }
    if let (Some(user), Some(system)) = (field("/proc/self/stat", 11), field("/proc/self/stat", 12)) {
        write_header(out, "process_cpu_seconds_total", "counter", "Total CPU time in seconds.");
        write_sample(out, "process_cpu_seconds_total", "", (user + system) as f64 / TICKS_A_SECOND);
    }
    write_start(out);
    write_header(out, "kubernetes_build_info", "gauge", "Version of the Copepod binary.");
    let labels =
        format!(r#"git_version="{}",major="1",minor="36",platform="linux""#, crate::monitoring::health::git_version());
    write_sample(out, "kubernetes_build_info", &labels, 1);
}

pub fn write_header(out: &mut String, name: &str, kind: &str, help: &str) {
    let _ = write!(out, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
}

pub fn write_sample(out: &mut String, name: &str, labels: &str, value: impl std::fmt::Display) {
    let _ = match labels {
        "" => writeln!(out, "{name} {value}"),
        labels => writeln!(out, "{name}{{{labels}}} {value}"),
    };
}

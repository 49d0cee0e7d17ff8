//! Measured figures, and how they are printed.

use std::{fs, time::Duration};

use serde_json::json;

/// Reads a number, by `read`, from each process of this lab whose first argument is `word`.
fn processes(word: &str, read: impl Fn(u32) -> Option<u64>) -> Vec<u64> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).into_owned();
            line.split('\0').nth(1) == Some(word) && line.contains("/copepod/bench")
        })
        .filter_map(read)
        .collect()
}

fn field(path: String, name: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':').map(str::to_owned))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

pub fn rss(word: &str) -> f64 {
    mean(processes(word, |pid| field(format!("/proc/{pid}/status"), "VmRSS")))
}

/// The processor time that a process has taken so far, in the kernel too.
pub fn processor_time(word: &str) -> Duration {
    let ticks = processes(word, |pid| {
        let stat = procfs::process::Process::new(pid.cast_signed()).ok()?.stat().ok()?;
        Some(stat.utime + stat.stime)
    });
    Duration::from_secs_f64(mean(ticks) / procfs::ticks_per_second() as f64)
}

pub fn pss(word: &str) -> f64 {
    mean(processes(word, |pid| field(format!("/proc/{pid}/smaps_rollup"), "Pss")))
}

/// The mean, as a sum would depend on the number of processes.
fn mean(values: Vec<u64>) -> f64 {
    values.iter().sum::<u64>() as f64 / values.len().max(1) as f64
}

/// A quantile, in milliseconds.
fn at(durations: &mut [Duration], part: f64) -> f64 {
    durations.sort();
    let place = (durations.len().saturating_sub(1) as f64 * part).round() as usize;
    durations.get(place).map_or(0.0, |duration| duration.as_secs_f64() * 1000.0)
}

/// Prints figures as rows to read, or as lines of JSON to compare.
pub struct BenchReport {
    is_json: bool,
}

impl BenchReport {
    pub fn begin(is_json: bool) -> BenchReport {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        let memory = field("/proc/meminfo".to_owned(), "MemTotal").unwrap_or(0) >> 30;
        let kernel = read("/proc/sys/kernel/osrelease");
        let profile = env!("BUILD_PROFILE");
        eprintln!("{cores} cores, {memory} GiB, Linux {}, {profile} build", kernel.trim());
        BenchReport { is_json }
    }

    fn figure(&self, what: &str, value: f64, unit: &str) {
        self.figure_or_bound(what, value, unit, false);
    }

    /// A bound is the value at a time limit. The real one is worse.
    pub fn figure_or_bound(&self, what: &str, value: f64, unit: &str, is_bound: bool) {
        if self.is_json {
            let line = match is_bound {
                true => json!({"what": what, "value": value, "unit": unit, "bound": true}),
                false => json!({"what": what, "value": value, "unit": unit}),
            };
            return println!("{line}");
        }
        let places = if value.abs() < 100.0 { 2 } else { 0 };
        let remark = if is_bound { " at best: it did not finish in time" } else { "" };
        println!("{what:<88} {value:>10.places$} {unit}{remark}");
    }

    pub fn seconds(&self, what: &str, took: Duration) {
        self.figure(what, took.as_secs_f64(), "s");
    }

    /// The time that one of many items took.
    pub fn microseconds(&self, what: &str, took: Duration) {
        self.figure(what, took.as_secs_f64() * 1e6, "µs each");
    }

    pub fn memory(&self, what: &str, bytes: f64) {
        self.figure(what, bytes / 1024.0 / 1024.0, "MiB");
    }

    /// Processor time as a part of one core.
    pub fn load(&self, what: &str, used: Duration, during: Duration) {
        self.figure(what, 100.0 * used.div_duration_f64(during), "% of a core");
    }

    pub fn rate(&self, what: &str, n: usize, took: Duration) {
        self.figure(what, n as f64 / took.as_secs_f64(), "/s");
    }

    /// The median and the slow tail of many durations.
    pub fn spread(&self, what: &str, durations: &mut [Duration]) {
        for (name, part) in [("p50", 0.5), ("p99", 0.99)] {
            self.figure(&format!("{what}, {name}"), at(durations, part), "ms");
        }
    }
}

//! Searches all runs of the selected pods on this node, and merges the matches by time.
//!
//! A retained run is opened only when the merge reaches its first line. So buffers and open files depend on how many
//! containers ran at the same time, and not on the size of their logs. `copepod_api::log_search` describes the output.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, BinaryHeap},
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use copepod_api::{
    LabelSelector, Timestamp,
    log_search::{FAILED_PREFIX, GONE_PREFIX, notice},
    time::rfc3339,
};
use copepod_proto::nodes::{LogRequest, LogSearchTerms};

use super::{
    directories,
    origin::LogOrigin,
    pattern::LogPattern,
    removals::LogRemovals,
    retained,
    scan::{LineFilter, RunScan},
};

/// A step ends after this much output or time, so that searches take turns and can be cancelled.
const STEP_BYTES: usize = 64 << 10;
const STEP_TIME: Duration = Duration::from_millis(50);

pub struct LogSearch {
    request: LogRequest,
    terms: LogSearchTerms,
    selector: LabelSelector,
    filter: LineFilter,
    runs: Vec<SearchedRun>,
    /// The pod's uid, the container and the attempt of each run. A log may be found again after it has been retained.
    seen: BTreeSet<(String, String, u32)>,
    /// The unfinished runs, by the earliest time that their next match can have.
    queue: BinaryHeap<Reverse<(Timestamp, usize)>>,
    buffer: Vec<u8>,
    output: Vec<u8>,
}

struct SearchedRun {
    /// `POD/CONTAINER`.
    source: String,
    log: PathBuf,
    scan: Option<Box<RunScan>>,
}

impl LogSearch {
    /// Finds the runs to search. `pods` has the pods that exist, with their log directories.
    pub fn open(
        request: LogRequest,
        node: &str,
        data_dir: &Path,
        pods: &[(LogOrigin, PathBuf)],
    ) -> io::Result<LogSearch> {
        let terms = request.search.clone().unwrap_or_default();
        let pattern = Some(terms.pattern.as_str()).filter(|text| !text.is_empty());
        let filter = LineFilter {
            since: request.since_time.as_deref().map_or(Ok(Timestamp::MIN), str::parse).map_err(io::Error::other)?,
            until: terms.until_time.as_deref().map_or(Ok(Timestamp::MAX), str::parse).map_err(io::Error::other)?,
            pattern: pattern.map(LogPattern::new).transpose().map_err(io::Error::other)?,
        };
        let mut search = LogSearch {
            selector: LabelSelector::parse(&terms.label_selector).map_err(io::Error::other)?,
            request,
            terms,
            filter,
            runs: Vec::new(),
            seen: BTreeSet::new(),
            queue: BinaryHeap::new(),
            buffer: Vec::new(),
            output: Vec::new(),
        };

        let _unchanged = retained::freeze();
        for (pod, directory) in pods {
            search.add_pod(pod, directory, true);
        }
        search.add_retained(node, data_dir)?;
        search.report_removals(node, data_dir);
        Ok(search)
    }

    /// Continues the search, and returns the next lines, of which there may be none. Returns `None` at the end.
    pub fn step(&mut self) -> Option<Vec<u8>> {
        let began = Instant::now();
        while self.output.len() < STEP_BYTES
            && began.elapsed() < STEP_TIME
            && let Some(Reverse((time, index))) = self.queue.pop()
        {
            match self.advance(index, time) {
                Ok(Some(next)) => self.queue.push(Reverse((next, index))),
                Ok(None) => (),
                Err(error) => self.output.extend(unreadable(&self.runs[index].source, &error)),
            }
        }

        let is_done = self.queue.is_empty() && self.output.is_empty();
        (!is_done).then(|| std::mem::take(&mut self.output))
    }

    /// Writes the next match of a run, or scans its next block. Returns its new time in the queue.
    fn advance(&mut self, index: usize, time: Timestamp) -> io::Result<Option<Timestamp>> {
        let run = &mut self.runs[index];
        let mut scan = match run.scan.take() {
            Some(scan) => scan,
            None => Box::new(RunScan::open(&run.log, &self.filter)?),
        };

        if let Some((at, text)) = scan.matches.pop_front() {
            write!(self.output, "{at:.9} {} ", run.source)?;
            self.output.extend_from_slice(&text);
            self.output.push(b'\n');
        } else {
            scan.advance(&mut self.buffer, &self.filter)?;
        }
        if scan.is_done() {
            return Ok(None);
        }

        let next = scan.matches.front().map_or(time, |(at, _)| *at);
        run.scan = Some(scan);
        Ok(Some(next))
    }

    /// Returns whether the client may know of a pod, and has not asked for another by name.
    fn may_select(&self, pod: &LogOrigin) -> bool {
        pod.namespace == self.request.namespace
            && !retained::is_of_former_namespace(&self.request, pod.created.map(at_second))
            && (self.terms.pod.is_empty() || self.terms.pod == pod.name)
    }

    fn selects(&self, pod: &LogOrigin) -> bool {
        self.may_select(pod)
            && (self.terms.owners.is_empty() || self.terms.owners.contains(&pod.owner))
            && self.selector.matches(&pod.labels)
    }

    /// Adds the runs of a pod if it is selected. The files of a live pod stay open, because they may be renamed.
    fn add_pod(&mut self, pod: &LogOrigin, directory: &Path, is_live: bool) {
        if !self.selects(pod) {
            return;
        }

        for (container, attempt) in directories::runs(directory) {
            let source = format!("{}/{container}", pod.name);
            let log = directory.join(&container).join(format!("{attempt}.log"));
            let is_wanted = self.request.container.is_empty() || self.request.container == container;
            if !is_wanted || !self.seen.insert((pod.uid.clone(), container, attempt)) {
                continue;
            }
            let scan = match RunScan::open(&log, &self.filter) {
                Ok(scan) => scan,
                Err(error) => {
                    self.output.extend(unreadable(&source, &error));
                    continue;
                }
            };

            let start = scan.first.unwrap_or_else(Timestamp::now);
            let existed = pod.created.is_none_or(|second| at_second(second) <= self.filter.until);
            if scan.may_be_cut && existed && self.filter.since < start {
                self.report(&format!("the log of {source} was rotated; lines before {} may be gone", rfc3339(start)));
            }
            if !scan.is_done() {
                self.queue.push(Reverse((scan.first.unwrap_or(Timestamp::MIN), self.runs.len())));
                self.runs.push(SearchedRun { source, log, scan: is_live.then(|| Box::new(scan)) });
            }
        }
    }

    fn add_retained(&mut self, node: &str, data_dir: &Path) -> io::Result<()> {
        let mut unlabelled = None;
        for directory in retained::ended_since(data_dir, &self.request.namespace, self.filter.since)? {
            if let Some(pod) = retained::origin(&directory) {
                self.add_pod(&pod, &directory, false);
            } else if let Some(pod) = retained::origin_by_name(&directory).filter(|pod| self.may_select(pod)) {
                if self.selector.is_everything() && self.terms.owners.is_empty() {
                    self.add_pod(&pod, &directory, false);
                } else {
                    unlabelled = Some(pod.name);
                }
            }
        }

        if let Some(name) = unlabelled {
            self.report(&format!(
                "pods that were deleted before node {node} was upgraded, such as {name}, can be searched only by name"
            ));
        }
        Ok(())
    }

    fn report_removals(&mut self, node: &str, data_dir: &Path) {
        let removals = match LogRemovals::load(data_dir) {
            Ok(removals) => removals,
            Err(error) => return self.report(&format!("node {node} cannot tell which logs it has removed: {error}")),
        };
        let since = self.filter.since.as_second();
        let listed = removals.pods.iter().filter(|(_, pod)| self.selects(pod)).map(|(ended, _)| *ended).max();

        for (ended, verb) in [(listed, "has"), (removals.unlisted_until, "may have")] {
            if let Some(ended) = ended.filter(|ended| *ended >= since) {
                let ended = rfc3339(at_second(ended));
                self.report(&format!(
                    "node {node} {verb} removed logs from before {ended} because of their age or size"
                ));
            }
        }
    }

    fn report(&mut self, message: &str) {
        self.output.extend(notice(GONE_PREFIX, message));
    }
}

fn at_second(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap_or_default()
}

fn unreadable(source: &str, error: &io::Error) -> Vec<u8> {
    if error.kind() == io::ErrorKind::NotFound {
        return notice(GONE_PREFIX, &format!("a log of {source} was removed or rotated during the search"));
    }
    notice(FAILED_PREFIX, &format!("failed to read the log of {source}: {error}"))
}

#[cfg(test)]
mod tests;

//! The resource usage of nodes and containers, from the agents' heartbeats.
//!
//! Agents report the processor time that a container has used since it started. Its current usage is the difference of
//! two heartbeats. Heartbeats are kept as they came, and nothing is computed until somebody asks.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use copepod_api::{
    Timestamp,
    node::resource_usage::{CpuAndMemory, UsageByContainer, UsageSample},
};
use copepod_proto::{
    byte_patch::{self, InvalidBytePatch},
    nodes::{Heartbeat, PodUsage, PodUsages},
};
use prost::Message;

/// Processor usage is the average over at least this time. A shorter window would take each request for a rise in load.
/// A longer one would hide a rise from the autoscalers.
const WINDOW_MIN: Duration = Duration::from_secs(5);

/// The history has a measurement each minute, for an hour: enough for a curve, and a few kilobytes a node.
const HISTORY_INTERVAL: Duration = Duration::from_secs(60);
const HISTORY_MAX: usize = 61;

/// What the containers of a pod have used together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PodUsageSum {
    pub used: CpuAndMemory,
    /// The part of the memory that eviction does not count.
    pub cache_bytes: u64,
}

/// What a node had used until a heartbeat of the history.
struct HistoryMark {
    at: Timestamp,
    clock_nanoseconds: u64,
    cpu_nanoseconds: u64,
    memory_bytes: u64,
}

/// A heartbeat, without the buffer that it came in.
#[derive(Clone)]
struct HeartbeatSample {
    clock_nanoseconds: u64,
    node_cpu_nanoseconds: u64,
    node_memory_bytes: u64,
    pods: Box<[u8]>,
}

impl HeartbeatSample {
    /// If they cannot be read, the pods have no sample, which is not a usage of zero.
    fn pods(&self) -> Vec<PodUsage> {
        PodUsages::decode(&*self.pods).into_iter().flat_map(|usages| usages.pods).collect()
    }
}

/// The last heartbeats of a session.
#[derive(Default)]
pub(crate) struct HeartbeatWindow {
    beats: VecDeque<HeartbeatSample>,
    at: Timestamp,
    history: VecDeque<HistoryMark>,
    /// The newest heartbeat at the last call of `take`.
    taken: Option<HeartbeatSample>,
}

impl HeartbeatWindow {
    /// Restores the usage of the pods, if the heartbeat has only its difference from the previous one.
    pub fn apply_patch(&self, beat: &mut Heartbeat) -> Result<(), InvalidBytePatch> {
        if let Some(patch) = beat.pods_patch.take() {
            let previous = self.beats.back().ok_or(InvalidBytePatch)?;
            beat.pods = byte_patch::apply(&previous.pods, &patch)?.into();
        }
        Ok(())
    }

    pub fn add(&mut self, beat: Heartbeat, now: Timestamp) {
        let clock = beat.clock_nanoseconds;
        // An agent that is held up repeats its last measurement.
        if self.beats.back().is_some_and(|last| last.clock_nanoseconds == clock) {
            return;
        }
        self.beats.push_back(HeartbeatSample {
            clock_nanoseconds: clock,
            node_cpu_nanoseconds: beat.node_cpu_nanoseconds,
            node_memory_bytes: beat.node_memory_bytes,
            pods: beat.pods.as_ref().into(),
        });
        self.at = now;
        let interval = u64::try_from(HISTORY_INTERVAL.as_nanos()).unwrap_or(u64::MAX);
        if self.history.back().is_none_or(|last| clock.saturating_sub(last.clock_nanoseconds) >= interval) {
            self.history.push_back(HistoryMark {
                at: now,
                clock_nanoseconds: clock,
                cpu_nanoseconds: beat.node_cpu_nanoseconds,
                memory_bytes: beat.node_memory_bytes,
            });
            if self.history.len() > HISTORY_MAX {
                self.history.pop_front();
            }
        }
        // Of the heartbeats that are old enough, only the youngest is kept.
        while self.beats.get(1).is_some_and(|second| since(second, clock) >= WINDOW_MIN) {
            self.beats.pop_front();
        }
    }

    pub(crate) fn of_pod(&self, uid: &str) -> Option<UsageSample<UsageByContainer>> {
        let newest = self.beats.back()?;
        let mut window = Duration::MAX;
        let mut taken = Vec::new();
        for now in newest.pods().into_iter().filter(|pod| pod.uid == uid) {
            // A restarted container counts from zero again.
            let known = |beat: &HeartbeatSample| {
                let mut all = beat.pods().into_iter().filter(|pod| pod.uid == uid && pod.container == now.container);
                all.next().map(|pod| pod.cpu_nanoseconds).filter(|cpu| *cpu <= now.cpu_nanoseconds)
            };
            let (cpu, since) = self.first(known)?;
            let amount =
                CpuAndMemory { cpu_nanocores: rate(now.cpu_nanoseconds - cpu, since), memory_bytes: now.memory_bytes };
            window = window.min(since);
            taken.push((now.container, amount));
        }
        (!taken.is_empty()).then_some(UsageSample { at: self.at, window, taken })
    }

    pub(crate) fn of_node(&self) -> Option<UsageSample<CpuAndMemory>> {
        let newest = self.beats.back()?;
        let (cpu, window) = self.first(|beat| Some(beat.node_cpu_nanoseconds))?;
        let taken = newest.node_cpu_nanoseconds.checked_sub(cpu)?;
        let taken = CpuAndMemory { cpu_nanocores: rate(taken, window), memory_bytes: newest.node_memory_bytes };
        Some(UsageSample { at: self.at, window, taken })
    }

    /// What the node and each pod, by uid, have used since the last call. `None` without a heartbeat since.
    pub(crate) fn take(&mut self) -> Option<(CpuAndMemory, BTreeMap<String, PodUsageSum>)> {
        let newest = self.beats.back()?;
        let before = self.taken.replace(newest.clone()).or_else(|| self.beats.front().cloned())?;
        let window = Some(since(&before, newest.clock_nanoseconds)).filter(|window| !window.is_zero())?;
        let known: BTreeMap<_, _> =
            before.pods().into_iter().map(|pod| ((pod.uid, pod.container), pod.cpu_nanoseconds)).collect();
        let mut pods = BTreeMap::<String, PodUsageSum>::new();
        for PodUsage { uid, container, memory_bytes, cache_bytes, cpu_nanoseconds } in newest.pods() {
            // A restarted container counts from zero again. Of a new one it is not known since when it counts.
            let cpu = known.get(&(uid.clone(), container));
            let cpu = cpu.map_or(0, |known| cpu_nanoseconds.checked_sub(*known).unwrap_or(cpu_nanoseconds));
            let sum = pods.entry(uid).or_default();
            sum.used.cpu_nanocores = sum.used.cpu_nanocores.saturating_add(rate(cpu, window));
            sum.used.memory_bytes = sum.used.memory_bytes.saturating_add(memory_bytes);
            sum.cache_bytes = sum.cache_bytes.saturating_add(cache_bytes);
        }
        let cpu_nanocores = rate(newest.node_cpu_nanoseconds.saturating_sub(before.node_cpu_nanoseconds), window);
        Some((CpuAndMemory { cpu_nanocores, memory_bytes: newest.node_memory_bytes }, pods))
    }

    pub(crate) fn history_of_node(&self) -> Vec<UsageSample<CpuAndMemory>> {
        let pairs = self.history.iter().zip(self.history.iter().skip(1));
        let samples = pairs.filter_map(|(before, mark)| {
            let window = Duration::from_nanos(mark.clock_nanoseconds.checked_sub(before.clock_nanoseconds)?);
            let taken = mark.cpu_nanoseconds.checked_sub(before.cpu_nanoseconds)?;
            let taken = CpuAndMemory { cpu_nanocores: rate(taken, window), memory_bytes: mark.memory_bytes };
            Some(UsageSample { at: mark.at, window, taken })
        });
        samples.collect()
    }

    /// The value of the first heartbeat that has one, and how long before the newest that was. `None` if only the
    /// newest has one.
    fn first<T>(&self, known: impl Fn(&HeartbeatSample) -> Option<T>) -> Option<(T, Duration)> {
        let newest = self.beats.back()?.clock_nanoseconds;
        let mut all = self.beats.iter().filter_map(|beat| Some((known(beat)?, since(beat, newest))));
        all.next().filter(|(_, since)| !since.is_zero())
    }
}

fn since(beat: &HeartbeatSample, clock_nanoseconds: u64) -> Duration {
    Duration::from_nanos(clock_nanoseconds.saturating_sub(beat.clock_nanoseconds))
}

fn rate(nanoseconds: u64, window: Duration) -> u64 {
    (nanoseconds as f64 / window.as_secs_f64()) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const CORE: u64 = 1_000_000_000;

    /// A heartbeat after so many seconds, with the processor time of the containers `a` and `b` of a pod.
    fn beat(seconds: u64, cpu: &[(&str, u64)]) -> Heartbeat {
        let pod = |(container, cpu_nanoseconds): &(&str, u64)| PodUsage {
            uid: "u1".into(),
            container: (*container).into(),
            memory_bytes: 7,
            cache_bytes: 2,
            cpu_nanoseconds: *cpu_nanoseconds,
        };
        Heartbeat {
            unix_milliseconds: 0,
            pods_patch: None,
            pods: PodUsages { pods: cpu.iter().map(pod).collect() }.encode_to_vec().into(),
            node_memory_bytes: 9,
            node_cpu_nanoseconds: CORE * seconds * 2,
            clock_nanoseconds: CORE * seconds,
        }
    }

    fn heard(beats: impl IntoIterator<Item = Heartbeat>) -> HeartbeatWindow {
        let mut heard = HeartbeatWindow::default();
        beats.into_iter().for_each(|beat| heard.add(beat, Timestamp::UNIX_EPOCH));
        heard
    }

    fn cores(heard: &HeartbeatWindow) -> Option<Vec<(String, f64)>> {
        let cores = |(name, amount): (String, CpuAndMemory)| (name, amount.cpu_nanocores as f64 / CORE as f64);
        heard.of_pod("u1").map(|usage| usage.taken.into_iter().map(cores).collect())
    }

    #[test]
    fn what_is_taken_is_the_mean_of_the_last_seconds() {
        // Half a core for twenty seconds, then two.
        let cpu = |second: u64| if second <= 20 { CORE * second / 2 } else { CORE * 10 + CORE * 2 * (second - 20) };
        let until = |last: u64| heard((0..=last).map(|second| beat(second, &[("a", cpu(second))])));
        assert_eq!(cores(&until(20)), Some(vec![("a".into(), 0.5)]));
        assert_eq!(cores(&until(22)), Some(vec![("a".into(), 1.1)]));
        assert_eq!(cores(&until(25)), Some(vec![("a".into(), 2.0)]));
        let told = until(90);
        assert_eq!((told.beats.len(), told.of_pod("u1").unwrap().window), (6, WINDOW_MIN), "no more is kept");
        let node = told.of_node().unwrap();
        assert_eq!((node.taken, node.window), (CpuAndMemory { cpu_nanocores: 2 * CORE, memory_bytes: 9 }, WINDOW_MIN));
        assert_eq!(told.of_pod("u2"), None);
    }

    #[test]
    fn the_last_hour_of_a_node_is_kept_minute_by_minute() {
        let told = heard((0..=7_300).map(|second| beat(second, &[])));
        let history = told.history_of_node();
        assert_eq!(history.len(), 60);
        assert!(
            history.iter().all(|sample| sample.window == HISTORY_INTERVAL && sample.taken.cpu_nanocores == 2 * CORE)
        );
        assert_eq!(heard([beat(0, &[])]).history_of_node(), []);
    }

    #[test]
    fn a_sample_for_the_history_covers_all_the_time_since_the_last() {
        let mut told = heard([beat(0, &[("a", 0), ("b", CORE * 50)])]);
        assert_eq!(told.take(), None);
        // `a` works only in the first seconds, and `b` restarts.
        (1..=20).for_each(|second| told.add(beat(second, &[("a", CORE * 8), ("b", CORE * 2)]), Timestamp::UNIX_EPOCH));
        let (node, pods) = told.take().unwrap();
        assert_eq!(node.cpu_nanocores, 2 * CORE);
        assert_eq!(pods["u1"].used, CpuAndMemory { cpu_nanocores: CORE / 2, memory_bytes: 14 });
        assert_eq!(pods["u1"].cache_bytes, 4);
        assert_eq!(told.take(), None, "a silent node has a gap");
    }

    #[test]
    fn a_patch_applies_to_the_newest_heartbeat() {
        let previous = beat(1, &[("a", CORE * 2), ("b", CORE)]);
        let next = beat(2, &[("a", CORE * 2), ("b", CORE * 3)]);
        let patch = byte_patch::diff(&previous.pods, &next.pods).unwrap();
        let mut sent = Heartbeat { pods_patch: Some(patch.into()), ..beat(2, &[]) };
        assert_eq!(HeartbeatWindow::default().apply_patch(&mut sent.clone()), Err(InvalidBytePatch));

        heard([beat(0, &[("a", CORE), ("b", CORE)]), previous]).apply_patch(&mut sent).unwrap();
        assert_eq!(sent, next);
    }

    #[test]
    fn heartbeats_that_are_far_apart_are_enough() {
        let told = heard([0, 16, 32].map(|second| beat(second, &[("a", CORE * second)])));
        assert_eq!(cores(&told), Some(vec![("a".into(), 1.0)]));
        assert_eq!(told.beats.len(), 2);
    }

    #[test]
    fn a_pod_is_known_when_each_of_its_containers_was_seen_twice() {
        let first = || beat(0, &[("a", CORE * 100)]);
        assert_eq!(cores(&heard([first()])), None);
        let second = || beat(1, &[("a", CORE * 101), ("b", CORE * 5)]);
        assert_eq!(cores(&heard([first(), second()])), None, "nobody knows when b took that");
        let third = beat(3, &[("a", CORE * 103), ("b", CORE * 6)]);
        assert_eq!(cores(&heard([first(), second(), third])), Some(vec![("a".into(), 1.0), ("b".into(), 0.5)]));
        // A restarted container has used less than before.
        let anew = || beat(3, &[("a", CORE * 2)]);
        assert_eq!(cores(&heard([first(), second(), anew()])), None);
        let later = beat(4, &[("a", CORE * 3)]);
        assert_eq!(cores(&heard([first(), second(), anew(), later])), Some(vec![("a".into(), 1.0)]));
    }
}

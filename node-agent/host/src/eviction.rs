//! Eviction decisions: which thresholds are crossed, which conditions the node reports, and which pod is evicted.
//!
//! Thresholds work as with kubelets. Unlike a kubelet, a node evicts a pod only if that helps (`ranking`), and measures
//! the memory of a pod against its usual use too (`usual_memory`). The rules depend on numbers alone. The
//! agent's `eviction_manager` reads the numbers and carries the decisions out.
//!
//! ```text
//! readings ─▶ ThresholdTracker::look ─▶ conditions, and starved resources ─▶ ranking::victim ─▶ the pod to evict
//! ```

mod ephemeral_storage;
mod messages;
mod ranking;
mod recurring_use;
mod usual_memory;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use copepod_api::Quantity;
use copepod_settings::ResourceSettings;

use crate::thresholds::{EvictionSignal, EvictionThresholds, PressureCondition, SignalObservations, ThresholdValue};

pub use ephemeral_storage::{DirectoryUsage, PodStorageUsage, exceeded, is_limited, limits, spare};
pub use messages::{REASON, eviction_failure, is_critical};
pub use ranking::{EvictionCandidate, smallest_gain, victim, victim_sparing};
pub use recurring_use::RecurringUse;
pub use usual_memory::{ContainerMemory, PodMemory, UsualMemory, oom_score_adj};

/// A resource of which too little is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StarvedResource {
    pub signal: EvictionSignal,
    /// How much should be left.
    pub threshold: u64,
    pub available: u64,
    /// How much must be freed to end the shortage, including the minimum reclaim.
    pub shortage: u64,
    /// The threshold is a hard one: pods are evicted at once.
    pub is_hard: bool,
}

/// The result of one check of the machine.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PressureAssessment {
    /// The conditions to report.
    pub conditions: BTreeSet<PressureCondition>,
    /// The resources to reclaim, the most urgent first.
    pub starved: Vec<StarvedResource>,
    /// A threshold may be crossed soon.
    pub is_near: bool,
    /// A soft threshold is crossed, and its grace period has not ended.
    pub is_waiting: bool,
}

/// The state between two checks.
#[derive(Debug, Default)]
pub struct ThresholdTracker {
    /// Since when each threshold has been crossed, by signal and whether it is a soft one.
    passed: BTreeMap<(EvictionSignal, bool), Instant>,
    /// When the node was last short of each resource.
    seen: BTreeMap<PressureCondition, Instant>,
}

impl ThresholdTracker {
    pub fn look(
        &mut self,
        settings: &ResourceSettings,
        readings: &SignalObservations,
        now: Instant,
    ) -> PressureAssessment {
        let hard = settings.hard();
        let hard = hard.0.iter().map(|(signal, amount)| ((*signal, false), *amount, Duration::ZERO));
        let soft = settings.eviction_soft.0.iter().map(|(signal, amount)| {
            let period = settings.eviction_soft_grace_period.0.get(signal).copied().unwrap_or_default();
            ((*signal, true), *amount, period)
        });
        let mut outlook = PressureAssessment::default();
        for ((signal, is_soft), amount, period) in hard.chain(soft) {
            let Some(reading) = readings.get(&signal) else { continue };
            let threshold = amount.of(reading.capacity);
            let since = self.passed.remove(&(signal, is_soft));
            let is_due = |since: Instant| now.duration_since(since) >= period;
            // Reclaiming continues until more than the threshold is left, because otherwise the next eviction would
            // soon follow.
            let more = match since.is_some_and(is_due) {
                true => settings.eviction_minimum_reclaim.0.get(&signal).map_or(0, |more| more.of(reading.capacity)),
                false => 0,
            };
            outlook.is_near |=
                reading.available < threshold.saturating_mul(2).max(reading.capacity / 5) && threshold > 0;
            if threshold == 0 || reading.available >= threshold.saturating_add(more) {
                continue;
            }
            let since = since.unwrap_or(now);
            self.passed.insert((signal, is_soft), since);
            self.seen.insert(signal.condition(), now);
            if is_due(since) {
                outlook.starved.push(StarvedResource {
                    signal,
                    threshold,
                    available: reading.available,
                    shortage: threshold.saturating_add(more) - reading.available,
                    is_hard: !is_soft,
                });
            } else {
                outlook.is_waiting = true;
            }
        }
        outlook.starved.sort_by_key(|starved| (starved.signal, !starved.is_hard));
        let period = settings.eviction_pressure_transition_period;
        self.seen.retain(|_, at| *at == now || now.duration_since(*at) < period);
        outlook.conditions = self.seen.keys().copied().collect();
        outlook
    }
}

/// Returns how far below their common memory limit pods are evicted, so that the agent acts before the kernel does.
pub fn pods_limit_margin(limit: u64) -> u64 {
    ((limit / 20) >> 20).min(100) << 20
}

/// Returns the thresholds for the cgroup of all pods. Those of the machine do not apply to it, because the limit has
/// already set memory aside. A user who has disabled the hard threshold for memory has disabled this one too.
pub fn pods_limit_thresholds(settings: &ResourceSettings, limit: u64) -> ResourceSettings {
    let is_enabled = settings.hard().0.get(&EvictionSignal::MemoryAvailable).is_some_and(|value| value.of(limit) > 0);
    let margin = if is_enabled { pods_limit_margin(limit) } else { 0 };
    let margin = ThresholdValue::Exactly(Quantity::from_bytes(margin.cast_signed()));

    ResourceSettings {
        eviction_hard: EvictionThresholds(BTreeMap::from([(EvictionSignal::MemoryAvailable, margin)])),
        eviction_soft: EvictionThresholds::default(),
        ..settings.clone()
    }
}

#[cfg(test)]
mod tests {
    use crate::thresholds::SignalObservation;

    use super::*;

    fn settings(change: impl FnOnce(&mut ResourceSettings)) -> ResourceSettings {
        let mut settings = ResourceSettings::default();
        change(&mut settings);
        settings
    }

    /// Checks a machine that has a thousand of each resource. `left` has the second of each check and what is left
    /// then.
    fn story(settings: &ResourceSettings, signal: EvictionSignal, left: &[(u64, u64)]) -> Vec<String> {
        let (mut watch, begin) = (ThresholdTracker::default(), Instant::now());
        let look = |(second, available): &(u64, u64)| {
            let readings =
                SignalObservations::from([(signal, SignalObservation { available: *available, capacity: 1000 })]);
            let outlook = watch.look(settings, &readings, begin + Duration::from_secs(*second));
            let conditions: Vec<&str> = outlook.conditions.iter().map(|condition| condition.name()).collect();
            let starved = outlook.starved.iter().map(|it| if it.is_hard { " evicts" } else { " evicts gently" });
            format!("{}{}", conditions.join(" "), starved.collect::<String>())
        };
        left.iter().map(look).collect()
    }

    #[test]
    fn pressure_ends_ten_seconds_after_the_shortage_unless_the_user_has_set_a_period() {
        let left = [(0, 20), (10, 19), (19, 20), (20, 20), (310, 20)];
        let told = story(&settings(|_| ()), EvictionSignal::NodefsAvailable, &left);
        assert_eq!(told, ["", "DiskPressure evicts", "DiskPressure", "", ""]);

        let patient = settings(|settings| settings.eviction_pressure_transition_period = Duration::from_secs(300));
        let told = story(&patient, EvictionSignal::NodefsAvailable, &left);
        assert_eq!(told, ["", "DiskPressure evicts", "DiskPressure", "DiskPressure", ""]);
    }

    #[test]
    fn pods_are_evicted_shortly_before_their_common_limit() {
        let is_starved = |hard: &str, limit: u64, available: u64| {
            let machine = settings(|settings| settings.eviction_hard = hard.parse().unwrap());
            let reading = SignalObservation { available: available << 20, capacity: limit << 20 };
            let readings = SignalObservations::from([(EvictionSignal::MemoryAvailable, reading)]);
            let thresholds = pods_limit_thresholds(&machine, limit << 20);
            !ThresholdTracker::default().look(&thresholds, &readings, Instant::now()).starved.is_empty()
        };

        assert!(is_starved("", 800, 39) && !is_starved("", 800, 40));
        assert!(is_starved("", 8000, 99) && !is_starved("memory.available<1Gi", 8000, 100));
        assert!(!is_starved("memory.available<0%", 800, 0));
    }

    #[test]
    fn each_signal_has_its_threshold_and_its_condition() {
        let usual = settings(|_| ());
        for (signal, enough, condition) in [
            (EvictionSignal::NodefsAvailable, 20, "DiskPressure"),
            (EvictionSignal::NodefsInodesFree, 50, "DiskPressure"),
            (EvictionSignal::ImagefsAvailable, 20, "DiskPressure"),
            (EvictionSignal::ImagefsInodesFree, 50, "DiskPressure"),
            (EvictionSignal::PidAvailable, 50, "PIDPressure"),
        ] {
            let told = story(&usual, signal, &[(0, enough), (1, enough - 1)]);
            assert_eq!(told, [String::new(), format!("{condition} evicts")], "{}", signal.name());
        }
        let memory = |available| {
            SignalObservations::from([(
                EvictionSignal::MemoryAvailable,
                SignalObservation { available, capacity: 1 << 30 },
            )])
        };
        let look = |available| ThresholdTracker::default().look(&usual, &memory(available), Instant::now());
        assert_eq!(look(100 << 20).conditions, BTreeSet::new());
        assert_eq!(look((100 << 20) - 1).conditions, BTreeSet::from([PressureCondition::Memory]));
    }

    #[test]
    fn soft_thresholds_wait_and_say_so_meanwhile() {
        let soft = settings(|settings| {
            settings.eviction_soft = "nodefs.available<30%".parse().unwrap();
            settings.eviction_soft_grace_period = "nodefs.available=1m".parse().unwrap();
            settings.eviction_pressure_transition_period = Duration::ZERO;
        });
        let left = [(0, 299), (59, 299), (60, 299), (61, 300), (62, 299), (63, 19)];
        let told = story(&soft, EvictionSignal::NodefsAvailable, &left);
        let gently = "DiskPressure evicts gently";
        assert_eq!(told, ["DiskPressure", "DiskPressure", gently, "", "DiskPressure", "DiskPressure evicts"]);
    }

    #[test]
    fn more_is_reclaimed_than_the_threshold_asks_for() {
        let more = settings(|settings| {
            settings.eviction_hard = "nodefs.available<10%".parse().unwrap();
            settings.eviction_minimum_reclaim = "nodefs.available=5%".parse().unwrap();
            settings.eviction_pressure_transition_period = Duration::ZERO;
        });
        let told = story(&more, EvictionSignal::NodefsAvailable, &[(0, 149), (1, 99), (2, 149), (3, 150), (4, 149)]);
        assert_eq!(told, ["", "DiskPressure evicts", "DiskPressure evicts", "", ""]);
    }

    #[test]
    fn a_threshold_of_nothing_is_none() {
        let none = settings(|settings| settings.eviction_hard = "nodefs.available<0%".parse().unwrap());
        assert_eq!(story(&none, EvictionSignal::NodefsAvailable, &[(0, 0)]), [""]);
    }

    #[test]
    fn memory_is_looked_after_first() {
        let readings = EvictionSignal::ALL
            .into_iter()
            .rev()
            .map(|signal| (signal, SignalObservation { available: 1, capacity: 1000 }));
        let outlook = ThresholdTracker::default().look(&settings(|_| ()), &readings.collect(), Instant::now());
        assert_eq!(outlook.starved.iter().map(|it| it.signal).collect::<Vec<_>>(), EvictionSignal::ALL);
        assert!(outlook.is_near && outlook.conditions.len() == 3);
    }
}

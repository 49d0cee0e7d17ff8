//! The node's allocatable resources, and what is reserved for other programs.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use copepod_api::Quantity;
use copepod_images::ImageGcPolicy;

use crate::{
    machine::HUGE_PAGES,
    signals::process_ids,
    thresholds::{EvictionGracePeriods, EvictionSignal, EvictionThresholds, PressureCondition, ThresholdValue, pairs},
};

/// Reserved resources and eviction thresholds. The fields have their names in a KubeletConfiguration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResourceSettings {
    pub max_pods: u32,
    /// The processes and threads of one pod. Zero or less for no limit, `None` for the default.
    pub pod_pids_limit: Option<i64>,
    /// For programs of the machine outside of pods.
    pub system_reserved: ReservedResources,
    /// For the agent and the shims.
    pub kube_reserved: ReservedResources,
    /// Pods are evicted at once if less is left. Signals that are not listed have their default, and 0% disables a
    /// threshold.
    pub eviction_hard: EvictionThresholds,
    /// Pods are evicted if less is left for some time.
    pub eviction_soft: EvictionThresholds,
    /// The time for each soft threshold. All of them need one.
    pub eviction_soft_grace_period: EvictionGracePeriods,
    /// How much more than the threshold must be left after reclaiming.
    pub eviction_minimum_reclaim: EvictionThresholds,
    /// How long the node continues to report a condition.
    pub eviction_pressure_transition_period: Duration,
    /// The grace period at a soft threshold, if that is shorter than the pod's own.
    pub eviction_max_pod_grace_period: Option<Duration>,
    /// How long unused images are kept.
    pub images: ImageGcPolicy,
}

impl Default for ResourceSettings {
    /// The defaults of kubelets.
    fn default() -> ResourceSettings {
        ResourceSettings {
            max_pods: 110,
            pod_pids_limit: None,
            system_reserved: ReservedResources::default(),
            kube_reserved: ReservedResources::default(),
            eviction_hard: EvictionThresholds::default(),
            eviction_soft: EvictionThresholds::default(),
            eviction_soft_grace_period: EvictionGracePeriods::default(),
            eviction_minimum_reclaim: EvictionThresholds::default(),
            eviction_pressure_transition_period: Duration::from_secs(300),
            eviction_max_pod_grace_period: None,
            images: ImageGcPolicy::default(),
        }
    }
}

/// Well above the threads of a large service. Kubelets have no default, so one pod can stop their node.
const POD_PIDS_DEFAULT: u64 = 16_384;

type Amounts = BTreeMap<String, Quantity>;

impl ResourceSettings {
    /// For nodes of a local cluster: the disk is full of its owner's files, and neither pods nor images must be removed
    /// because of them.
    pub fn local() -> ResourceSettings {
        let disk = EvictionSignal::ALL.into_iter().filter(|signal| signal.condition() == PressureCondition::Disk);
        ResourceSettings {
            eviction_hard: EvictionThresholds(disk.map(|signal| (signal, ThresholdValue::NONE)).collect()),
            images: ImageGcPolicy { high_threshold_percent: 100, ..ImageGcPolicy::default() },
            ..ResourceSettings::default()
        }
    }

    /// Validates the settings, as far as that is possible without the machine.
    pub fn check(&self) -> Result<(), String> {
        let has_period = |signal: &&EvictionSignal| self.eviction_soft_grace_period.0.contains_key(signal);
        if let Some(signal) = self.eviction_soft.0.keys().find(|signal| !has_period(signal)) {
            let name = signal.name();
            return Err(format!(
                "evictionSoft has {name}, but evictionSoftGracePeriod does not: add {name}=1m30s there"
            ));
        }
        let (low, high) = (self.images.low_threshold_percent, self.images.high_threshold_percent);
        if high > 100 || low >= high {
            let rule = "must be less than imageGCHighThresholdPercent";
            return Err(format!("imageGCLowThresholdPercent {low} {rule} ({high}), which must be at most 100"));
        }
        Ok(())
    }

    /// The default is at most a quarter of the machine's process ids.
    pub fn effective_pod_pids_limit(&self) -> Option<u64> {
        match self.pod_pids_limit {
            Some(limit) => u64::try_from(limit).ok().filter(|limit| *limit > 0),
            None => Some(process_ids().map_or(POD_PIDS_DEFAULT, |ids| POD_PIDS_DEFAULT.min(ids.capacity / 4))),
        }
    }

    /// All hard thresholds, including defaults.
    pub fn hard(&self) -> EvictionThresholds {
        self.eviction_hard.or(EvictionThresholds::usual())
    }

    /// The memory limit of all pods together, if some memory is reserved.
    pub fn memory_limit(&self, capacity: Quantity) -> Option<u64> {
        let reserved = self.system_reserved.of("memory") + self.kube_reserved.of("memory");
        (!reserved.is_zero()).then(|| (capacity - reserved).value().max(0).unsigned_abs())
    }

    /// The allocatable resources: the capacity without reservations and hard eviction thresholds.
    pub fn allocatable(&self, capacity: &Amounts) -> Result<Amounts, String> {
        let hard = self.hard();
        let left = |name: &str, all: Quantity| {
            let signal = match name {
                "memory" => EvictionSignal::MemoryAvailable,
                "ephemeral-storage" => EvictionSignal::NodefsAvailable,
                _ => return Quantity::ZERO,
            };
            let left = hard.0.get(&signal).map_or(0, |amount| amount.of(all.value().max(0).unsigned_abs()));
            Quantity::from_bytes(i64::try_from(left).unwrap_or(i64::MAX))
        };
        let pages = capacity.iter().filter(|(name, _)| name.starts_with(HUGE_PAGES)).map(|(_, amount)| *amount);
        let pages: Quantity = pages.sum();
        let of = |(name, all): (&String, &Quantity)| {
            let reserved = self.system_reserved.of(name) + self.kube_reserved.of(name);
            if reserved > *all {
                return Err(format!(
                    "systemReserved and kubeReserved reserve {reserved} of {name}, but the machine has only {all}"
                ));
            }
            // Subtracted from the total, so that the result has its format.
            let rest = *all - reserved - left(name, *all) - if name == "memory" { pages } else { Quantity::ZERO };
            Ok((name.clone(), if rest.is_negative() { Quantity::ZERO } else { rest }))
        };
        capacity.iter().map(of).collect()
    }
}

/// Reserved resources: `cpu=500m,memory=1Gi,ephemeral-storage=10Gi`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedResources(Amounts);

const RESERVABLE: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

impl ReservedResources {
    pub fn of(&self, name: &str) -> Quantity {
        self.0.get(name).copied().unwrap_or_default()
    }

    fn read<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Result<ReservedResources, String> {
        let one = |(name, amount): (&str, &str)| {
            if !RESERVABLE.contains(&name) {
                return Err(format!("{name:?} cannot be reserved, only {}", RESERVABLE.join(", ")));
            }
            match Quantity::parse(amount) {
                Ok(read) if !read.is_negative() => Ok((name.to_owned(), read)),
                _ => Err(format!("{name}: invalid quantity {amount:?}: use a value such as 500m or 1Gi")),
            }
        };
        pairs.map(one).collect::<Result<_, _>>().map(ReservedResources)
    }
}

impl FromStr for ReservedResources {
    type Err = String;

    fn from_str(text: &str) -> Result<ReservedResources, String> {
        let pairs = pairs(text, &['=']).collect::<Result<Vec<_>, String>>()?;
        ReservedResources::read(pairs.into_iter())
    }
}

/// From a KubeletConfiguration.
impl TryFrom<BTreeMap<String, String>> for ReservedResources {
    type Error = String;

    fn try_from(said: BTreeMap<String, String>) -> Result<ReservedResources, String> {
        ReservedResources::read(said.iter().map(|(name, amount)| (name.as_str(), amount.as_str())))
    }
}

impl fmt::Display for ReservedResources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self.0.iter().map(|(name, amount)| format!("{name}={amount}")).collect();
        f.write_str(&all.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocatable(settings: &ResourceSettings, capacity: &str) -> Result<String, String> {
        let capacity: ReservedResources = capacity.parse().unwrap();
        settings.allocatable(&capacity.0).map(|left| ReservedResources(left).to_string())
    }

    #[test]
    fn pods_get_what_is_neither_reserved_nor_has_to_be_left() {
        let mut settings = ResourceSettings::default();
        let small = "cpu=1,memory=512Mi,ephemeral-storage=10Gi";
        assert_eq!(allocatable(&settings, small).unwrap(), "cpu=1,ephemeral-storage=9Gi,memory=412Mi");
        settings.system_reserved = "cpu=200m,memory=100Mi".parse().unwrap();
        settings.kube_reserved = "memory=12Mi,ephemeral-storage=1Gi".parse().unwrap();
        settings.eviction_hard = "memory.available<200Mi".parse().unwrap();
        assert_eq!(allocatable(&settings, small).unwrap(), "cpu=800m,ephemeral-storage=8Gi,memory=200Mi");
        let limit = settings.memory_limit(Quantity::from_bytes(512 << 20));
        assert_eq!((limit, ResourceSettings::default().memory_limit(Quantity::ZERO)), (Some(400 << 20), None));
        let tiny = "cpu=1,memory=128Mi,ephemeral-storage=10Gi";
        assert_eq!(allocatable(&settings, tiny).unwrap(), "cpu=800m,ephemeral-storage=8Gi,memory=0");
        assert_eq!(
            allocatable(&ResourceSettings::local(), small).unwrap(),
            "cpu=1,ephemeral-storage=10Gi,memory=412Mi"
        );
        let mut capacity = small.parse::<ReservedResources>().unwrap().0;
        capacity.insert("hugepages-2Mi".into(), Quantity::parse("100Mi").unwrap());
        let rest = ResourceSettings::default().allocatable(&capacity).unwrap();
        assert_eq!((rest["memory"].to_string(), rest["hugepages-2Mi"].to_string()), ("312Mi".into(), "100Mi".into()));
        let why = allocatable(&settings, "memory=64Mi").unwrap_err();
        assert_eq!(why, "systemReserved and kubeReserved reserve 112Mi of memory, but the machine has only 64Mi");
    }

    #[test]
    fn what_cannot_be_kept_is_refused_by_name() {
        for (text, told) in [
            ("pid=100", "\"pid\" cannot be reserved, only cpu, memory, ephemeral-storage"),
            ("cpu", "\"cpu\" is not of the form NAME=AMOUNT"),
            ("cpu=-1", "cpu: invalid quantity \"-1\": use a value such as 500m or 1Gi"),
        ] {
            assert_eq!(text.parse::<ReservedResources>().unwrap_err(), told);
        }
        assert_eq!((ResourceSettings::default().check(), ResourceSettings::local().check()), (Ok(()), Ok(())));
        let soft = ResourceSettings { eviction_soft: "memory.available<1Gi".parse().unwrap(), ..Default::default() };
        assert!(soft.check().unwrap_err().contains("evictionSoftGracePeriod"));
        let images = ImageGcPolicy { low_threshold_percent: 85, ..ImageGcPolicy::default() };
        let images = ResourceSettings { images, ..Default::default() };
        assert!(images.check().unwrap_err().starts_with("imageGCLowThresholdPercent 85 must be less"));
    }
}

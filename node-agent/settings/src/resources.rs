//! How much of the machine pods may use: reservations, eviction thresholds, and how long images are kept.

use std::{collections::BTreeMap, fmt, path::Path, str::FromStr, time::Duration};

use clap::Args;
use copepod_api::{Quantity, node::default_memory_reserve};
use copepod_base::disk::{self, DiskFloor, DiskPolicy};

use crate::{
    flags::{declared_defaults, duration},
    image_retention::{ImageGcThresholds, ImageRetention},
    thresholds::{EvictionGracePeriods, EvictionSignal, EvictionThresholds, ThresholdValue, pairs},
};

/// The beginning of the resource names of huge pages.
pub const HUGE_PAGES: &str = "hugepages-";

// Names are those of the kubelet.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct ResourceSettings {
    /// Maximum number of pods on this node. The node's pod CIDR must have enough addresses for them
    #[arg(long, env = "COPEPOD_MAX_PODS", value_name = "NUMBER", default_value_t = 110)]
    pub max_pods: u32,
    /// Maximum number of processes and threads in each new pod, or -1 for no limit [default: 16384 or a quarter of the
    /// machine's PID limit, whichever is lower]
    #[arg(long, env = "COPEPOD_POD_MAX_PIDS", value_name = "NUMBER", allow_negative_numbers = true,
        value_parser = clap::value_parser!(i64).range(-1..))]
    pub pod_max_pids: Option<i64>,
    /// Resources reserved for system processes, such as cpu=500m,memory=1Gi,ephemeral-storage=10Gi
    #[arg(
        long,
        env = "COPEPOD_SYSTEM_RESERVED",
        value_name = "RESOURCE=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    pub system_reserved: ReservedResources,
    /// Resources reserved for the agent and its container shims, in the same format as --system-reserved
    #[arg(
        long,
        env = "COPEPOD_KUBE_RESERVED",
        value_name = "RESOURCE=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    pub kube_reserved: ReservedResources,
    /// Thresholds that trigger immediate pod eviction, such as memory.available<100Mi,nodefs.available<10%. Omitted
    /// signals keep their defaults. Use 0% to disable a threshold
    #[arg(
        long,
        env = "COPEPOD_EVICTION_HARD",
        value_name = "SIGNAL<AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    pub eviction_hard: EvictionThresholds,
    /// Thresholds that trigger pod eviction after a grace period. Each requires an entry in
    /// --eviction-soft-grace-period
    #[arg(
        long,
        env = "COPEPOD_EVICTION_SOFT",
        value_name = "SIGNAL<AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    pub eviction_soft: EvictionThresholds,
    /// How long a soft threshold must be exceeded before pods are evicted, such as memory.available=1m30s
    #[arg(
        long,
        env = "COPEPOD_EVICTION_SOFT_GRACE_PERIOD",
        value_name = "SIGNAL=TIME",
        default_value = "",
        hide_default_value = true
    )]
    pub eviction_soft_grace_period: EvictionGracePeriods,
    /// Minimum amount to reclaim beyond the threshold during eviction, such as nodefs.available=500Mi
    #[arg(
        long,
        env = "COPEPOD_EVICTION_MINIMUM_RECLAIM",
        value_name = "SIGNAL=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    pub eviction_minimum_reclaim: EvictionThresholds,
    /// Time to wait after resource pressure ends before clearing the node's pressure condition
    #[arg(long, env = "COPEPOD_EVICTION_PRESSURE_TRANSITION_PERIOD", value_name = "TIME", default_value = "10s",
        value_parser = duration)]
    pub eviction_pressure_transition_period: Duration,
    /// Maximum termination grace period for soft evictions
    #[arg(long, env = "COPEPOD_EVICTION_MAX_POD_GRACE_PERIOD", value_name = "TIME", value_parser = duration)]
    pub eviction_max_pod_grace_period: Option<Duration>,
    /// Disk usage that triggers the removal of unused images. Set to 100 to keep them until an eviction threshold is
    /// reached [default: 78, or 22 GiB free on disks over 100 GiB; 85 if the low threshold is set]
    #[arg(long, env = "COPEPOD_IMAGE_GC_HIGH_THRESHOLD_PERCENT", value_name = "PERCENT")]
    pub image_gc_high_threshold_percent: Option<u8>,
    /// Disk usage at which the removal of unused images stops [default: 80 if the high threshold is set]
    #[arg(long, env = "COPEPOD_IMAGE_GC_LOW_THRESHOLD_PERCENT", value_name = "PERCENT")]
    pub image_gc_low_threshold_percent: Option<u8>,
    /// Minimum time that an image must be unused before it is removed. The default is ignored if the node would
    /// otherwise have to delete an old copy of a volume
    #[arg(long, env = "COPEPOD_IMAGE_MINIMUM_GC_AGE", value_name = "TIME", default_value = "2m", value_parser = duration)]
    pub image_minimum_gc_age: Duration,
    /// Remove images that have been unused for this long, unless a kept release needs them. Use 0s for no age limit
    #[arg(long, env = "COPEPOD_IMAGE_MAXIMUM_GC_AGE", value_name = "TIME", default_value = "24h", value_parser = duration)]
    pub image_maximum_gc_age: Duration,
}

impl Default for ResourceSettings {
    fn default() -> ResourceSettings {
        declared_defaults()
    }
}

/// Well above the threads of a large service. Kubelets have no default, so one pod can stop their node.
const POD_PIDS_DEFAULT: u64 = 16_384;

type Amounts = BTreeMap<String, Quantity>;

impl ResourceSettings {
    /// Returns how long unused images are kept on a file system with this policy.
    pub fn image_retention(&self, disk: DiskPolicy) -> ImageRetention {
        ImageRetention {
            disk,
            thresholds: self.image_gc_thresholds(),
            minimum_age: self.image_minimum_gc_age,
            maximum_age: self.image_maximum_gc_age,
        }
    }

    fn image_gc_thresholds(&self) -> Option<ImageGcThresholds> {
        ImageGcThresholds::of_flags(self.image_gc_high_threshold_percent, self.image_gc_low_threshold_percent)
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
        if let Some(ImageGcThresholds { high, low }) = self.image_gc_thresholds()
            && (high > 100 || low >= high)
        {
            let rule = "must be less than imageGCHighThresholdPercent";
            return Err(format!("imageGCLowThresholdPercent {low} {rule} ({high}), which must be at most 100"));
        }
        Ok(())
    }

    /// The default is at most a quarter of the machine's process ids.
    pub fn pod_pids_limit(&self, machine_pids: Option<u64>) -> Option<u64> {
        match self.pod_max_pids {
            Some(limit) => u64::try_from(limit).ok().filter(|limit| *limit > 0),
            None => Some(machine_pids.map_or(POD_PIDS_DEFAULT, |pids| POD_PIDS_DEFAULT.min(pids / 4))),
        }
    }

    /// All hard thresholds, including defaults.
    pub fn hard(&self) -> EvictionThresholds {
        self.eviction_hard.or(EvictionThresholds::usual())
    }

    /// Returns how full the file systems of these directories may get. If they share one, the thresholds of both apply.
    pub fn disk_policies(&self, data_dir: &Path, images_dir: &Path) -> NodeDiskPolicies {
        use EvictionSignal::{ImagefsAvailable, ImagefsInodesFree, NodefsAvailable, NodefsInodesFree};

        if disk::share_file_system(data_dir, images_dir) {
            let both = self.disk_policy(&[NodefsAvailable, ImagefsAvailable], &[NodefsInodesFree, ImagefsInodesFree]);
            return NodeDiskPolicies { data: both, images: both };
        }
        NodeDiskPolicies {
            data: self.disk_policy(&[NodefsAvailable], &[NodefsInodesFree]),
            images: self.disk_policy(&[ImagefsAvailable], &[ImagefsInodesFree]),
        }
    }

    fn disk_policy(&self, bytes: &[EvictionSignal], inodes: &[EvictionSignal]) -> DiskPolicy {
        DiskPolicy { bytes: self.disk_floor(bytes), inodes: self.disk_floor(inodes) }
    }

    /// Combines the hard and soft thresholds of these signals, because a pod can be evicted at any of them.
    fn disk_floor(&self, signals: &[EvictionSignal]) -> DiskFloor {
        let hard = self.hard();
        let mut floor = DiskFloor { has_default: false, share: 0, amount: 0 };

        for (signal, value) in hard.0.iter().chain(&self.eviction_soft.0) {
            if !signals.contains(signal) {
                continue;
            }
            match value {
                ThresholdValue::DiskDefault => floor.has_default = true,
                ThresholdValue::Share(share) => floor.share = floor.share.max(*share),
                ThresholdValue::Exactly(_) => floor.amount = floor.amount.max(value.of(0)),
            }
        }
        floor
    }

    /// Returns the memory limit of all pods together. A reservation replaces the default reserve, and one of zero
    /// removes the limit.
    pub fn memory_limit(&self, capacity: u64) -> Option<u64> {
        let reservations = [&self.system_reserved, &self.kube_reserved];
        if reservations.iter().all(|reserved| !reserved.0.contains_key("memory")) {
            return Some(capacity - default_memory_reserve(capacity));
        }

        let reserved = self.system_reserved.of("memory") + self.kube_reserved.of("memory");
        (!reserved.is_zero()).then(|| capacity.saturating_sub(reserved.value().unsigned_abs()))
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

/// How full the file systems of a node may get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeDiskPolicies {
    /// The policy for volumes, logs and the files that containers write.
    pub data: DiskPolicy,
    pub images: DiskPolicy,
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
        assert_eq!(allocatable(&settings, small).unwrap(), "cpu=1,ephemeral-storage=10522669876,memory=412Mi");
        settings.system_reserved = "cpu=200m,memory=100Mi".parse().unwrap();
        settings.kube_reserved = "memory=12Mi,ephemeral-storage=1Gi".parse().unwrap();
        settings.eviction_hard = "memory.available<200Mi".parse().unwrap();
        assert_eq!(allocatable(&settings, small).unwrap(), "cpu=800m,ephemeral-storage=9448928052,memory=200Mi");
        assert_eq!(settings.memory_limit(512 << 20), Some(400 << 20));
        let tiny = "cpu=1,memory=128Mi,ephemeral-storage=10Gi";
        assert_eq!(allocatable(&settings, tiny).unwrap(), "cpu=800m,ephemeral-storage=9448928052,memory=0");
        let mut capacity = small.parse::<ReservedResources>().unwrap().0;
        capacity.insert("hugepages-2Mi".into(), Quantity::parse("100Mi").unwrap());
        let rest = ResourceSettings::default().allocatable(&capacity).unwrap();
        assert_eq!((rest["memory"].to_string(), rest["hugepages-2Mi"].to_string()), ("312Mi".into(), "100Mi".into()));
        let why = allocatable(&settings, "memory=64Mi").unwrap_err();
        assert_eq!(why, "systemReserved and kubeReserved reserve 112Mi of memory, but the machine has only 64Mi");
    }

    #[test]
    fn the_highest_threshold_of_a_shared_disk_is_its_floor() {
        let floor = |hard: &str, soft: &str, images_dir: &str| {
            let settings = ResourceSettings {
                eviction_hard: hard.parse().unwrap(),
                eviction_soft: soft.parse().unwrap(),
                ..ResourceSettings::default()
            };
            let policies = settings.disk_policies(Path::new("/proc/data"), Path::new(images_dir));
            (policies.data.marks(1000).floor, policies.images.marks(1000).floor)
        };

        assert_eq!(floor("", "", "/proc/images"), (20, 20));
        assert_eq!(floor("nodefs.available<10%,imagefs.available<15%", "", "/proc/images"), (150, 150));
        assert_eq!(floor("nodefs.available<10%,imagefs.available<15%", "", "/images"), (100, 150));
        assert_eq!(floor("nodefs.available<5", "", "/images"), (5, 20));
        assert_eq!(floor("", "nodefs.available<300", "/images"), (300, 20));
        assert_eq!(floor("nodefs.available<0%,imagefs.available<0%", "", "/proc/images"), (0, 0));
    }

    #[test]
    fn pods_leave_a_reserve_of_memory_unless_the_user_has_removed_it() {
        let mut settings = ResourceSettings { system_reserved: "cpu=1".parse().unwrap(), ..Default::default() };
        let reserve = |mebibytes: u64| ((mebibytes << 20) - settings.memory_limit(mebibytes << 20).unwrap()) >> 20;
        assert_eq!([512, 1024, 4096, 65_536].map(reserve), [128, 212, 273, 512]);

        settings.system_reserved = "memory=0".parse().unwrap();
        assert_eq!(settings.memory_limit(1 << 30), None);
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
        assert_eq!(ResourceSettings::default().check(), Ok(()));
        let soft = ResourceSettings { eviction_soft: "memory.available<1Gi".parse().unwrap(), ..Default::default() };
        assert!(soft.check().unwrap_err().contains("evictionSoftGracePeriod"));
        let images = ResourceSettings { image_gc_low_threshold_percent: Some(85), ..Default::default() };
        assert!(images.check().unwrap_err().starts_with("imageGCLowThresholdPercent 85 must be less"));
    }
}

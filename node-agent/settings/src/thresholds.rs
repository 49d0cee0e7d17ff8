//! The eviction signals of kubelets, and their thresholds in text form: `memory.available<100Mi,nodefs.available<10%`.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use copepod_api::{Quantity, time::parse_duration_flag as duration};
use copepod_base::disk;

/// The resources that can run out, in the order of their urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionSignal {
    MemoryAvailable,
    /// On the file system of volumes, logs and files that containers write.
    NodefsAvailable,
    NodefsInodesFree,
    /// On the file system of images, which may be the same one.
    ImagefsAvailable,
    ImagefsInodesFree,
    PidAvailable,
}

impl EvictionSignal {
    pub const ALL: [EvictionSignal; 6] = [
        EvictionSignal::MemoryAvailable,
        EvictionSignal::NodefsAvailable,
        EvictionSignal::NodefsInodesFree,
        EvictionSignal::ImagefsAvailable,
        EvictionSignal::ImagefsInodesFree,
        EvictionSignal::PidAvailable,
    ];

    pub fn name(self) -> &'static str {
        match self {
            EvictionSignal::MemoryAvailable => "memory.available",
            EvictionSignal::NodefsAvailable => "nodefs.available",
            EvictionSignal::NodefsInodesFree => "nodefs.inodesFree",
            EvictionSignal::ImagefsAvailable => "imagefs.available",
            EvictionSignal::ImagefsInodesFree => "imagefs.inodesFree",
            EvictionSignal::PidAvailable => "pid.available",
        }
    }
}

impl FromStr for EvictionSignal {
    type Err = String;

    fn from_str(text: &str) -> Result<EvictionSignal, String> {
        EvictionSignal::ALL.into_iter().find(|signal| signal.name() == text).ok_or_else(|| {
            let all = EvictionSignal::ALL.map(EvictionSignal::name).join(", ");
            format!("unknown eviction signal {text:?}: use one of {all}")
        })
    }
}

/// A share of the total, or an absolute value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThresholdValue {
    /// In hundredths of a percent.
    Share(u32),
    Exactly(Quantity),
    /// The default for disk space, which is a share with an upper limit in bytes.
    DiskDefault,
}

const WHOLE: u32 = 10_000;

impl ThresholdValue {
    /// Disables a threshold.
    pub const NONE: ThresholdValue = ThresholdValue::Share(0);

    pub fn of(self, capacity: u64) -> u64 {
        match self {
            ThresholdValue::Share(share) => {
                u64::try_from(u128::from(capacity) * u128::from(share) / u128::from(WHOLE)).unwrap_or(u64::MAX)
            }
            ThresholdValue::Exactly(quantity) => quantity.value().max(0).unsigned_abs(),
            ThresholdValue::DiskDefault => disk::default_floor(capacity),
        }
    }
}

impl FromStr for ThresholdValue {
    type Err = String;

    fn from_str(text: &str) -> Result<ThresholdValue, String> {
        let wrong = || format!("invalid threshold {text:?}: use a percentage such as 10% or a quantity such as 100Mi");
        if let Some(percent) = text.strip_suffix('%') {
            let percent: f64 = percent.parse().map_err(|_| wrong())?;
            if !(0.0..=100.0).contains(&percent) {
                return Err(wrong());
            }
            // As in kubelets, 100% means the same as 0%: the signal is not watched. A threshold that is always crossed
            // would be useless.
            let share = (percent * 100.0).round() as u32 % WHOLE;
            return Ok(ThresholdValue::Share(share));
        }
        let quantity = Quantity::parse(text).map_err(|_| wrong())?;
        if quantity.is_negative() { Err(wrong()) } else { Ok(ThresholdValue::Exactly(quantity)) }
    }
}

impl fmt::Display for ThresholdValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ThresholdValue::Share(share) => write!(f, "{}%", f64::from(*share) / 100.0),
            ThresholdValue::Exactly(quantity) => quantity.fmt(f),
            // The kubelet's syntax cannot express the upper limit.
            ThresholdValue::DiskDefault => write!(f, "{}%", disk::default_floor(100)),
        }
    }
}

/// A value for each of some signals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionThresholds(pub BTreeMap<EvictionSignal, ThresholdValue>);

impl EvictionThresholds {
    /// Returns the defaults. Those for memory and inodes are the kubelet's. Process ids have one too, because without
    /// free ones not even an administrator could log in.
    pub fn usual() -> EvictionThresholds {
        EvictionThresholds(BTreeMap::from([
            (EvictionSignal::MemoryAvailable, ThresholdValue::Exactly(Quantity::from_bytes(100 << 20))),
            (EvictionSignal::NodefsAvailable, ThresholdValue::DiskDefault),
            (EvictionSignal::NodefsInodesFree, ThresholdValue::Share(disk::DEFAULT_INODE_SHARE)),
            (EvictionSignal::ImagefsAvailable, ThresholdValue::DiskDefault),
            (EvictionSignal::ImagefsInodesFree, ThresholdValue::Share(disk::DEFAULT_INODE_SHARE)),
            (EvictionSignal::PidAvailable, ThresholdValue::Share(500)),
        ]))
    }

    /// Adds the values of `others` for signals that have none here.
    pub fn or(&self, others: EvictionThresholds) -> EvictionThresholds {
        let mut all = others;
        all.0.extend(&self.0);
        all
    }
}

impl FromStr for EvictionThresholds {
    type Err = String;

    /// Accepts `<`, as in thresholds, and `=`, as in minimum reclaims.
    fn from_str(text: &str) -> Result<EvictionThresholds, String> {
        let pairs = pairs(text, &['<', '=']).collect::<Result<Vec<_>, String>>()?;
        read(pairs.into_iter(), ThresholdValue::from_str).map(EvictionThresholds)
    }
}

/// From a KubeletConfiguration.
impl TryFrom<BTreeMap<String, String>> for EvictionThresholds {
    type Error = String;

    fn try_from(said: BTreeMap<String, String>) -> Result<EvictionThresholds, String> {
        read(said.iter().map(|(signal, amount)| (signal.as_str(), amount.as_str())), ThresholdValue::from_str)
            .map(EvictionThresholds)
    }
}

impl fmt::Display for EvictionThresholds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self.0.iter().map(|(signal, amount)| format!("{}<{amount}", signal.name())).collect();
        f.write_str(&all.join(","))
    }
}

/// The grace periods of soft thresholds, for example `memory.available=1m30s`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionGracePeriods(pub BTreeMap<EvictionSignal, Duration>);

impl FromStr for EvictionGracePeriods {
    type Err = String;

    fn from_str(text: &str) -> Result<EvictionGracePeriods, String> {
        let pairs = pairs(text, &['=']).collect::<Result<Vec<_>, String>>()?;
        read(pairs.into_iter(), duration).map(EvictionGracePeriods)
    }
}

impl TryFrom<BTreeMap<String, String>> for EvictionGracePeriods {
    type Error = String;

    fn try_from(said: BTreeMap<String, String>) -> Result<EvictionGracePeriods, String> {
        read(said.iter().map(|(signal, period)| (signal.as_str(), period.as_str())), duration).map(EvictionGracePeriods)
    }
}

impl fmt::Display for EvictionGracePeriods {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0.iter().map(|(signal, period)| format!("{}={}ms", signal.name(), period.as_millis()));
        f.write_str(&all.collect::<Vec<_>>().join(","))
    }
}

fn read<'a, T>(
    pairs: impl Iterator<Item = (&'a str, &'a str)>,
    value: impl Fn(&str) -> Result<T, String>,
) -> Result<BTreeMap<EvictionSignal, T>, String> {
    pairs.map(|(signal, text)| Ok((signal.parse()?, value(text).map_err(|why| format!("{signal}: {why}"))?))).collect()
}

/// The parts of `a=1,b=2`.
pub fn pairs<'a>(text: &'a str, signs: &'a [char]) -> impl Iterator<Item = Result<(&'a str, &'a str), String>> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(move |part| {
        let (name, value) = part.split_once(signs).ok_or_else(|| {
            let usual = signs.first().copied().unwrap_or('=');
            format!("{part:?} is not of the form NAME{usual}AMOUNT")
        })?;
        Ok((name.trim(), value.trim()))
    })
}

/// The total of a resource, and how much of it is left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SignalObservation {
    pub available: u64,
    pub capacity: u64,
}

/// The signals that could be read. Some file systems, for example, do not count inodes.
pub type SignalObservations = BTreeMap<EvictionSignal, SignalObservation>;

/// The resource that a node reports a shortage of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PressureCondition {
    Memory,
    Disk,
    Pid,
}

impl PressureCondition {
    /// The suffix of the reason, and the message, worded as by kubelets.
    pub fn reason_and_message(self, holds: bool) -> (&'static str, &'static str) {
        match (self, holds) {
            (PressureCondition::Memory, true) => ("HasInsufficientMemory", "kubelet has insufficient memory available"),
            (PressureCondition::Memory, false) => ("HasSufficientMemory", "kubelet has sufficient memory available"),
            (PressureCondition::Disk, true) => ("HasDiskPressure", "kubelet has disk pressure"),
            (PressureCondition::Disk, false) => ("HasNoDiskPressure", "kubelet has no disk pressure"),
            (PressureCondition::Pid, true) => ("HasInsufficientPID", "kubelet has insufficient PID available"),
            (PressureCondition::Pid, false) => ("HasSufficientPID", "kubelet has sufficient PID available"),
        }
    }

    pub const ALL: [PressureCondition; 3] =
        [PressureCondition::Memory, PressureCondition::Disk, PressureCondition::Pid];

    pub fn name(self) -> &'static str {
        match self {
            PressureCondition::Memory => "MemoryPressure",
            PressureCondition::Disk => "DiskPressure",
            PressureCondition::Pid => "PIDPressure",
        }
    }
}

impl EvictionSignal {
    pub fn condition(self) -> PressureCondition {
        match self {
            EvictionSignal::MemoryAvailable => PressureCondition::Memory,
            EvictionSignal::PidAvailable => PressureCondition::Pid,
            _ => PressureCondition::Disk,
        }
    }

    /// The name of the resource as in requests, or as kubelets call it if pods cannot request it.
    pub fn resource(self) -> &'static str {
        match self {
            EvictionSignal::MemoryAvailable => "memory",
            EvictionSignal::NodefsAvailable | EvictionSignal::ImagefsAvailable => "ephemeral-storage",
            EvictionSignal::NodefsInodesFree | EvictionSignal::ImagefsInodesFree => "inodes",
            EvictionSignal::PidAvailable => "pids",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_read_as_people_write_them() {
        let read = |text: &str| text.parse::<EvictionThresholds>().map(|read| read.to_string());
        for (text, expected) in [
            ("memory.available<1.5Gi, nodefs.available<12.5%", "memory.available<1536Mi,nodefs.available<12.5%"),
            ("imagefs.inodesFree=5%", "imagefs.inodesFree<5%"),
            ("pid.available<100%,nodefs.inodesFree<0%", "nodefs.inodesFree<0%,pid.available<0%"),
            ("", ""),
        ] {
            assert_eq!(read(text).as_deref(), Ok(expected), "{text}");
        }
        for (text, told) in [
            ("disk.available<10%", "unknown eviction signal \"disk.available\": use one of memory.available"),
            ("memory.available", "\"memory.available\" is not of the form NAME<AMOUNT"),
            ("memory.available<lots", "memory.available: invalid threshold \"lots\": use a percentage"),
            ("nodefs.available<110%", "nodefs.available: invalid threshold \"110%\""),
            ("nodefs.available<-1Gi", "nodefs.available: invalid threshold \"-1Gi\""),
        ] {
            let why = read(text).unwrap_err();
            assert!(why.starts_with(told), "{text}: {why}");
        }
    }

    #[test]
    fn what_is_said_replaces_what_is_usual_signal_by_signal() {
        let said: EvictionThresholds = "nodefs.available<1%".parse().unwrap();
        let all = said.or(EvictionThresholds::usual());
        assert_eq!(all.0[&EvictionSignal::NodefsAvailable].of(1000), 10);
        assert_eq!(all.0[&EvictionSignal::ImagefsAvailable].of(1000), 20);
        assert_eq!(all.0[&EvictionSignal::MemoryAvailable].of(1000), 100 << 20);
    }

    #[test]
    fn grace_periods_are_lengths_of_time() {
        let read: EvictionGracePeriods = "memory.available=1m30s,nodefs.available=2h".parse().unwrap();
        assert_eq!(read.0.values().map(Duration::as_secs).collect::<Vec<_>>(), [90, 7200]);
        assert_eq!(read.to_string().parse(), Ok(read));
        for text in ["memory.available=soon", "memory.available=-1s", "memory.available"] {
            assert!(text.parse::<EvictionGracePeriods>().is_err(), "{text}");
        }
    }
}

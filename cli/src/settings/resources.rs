//! How much of the machine pods may use, as flags. Names and defaults are those of the kubelet.

use std::time::Duration;

use clap::Args;
use copepod_images::ImageGcPolicy;
use copepod_node_agent::{EvictionGracePeriods, EvictionThresholds, ReservedResources, ResourceSettings};

use crate::flags::duration;

#[derive(Args)]
pub struct ResourceArgs {
    /// Maximum number of pods; the node's pod CIDR must have enough addresses
    #[arg(long, env = "COPEPOD_MAX_PODS", value_name = "NUMBER", default_value_t = 110)]
    max_pods: u32,
    /// Maximum number of processes and threads in each new pod; -1 for no limit [default: 16384, at most a quarter of the
    /// machine's PIDs]
    #[arg(long, env = "COPEPOD_POD_MAX_PIDS", value_name = "NUMBER", allow_negative_numbers = true,
        value_parser = clap::value_parser!(i64).range(-1..))]
    pod_max_pids: Option<i64>,
    /// Resources reserved for system processes: cpu=500m,memory=1Gi,ephemeral-storage=10Gi
    #[arg(
        long,
        env = "COPEPOD_SYSTEM_RESERVED",
        value_name = "RESOURCE=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    system_reserved: ReservedResources,
    /// Resources reserved for the agent and its shims
    #[arg(
        long,
        env = "COPEPOD_KUBE_RESERVED",
        value_name = "RESOURCE=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    kube_reserved: ReservedResources,
    /// Thresholds for immediate eviction: memory.available<100Mi,nodefs.available<10%. Other signals keep their defaults;
    /// 0% disables a threshold
    #[arg(
        long,
        env = "COPEPOD_EVICTION_HARD",
        value_name = "SIGNAL<AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    eviction_hard: EvictionThresholds,
    /// Thresholds for eviction after --eviction-soft-grace-period
    #[arg(
        long,
        env = "COPEPOD_EVICTION_SOFT",
        value_name = "SIGNAL<AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    eviction_soft: EvictionThresholds,
    /// How long a soft threshold may be exceeded: memory.available=1m30s
    #[arg(
        long,
        env = "COPEPOD_EVICTION_SOFT_GRACE_PERIOD",
        value_name = "SIGNAL=TIME",
        default_value = "",
        hide_default_value = true
    )]
    eviction_soft_grace_period: EvictionGracePeriods,
    /// Amount to reclaim beyond a threshold when evicting: nodefs.available=500Mi
    #[arg(
        long,
        env = "COPEPOD_EVICTION_MINIMUM_RECLAIM",
        value_name = "SIGNAL=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    eviction_minimum_reclaim: EvictionThresholds,
    /// How long a pressure condition stays after the pressure has ended
    #[arg(long, env = "COPEPOD_EVICTION_PRESSURE_TRANSITION_PERIOD", value_name = "TIME", default_value = "5m",
        value_parser = duration)]
    eviction_pressure_transition_period: Duration,
    /// Maximum termination grace period for soft evictions
    #[arg(long, env = "COPEPOD_EVICTION_MAX_POD_GRACE_PERIOD", value_name = "TIME", value_parser = duration)]
    eviction_max_pod_grace_period: Option<Duration>,
    /// Disk usage at which unused images are removed; 100 disables this [default: 85]
    #[arg(long, env = "COPEPOD_IMAGE_GC_HIGH_THRESHOLD_PERCENT", value_name = "PERCENT")]
    image_gc_high_threshold_percent: Option<u8>,
    /// Disk usage down to which unused images are removed [default: 80]
    #[arg(long, env = "COPEPOD_IMAGE_GC_LOW_THRESHOLD_PERCENT", value_name = "PERCENT")]
    image_gc_low_threshold_percent: Option<u8>,
    /// Images used within this time are not removed
    #[arg(long, env = "COPEPOD_IMAGE_MINIMUM_GC_AGE", value_name = "TIME", default_value = "2m", value_parser = duration)]
    image_minimum_gc_age: Duration,
    /// Images unused for this long are removed regardless of disk usage; 0s disables this
    #[arg(long, env = "COPEPOD_IMAGE_MAXIMUM_GC_AGE", value_name = "TIME", default_value = "0s", value_parser = duration)]
    image_maximum_gc_age: Duration,
}

impl ResourceArgs {
    /// `usual` provides the defaults that differ between nodes.
    pub fn settings(&self, usual: ResourceSettings) -> ResourceSettings {
        ResourceSettings {
            max_pods: self.max_pods,
            pod_pids_limit: self.pod_max_pids,
            system_reserved: self.system_reserved.clone(),
            kube_reserved: self.kube_reserved.clone(),
            eviction_hard: self.eviction_hard.or(usual.eviction_hard),
            eviction_soft: self.eviction_soft.clone(),
            eviction_soft_grace_period: self.eviction_soft_grace_period.clone(),
            eviction_minimum_reclaim: self.eviction_minimum_reclaim.clone(),
            eviction_pressure_transition_period: self.eviction_pressure_transition_period,
            eviction_max_pod_grace_period: self.eviction_max_pod_grace_period,
            images: ImageGcPolicy {
                high_threshold_percent: self
                    .image_gc_high_threshold_percent
                    .unwrap_or(usual.images.high_threshold_percent),
                low_threshold_percent: self
                    .image_gc_low_threshold_percent
                    .unwrap_or(usual.images.low_threshold_percent),
                minimum_age: self.image_minimum_gc_age,
                maximum_age: self.image_maximum_gc_age,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn who_says_nothing_has_what_agents_usually_have() {
        let matches = ResourceArgs::augment_args(Command::new("x")).get_matches_from(["x"]);
        let flags = ResourceArgs::from_arg_matches(&matches).unwrap();
        for usual in [ResourceSettings::default(), ResourceSettings::local()] {
            assert_eq!(flags.settings(usual.clone()), usual);
        }
    }
}

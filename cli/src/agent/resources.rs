//! How much of the machine pods may use, as flags. Names and defaults are those of the kubelet.

use std::time::Duration;

use clap::Args;
use copepod_api::time::parse_duration;
use copepod_images::ImageGcPolicy;
use copepod_node_agent::{EvictionGracePeriods, EvictionThresholds, ReservedResources, ResourceSettings};

#[derive(Args)]
pub struct ResourceArgs {
    /// Pods that the node takes; its part of the cluster's addresses must have room for them
    #[arg(long, env = "COPEPOD_MAX_PODS", value_name = "NUMBER", default_value_t = 110)]
    max_pods: u32,
    /// Maximum number of processes and threads in each new pod; -1 for no limit [default: 16384, at most a quarter of the
    /// machine's PIDs]
    #[arg(long, env = "COPEPOD_POD_MAX_PIDS", value_name = "NUMBER", allow_negative_numbers = true,
        value_parser = clap::value_parser!(i64).range(-1..))]
    pod_max_pids: Option<i64>,
    /// What is kept for programs of the machine that are no pods: cpu=500m,memory=1Gi,ephemeral-storage=10Gi
    #[arg(
        long,
        env = "COPEPOD_SYSTEM_RESERVED",
        value_name = "RESOURCE=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    system_reserved: ReservedResources,
    /// What is kept for the agent and what stands by its pods
    #[arg(
        long,
        env = "COPEPOD_KUBE_RESERVED",
        value_name = "RESOURCE=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    kube_reserved: ReservedResources,
    /// Pods have to leave at once where less is left: memory.available<100Mi,nodefs.available<10%. Signals that are not named
    /// have their usual thresholds; 0% stands for none
    #[arg(
        long,
        env = "COPEPOD_EVICTION_HARD",
        value_name = "SIGNAL<AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    eviction_hard: EvictionThresholds,
    /// Pods have to leave where less is left for the time that --eviction-soft-grace-period says
    #[arg(
        long,
        env = "COPEPOD_EVICTION_SOFT",
        value_name = "SIGNAL<AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    eviction_soft: EvictionThresholds,
    /// How long soft thresholds may be passed: memory.available=1m30s
    #[arg(
        long,
        env = "COPEPOD_EVICTION_SOFT_GRACE_PERIOD",
        value_name = "SIGNAL=TIME",
        default_value = "",
        hide_default_value = true
    )]
    eviction_soft_grace_period: EvictionGracePeriods,
    /// How much more than a threshold is to be left after pods had to leave: nodefs.available=500Mi
    #[arg(
        long,
        env = "COPEPOD_EVICTION_MINIMUM_RECLAIM",
        value_name = "SIGNAL=AMOUNT",
        default_value = "",
        hide_default_value = true
    )]
    eviction_minimum_reclaim: EvictionThresholds,
    /// How long the node goes on to say that it is short of something
    #[arg(long, env = "COPEPOD_EVICTION_PRESSURE_TRANSITION_PERIOD", value_name = "TIME", default_value = "5m",
        value_parser = duration)]
    eviction_pressure_transition_period: Duration,
    /// How long pods have to end at a soft threshold, where that is less than they ask for
    #[arg(long, env = "COPEPOD_EVICTION_MAX_POD_GRACE_PERIOD", value_name = "SECONDS")]
    eviction_max_pod_grace_period: Option<u64>,
    /// How full the disk with images may be before those go that nobody uses; 100 for never [default: 85]
    #[arg(long, env = "COPEPOD_IMAGE_GC_HIGH_THRESHOLD_PERCENT", value_name = "PERCENT")]
    image_gc_high_threshold_percent: Option<u8>,
    /// How full it is afterwards [default: 80]
    #[arg(long, env = "COPEPOD_IMAGE_GC_LOW_THRESHOLD_PERCENT", value_name = "PERCENT")]
    image_gc_low_threshold_percent: Option<u8>,
    /// What was used within this time stays
    #[arg(long, env = "COPEPOD_IMAGE_MINIMUM_GC_AGE", value_name = "TIME", default_value = "2m", value_parser = duration)]
    image_minimum_gc_age: Duration,
    /// What nobody has used for so long goes, however much room there is; 0s for never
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
            eviction_max_pod_grace_period: self.eviction_max_pod_grace_period.map(Duration::from_secs),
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

pub fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| format!("{text:?} is no length of time, such as 1m30s"))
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

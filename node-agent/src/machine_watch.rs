//! Keeps a node from taking pods that its machine cannot run.
//!
//! The trial runs once before the first session, so an empty node is never Ready without having passed it. An agent that
//! finds containers running connects first: their pods are replaced if it is away for seconds. After a failure the trial
//! is repeated until it passes.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use copepod_api::{
    Backoff, Timestamp,
    node::machine_checks::{CIDR_OVERLAP, PODS_CANNOT_START, TRIAL_FAILED, TRIAL_FAILED_BESIDE_PODS},
};
use copepod_checks::{TrialPlace, overlap, try_pod};
use copepod_host::{MemoryOverflow, node_conditions::NodeConditions};
use copepod_interfaces::{AppArmor, NetworkLayout, RuntimeBackend, State};

use crate::config::AgentConfig;

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Networks come and go, such as that of a VPN. Listing the routes takes a moment in a large cluster.
const OVERLAP_INTERVAL: Duration = Duration::from_secs(60);

pub struct MachineWatch {
    place: TrialPlace,
    overflow: MemoryOverflow,
    layout: NetworkLayout,
    runtime: Arc<dyn RuntimeBackend>,
    conditions: Arc<NodeConditions>,
    is_tried: bool,
    has_passed: bool,
}

impl MachineWatch {
    /// Makes the first trial, unless containers run.
    pub async fn begin(
        config: &AgentConfig,
        runtime: Arc<dyn RuntimeBackend>,
        conditions: Arc<NodeConditions>,
    ) -> MachineWatch {
        // Agents of one machine may share their image store.
        let id =
            format!("trial-{:08x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(&config.cgroup) as u32);
        let cgroup = format!("copepod/{}/trial", config.cgroup);
        let mut place = TrialPlace::new(&id, cgroup, [&config.data_dir, &config.images_dir, &config.run_dir]);
        if config.settings.default_app_armor_profile == Some(true) {
            place = place.with_app_armor(AppArmor::RuntimeDefault);
        }
        let mut watch = MachineWatch {
            place,
            overflow: MemoryOverflow::new(&config.data_dir, &config.memory_dir()),
            layout: config.layout.clone(),
            runtime,
            conditions,
            is_tried: false,
            has_passed: false,
        };
        if !watch.runs_containers().await {
            watch.try_pod().await;
        }
        watch.find_overlap().await;
        watch
    }

    pub async fn keep(mut self) {
        if !self.is_tried {
            self.try_pod().await;
        }
        let mut n_failures = 0_u32;
        while !self.has_passed {
            n_failures = n_failures.saturating_add(1);
            tokio::time::sleep(RETRY.delay(n_failures)).await;
            self.try_pod().await;
        }
        loop {
            tokio::time::sleep(OVERLAP_INTERVAL).await;
            self.find_overlap().await;
        }
    }

    async fn try_pod(&mut self) {
        // On a full disk, pods start in memory too.
        let mut place = self.place.clone();
        if self.overflow.prepare_if_needed().unwrap_or(false) {
            place = place.with_root_in(&self.overflow.dir());
        }

        let problem = match try_pod(&place).await {
            Ok(None) => None,
            Ok(Some(warning)) => {
                tracing::warn!("{}", warning.message());
                None
            }
            Err(failure) if self.runs_containers().await => Some((TRIAL_FAILED_BESIDE_PODS, failure.message())),
            Err(failure) => Some((TRIAL_FAILED, failure.message())),
        };
        self.is_tried = true;
        self.has_passed = problem.is_none();
        if self.conditions.put_problem(PODS_CANNOT_START, problem.clone(), Timestamp::now()) {
            match problem {
                Some((_, message)) => {
                    tracing::error!("this node takes no pods until a trial container runs: {message}")
                }
                None => tracing::info!("a trial container has run; this node takes pods again"),
            }
        }
    }

    async fn runs_containers(&self) -> bool {
        // If that is unknown, nothing must be evicted.
        let Ok(sandboxes) = self.runtime.list().await else { return true };
        sandboxes.iter().flat_map(|sandbox| &sandbox.containers).any(|it| matches!(it.state, State::Running { .. }))
    }

    async fn find_overlap(&self) {
        let found = overlap(&self.layout).await;
        let problem = found.clone().map(|message| ("MachineNetworkHidden", message));
        if self.conditions.put_problem(CIDR_OVERLAP, problem, Timestamp::now())
            && let Some(message) = found
        {
            tracing::warn!("{message}");
        }
    }
}

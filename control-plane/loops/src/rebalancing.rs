//! Starts the moves that rebalancing chooses, while this server leads.
//!
//! A decision plays moves on forks, which takes too long for the task that all controllers share. A move that has
//! started is stored, and a controller finishes it.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Backoff, Plan, Revision, Timestamp};
use copepod_base::task;
use copepod_forecast::rebalancing::{self, Rebalancer};
use copepod_scheduler::MeasuredMemory;
use copepod_store::ClusterStore;
use futures::future::BoxFuture;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio_util::sync::CancellationToken;

use crate::scheduling::MemoryPeaks;

/// How long a node must have been ready before pods are moved to it, unless a setting says otherwise.
pub const DEFAULT_REBALANCING_DELAY: Duration = Duration::from_secs(300);

/// After a decision without a move, the loop rests this many times as long as the decision took.
const REST_FACTOR: u32 = 50;

/// How long events are collected before a decision. The end of a move is several transactions.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// How often the measurements are compared with the previous ones.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a decision has panicked, or its move was refused.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

struct RebalancingLoop {
    store: Arc<dyn ClusterStore>,
    memory_peaks: Arc<MemoryPeaks>,
    delay: Duration,
    /// The measurements that `short_nodes` was computed from.
    measured_memory: MeasuredMemory,
    short_nodes: BTreeSet<String>,
}

/// Runs until dropped.
pub fn run(store: Arc<dyn ClusterStore>, memory_peaks: Arc<MemoryPeaks>, delay: Duration) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let measured_memory = MeasuredMemory::default();
        let mut state = RebalancingLoop { store, memory_peaks, delay, measured_memory, short_nodes: BTreeSet::new() };
        let mut n_failures = 0;

        loop {
            tokio::time::sleep(SETTLE_TIME).await;
            if state.take_turn().await {
                n_failures = 0;
            } else {
                n_failures += 1;
                tokio::time::sleep(RETRY.delay(n_failures)).await;
            }
        }
    })
}

impl RebalancingLoop {
    /// Starts a move, or waits until one may have become possible. Returns `false` after a failure.
    async fn take_turn(&mut self) -> bool {
        let began = Instant::now();
        let revision = self.store.view().revision();
        let Some(plan) = self.decide().await else { return false };

        // A drain, reboot or upgrade may have begun during the decision.
        if plan.requests.is_empty() || rebalancing::is_paused(&self.store.view()) {
            let rest = tokio::time::sleep(began.elapsed() * REST_FACTOR);
            self.wait_for_change(revision, plan.requeue_at).await;
            rest.await;
            return true;
        }

        let outcome = self.store.submit(plan.requests).await;
        match &outcome {
            Ok(_) => tracing::info!(reasons = ?plan.reasons, "moving a pod to rebalance the cluster"),
            Err(status) => tracing::warn!(%status, "failed to start a rebalancing move; retrying with backoff"),
        }
        outcome.is_ok()
    }

    async fn decide(&self) -> Option<Plan> {
        let view = self.store.view();
        let measured_memory = self.memory_peaks.current();
        let delay = self.delay;

        // The thread stops when this server loses the leadership.
        let stop = CancellationToken::new();
        let _guard = stop.clone().drop_guard();

        let decision = task::blocking("rebalancing", move || {
            let mut dice = StdRng::from_rng(&mut rand::rng());
            let rebalancer =
                Rebalancer { view: &view, measured_memory: &measured_memory, delay, now: Timestamp::now() };
            rebalancer.plan(&mut || dice.next_u64(), &|| !stop.is_cancelled())
        });
        decision.await.ok()
    }

    async fn wait_for_change(&mut self, revision: Revision, due: Option<Timestamp>) {
        let mut cursor = self.store.watch_keys(rebalancing::is_watched, revision);
        let pause = match due {
            Some(due) => Duration::try_from(due.duration_since(Timestamp::now())).unwrap_or_default(),
            None => Duration::MAX,
        };
        let mut timer = pin!(tokio::time::sleep(pause));
        let first_check = tokio::time::Instant::now() + MEASUREMENT_INTERVAL;
        let mut checks = tokio::time::interval_at(first_check, MEASUREMENT_INTERVAL);

        loop {
            let has_changed = tokio::select! {
                arrived = cursor.next() => match arrived {
                    Ok(events) => events.iter().any(rebalancing::wakes),
                    Err(_) => true,
                },
                _ = checks.tick() => self.update_short_nodes().await,
                () = &mut timer => true,
            };
            if has_changed {
                return;
            }
        }
    }

    /// Returns whether new measurements have changed which nodes are short of memory.
    async fn update_short_nodes(&mut self) -> bool {
        let measured_memory = self.memory_peaks.current();
        if measured_memory == self.measured_memory {
            return false;
        }
        self.measured_memory = measured_memory.clone();

        let view = self.store.view();
        let survey = task::blocking("rebalancing", move || rebalancing::nodes_short_of_memory(&view, &measured_memory));
        let short_nodes = survey.await.unwrap_or_default();

        let has_changed = short_nodes != self.short_nodes;
        self.short_nodes = short_nodes;
        has_changed
    }
}

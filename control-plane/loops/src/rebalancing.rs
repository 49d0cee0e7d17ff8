//! Starts the moves that rebalancing chooses, while this server leads.
//!
//! A decision plays moves on forks, which takes too long for the task that all controllers share. A move that has
//! started is stored, and a controller finishes it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{Backoff, Key, Plan, Revision, Timestamp, resource::SECRETS};
use copepod_base::task;
use copepod_controllers::server_flags::{FlagValue, RebalancingDelay, ServerFlag};
use copepod_forecast::rebalancing::{self, Rebalancer};
use copepod_store::ClusterStore;
use futures::future::BoxFuture;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio_util::sync::CancellationToken;

use crate::scheduling::MemoryPeaks;

/// After a decision without a move, the loop rests this many times as long as the decision took.
const REST_FACTOR: u32 = 50;

/// How long events are collected before a decision. The end of a move is several transactions.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// The pause after a decision has panicked, or its move was refused.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

struct RebalancingLoop {
    store: Arc<dyn ClusterStore>,
    memory_peaks: Arc<MemoryPeaks>,
    flag: ServerFlag<RebalancingDelay>,
}

/// Runs until dropped.
pub fn run(
    store: Arc<dyn ClusterStore>,
    memory_peaks: Arc<MemoryPeaks>,
    flag: ServerFlag<RebalancingDelay>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let state = RebalancingLoop { store, memory_peaks, flag };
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
    async fn take_turn(&self) -> bool {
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
        let Some(delay) = self.flag.delay(&view) else { return Some(Plan::default()) };
        let measured_memory = self.memory_peaks.current();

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

    async fn wait_for_change(&self, revision: Revision, due: Option<Timestamp>) {
        let mut cursor = self.store.watch_keys(is_watched, revision);
        let pause = match due {
            Some(due) => Duration::try_from(due.duration_since(Timestamp::now())).unwrap_or_default(),
            None => Duration::MAX,
        };

        let change = async {
            while let Ok(events) = cursor.next().await {
                if events.iter().any(|event| rebalancing::wakes(event) || is_setting(&event.object.key)) {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(pause, change).await;
    }
}

fn is_watched(key: &Key) -> bool {
    rebalancing::is_watched(key) || is_setting(key)
}

fn is_setting(key: &Key) -> bool {
    key.resource == SECRETS && *key == RebalancingDelay::key()
}

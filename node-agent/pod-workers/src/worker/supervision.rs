//! The boundary of a pod's worker.
//!
//! After a panic in the worker or in one of its actions, its records cannot be trusted. So it waits, with backoff, and
//! then observes the pod afresh, as it does after a restart of the agent. The pod's containers keep running meanwhile.

use std::{
    fmt,
    time::{Duration, Instant},
};

use copepod_api::Backoff;
use copepod_base::task;
use copepod_host::node_conditions::INTERNAL_ERROR;
use copepod_interfaces::{PodRef, SandboxState};
use copepod_pods::ObservedPod;
use tokio::task::JoinHandle;
use tracing::Instrument;

use super::{PodWorker, WorkerMessage};

/// A deletion of the pod also waits for the next attempt, so the longest pause is short.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How long actions may go on after a panic. A hook may never end.
const ACTIONS_MAX: Duration = Duration::from_secs(30);

pub struct PodSubject<'a>(pub &'a PodRef);

impl fmt::Display for PodSubject<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.0.namespace, self.0.name)
    }
}

impl PodWorker {
    /// Runs the worker until its pod is gone.
    pub(super) async fn supervise(mut self, mut found: Vec<SandboxState>) {
        let mut n_panics = 0;
        loop {
            let began = Instant::now();
            let subject = PodSubject(&self.pod_ref).to_string();
            let work = async {
                self.begin(found).await;
                self.run().await;
            };
            let span = tracing::info_span!("pod", name = %subject);
            if task::contain_async("pod worker", subject, work).instrument(span).await.is_ok() && !self.has_lost_task {
                return;
            }
            n_panics = if began.elapsed() < task::PANIC_MEMORY { n_panics + 1 } else { 1 };
            let message = "the agent panicked on this pod, and retries with backoff; the agent's log has the details";
            self.parts.events.warning(&self.pod_ref, None, INTERNAL_ERROR, message);
            // Boxed, because every worker would have room for it.
            found = Box::pin(self.prepare_retry(RETRY.delay(n_panics))).await;
        }
    }

    /// Starts a task whose outcome the worker waits for.
    pub(super) fn start_task(&self, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        let messages = self.messages.clone();
        let work = task::contain_async("pod action", PodSubject(&self.pod_ref).to_string(), work).in_current_span();
        task::isolated("pod task", async move {
            if work.await.is_err() {
                let _ = messages.send(WorkerMessage::TaskPanicked);
            }
        })
    }

    /// Ends what the failed attempt has begun, and returns the pod's sandboxes as they are after the pause.
    async fn prepare_retry(&mut self, pause: Duration) -> Vec<SandboxState> {
        self.waits.drain(..).for_each(|wait| wait.abort());
        std::mem::take(&mut self.pulls).values().for_each(|pull| pull.cancel());
        let deadline = tokio::time::Instant::now() + ACTIONS_MAX;
        for mut action in std::mem::take(&mut self.actions) {
            if tokio::time::timeout_at(deadline, &mut action).await.is_err() {
                action.abort();
            }
        }
        let sandboxes = loop {
            tokio::time::sleep(pause).await;
            match self.parts.runtime.list().await {
                Ok(sandboxes) => break sandboxes,
                Err(error) => tracing::warn!(pod = self.pod_ref.name, %error, "failed to list sandboxes; retrying"),
            }
        };
        self.drop_outcomes();
        self.has_lost_task = false;
        sandboxes.into_iter().filter(|sandbox| sandbox.spec.pod.uid == self.pod_ref.uid).collect()
    }

    /// Keeps only the messages from outside: the runtime shows what has come of the actions.
    fn drop_outcomes(&mut self) {
        let waiting: Vec<_> = std::iter::from_fn(|| self.inbox.try_recv().ok()).collect();
        for message in waiting {
            match message {
                // At once, because the change may be what ends the panics.
                WorkerMessage::Pod(pod) => self.pod = pod,
                WorkerMessage::Vanished | WorkerMessage::Superseded | WorkerMessage::Confirmed => self.take(message),
                WorkerMessage::Released | WorkerMessage::Evict(_) | WorkerMessage::NodeShutdown(_) => {
                    self.note(message)
                }
                // Volumes are prepared again anyway.
                WorkerMessage::Configuration | WorkerMessage::RefreshVolumes => (),
                WorkerMessage::Done(..)
                | WorkerMessage::Downloaded(..)
                | WorkerMessage::VolumeStalled(_)
                | WorkerMessage::Exited(_)
                | WorkerMessage::SandboxLost(_)
                | WorkerMessage::RetryDue(_)
                | WorkerMessage::Listening(_)
                | WorkerMessage::TaskPanicked => (),
            }
        }
    }
}

/// Adds to a fresh observation what the worker was told before, as nobody will tell it again.
pub fn with_orders(recovered: ObservedPod, before: &ObservedPod) -> ObservedPod {
    ObservedPod {
        released: before.released,
        is_unconfirmed: before.is_unconfirmed,
        terminating_since: before.terminating_since,
        shutdown_since: before.shutdown_since,
        grace_seconds_max: before.grace_seconds_max,
        is_disrupted: before.is_disrupted,
        verdict: before.verdict.clone().or(recovered.verdict),
        ..recovered
    }
}

//! Terminates pods when their machine shuts down.
//!
//! An agent that stops leaves its pods running, so it has to find out whether the machine is shutting down as well.
//! Then the pods terminate in order before the machine does, as if they were deleted: they become not ready, their
//! preStop hooks run, and they get their stop signal. Critical pods are the last ones. None of them counts as failed,
//! and they run again after the reboot.

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, Instant},
};

use crate::{
    agent::NodeAgent,
    backends::interfaces::State,
    host::eviction::is_critical,
    pods::worker::{WorkerHandle, WorkerMessage},
};

/// The grace periods of pods: kubelets' `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownGracePeriod {
    pub all: Duration,
    /// The last part of it, for critical pods.
    pub critical: Duration,
}

/// Most service managers wait for 90 seconds when they shut a machine down.
impl Default for ShutdownGracePeriod {
    fn default() -> ShutdownGracePeriod {
        ShutdownGracePeriod { all: Duration::from_secs(30), critical: Duration::from_secs(10) }
    }
}

/// The additional time: other nodes first learn that a pod is not ready, and a killed container takes a moment to end.
const MARGIN: Duration = Duration::from_secs(3);

/// The interval for checking whether all have ended.
const LOOK: Duration = Duration::from_millis(50);

/// This directory exists if systemd runs the machine (sd_booted(3)).
pub const SYSTEMD: &str = "/run/systemd/system";

/// How often systemd is asked, and the pause in between.
const ASKED_MAX: usize = 20;
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// Whether systemd is shutting this machine down.
pub async fn is_system_stopping() -> bool {
    if !Path::new(SYSTEMD).is_dir() {
        return false;
    }
    for _ in 0..ASKED_MAX {
        // Where the agent's unit ends all processes of its cgroup, it may end this one before it has an answer.
        let said = tokio::process::Command::new("systemctl").arg("is-system-running").output().await;
        if let Some(is_stopping) = said.ok().and_then(|said| is_stopping(&said.stdout)) {
            return is_stopping;
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
    false
}

/// Reads the answer of `systemctl is-system-running`; `None` if it says nothing.
fn is_stopping(answer: &[u8]) -> Option<bool> {
    match answer.trim_ascii() {
        b"stopping" => Some(true),
        b"" | b"unknown" | b"offline" => None,
        _ => Some(false),
    }
}

/// Terminates all pods if the machine is shutting down.
pub async fn terminate_pods(agent: &NodeAgent, grace: ShutdownGracePeriod) {
    if !agent.machine.backends.runtime.is_machine_ending().await {
        return;
    }
    tracing::info!("the machine is shutting down; terminating its pods");
    end(agent, grace.all.saturating_sub(grace.critical), |handle| !is_critical(&handle.view.borrow().spec)).await;
    end(agent, grace.critical, |_| true).await;
}

async fn end(agent: &NodeAgent, grace: Duration, which: impl Fn(&WorkerHandle) -> bool) {
    let begin = Instant::now();
    let seconds = i64::try_from(grace.as_secs()).unwrap_or(i64::MAX);
    let mut told = BTreeSet::new();
    while begin.elapsed() < grace + MARGIN {
        // In each round, because pods may still be assigned.
        let pods: Vec<WorkerHandle> = agent.handles().into_iter().filter(&which).collect();
        for pod in &pods {
            if told.insert(pod.view.borrow().pod.uid.clone()) {
                let _ = pod.messages.send(WorkerMessage::NodeShutdown(seconds));
            }
        }
        let say_so = pods.iter().all(|pod| pod.view.borrow().runs.values().all(|run| !run.running));
        if say_so && !runs_any(agent, &told).await {
            return;
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Whether containers of these pods run. The view of a new worker does not contain them yet.
async fn runs_any(agent: &NodeAgent, uids: &BTreeSet<String>) -> bool {
    let found = agent.machine.backends.runtime.list().await.unwrap_or_default();
    let mut containers =
        found.iter().filter(|sandbox| uids.contains(&sandbox.spec.pod.uid)).flat_map(|sandbox| &sandbox.containers);
    containers.any(|container| matches!(container.state, State::Running { .. }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_answer_is_not_a_no() {
        let answers: [&[u8]; 5] = [b"stopping\n", b"running\n", b"degraded\n", b"", b"unknown\n"];
        assert_eq!(answers.map(is_stopping), [Some(true), Some(false), Some(false), None, None]);
    }
}

//! The state of the whole machine, behind a trait so that simulated nodes can replace it.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use crate::{
    machine::{self, MachineUsage},
    signals,
    thresholds::{EvictionSignal, SignalObservation, SignalObservations},
};

#[tonic::async_trait]
pub trait Host: Send + Sync + 'static {
    fn usage(&self) -> MachineUsage;
    /// The remaining resources, for eviction.
    fn readings(&self) -> SignalObservations;
    /// The remaining memory alone, which is read more often than the other signals.
    fn memory(&self) -> Option<SignalObservation> {
        self.readings().remove(&EvictionSignal::MemoryAvailable)
    }
    /// Whether the machine is shutting down, and not only the agent.
    async fn is_shutting_down(&self) -> bool;
}

/// The machine that this process runs on.
pub struct LinuxHost {
    pub data_dir: PathBuf,
    pub images_dir: PathBuf,
}

#[tonic::async_trait]
impl Host for LinuxHost {
    fn usage(&self) -> MachineUsage {
        machine::usage()
    }

    fn readings(&self) -> SignalObservations {
        signals::readings(&self.data_dir, &self.images_dir)
    }

    fn memory(&self) -> Option<SignalObservation> {
        Some(signals::memory()).filter(|memory| memory.capacity > 0)
    }

    async fn is_shutting_down(&self) -> bool {
        is_system_stopping().await
    }
}

/// This directory exists if systemd runs the machine (sd_booted(3)).
pub const SYSTEMD: &str = "/run/systemd/system";

/// How often systemd is asked, and the pause in between.
const ASKED_MAX: usize = 20;
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// Whether systemd is shutting this machine down.
async fn is_system_stopping() -> bool {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_answer_is_not_a_no() {
        let answers: [&[u8]; 5] = [b"stopping\n", b"running\n", b"degraded\n", b"", b"unknown\n"];
        assert_eq!(answers.map(is_stopping), [Some(true), Some(false), Some(false), None, None]);
    }
}

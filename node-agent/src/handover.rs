//! Leaves the addresses that this node announces to other nodes before its agent stops.
//!
//! The servers would notice within seconds that it is gone. But who asks for an address meanwhile gets no answer.

use std::{path::Path, time::Duration};

use copepod_api::Timestamp;
use copepod_assignments::NodeViewReader;
use copepod_backends::embedded::announcements::announced;
use copepod_host::{SYSTEMD, node_conditions::NodeConditions};
use copepod_interfaces::NetworkCondition;
use tokio::process::Command;

/// How long the leader may take to choose other nodes. There may be no leader, and no other node.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

const LOOK: Duration = Duration::from_millis(20);

/// Has the leader choose other nodes, and waits until it has. An agent that is only restarted keeps its addresses: it is
/// back at once, and connections would break if they moved.
pub async fn leave_addresses(node: &str, view: &NodeViewReader, conditions: &NodeConditions) {
    let announces = || {
        let services = view.current().network().services.clone();
        services.values().any(|service| !announced(service, node, |_| false).is_empty())
    };
    let is_alone = view.current().network().peers.others.is_empty();
    if !announces() || is_alone || is_restarting().await {
        return;
    }
    let message = "the agent of this node is stopping".to_owned();
    let condition = NetworkCondition { is_available: false, reason: "AgentStops", message };
    conditions.put_network(condition, Timestamp::now());
    let gone = async {
        while announces() {
            tokio::time::sleep(LOOK).await;
        }
    };
    if tokio::time::timeout(HANDOVER_MAX, gone).await.is_err() {
        tracing::info!("no other node took over this node's load balancer addresses before it stopped");
    }
}

/// Whether systemd stops the agent only to start it again.
async fn is_restarting() -> bool {
    if !Path::new(SYSTEMD).is_dir() {
        return false;
    }
    let jobs = Command::new("systemctl").args(["list-jobs", "--no-legend", "--plain"]).output().await;
    jobs.is_ok_and(|jobs| has_restart(&String::from_utf8_lossy(&jobs.stdout)))
}

/// Reads the list of jobs: number, unit, type and state.
fn has_restart(jobs: &str) -> bool {
    let mut jobs = jobs.lines().map(|job| job.split_whitespace().collect::<Vec<_>>());
    jobs.any(|job| matches!(job[..], [_, unit, "restart", ..] if unit.starts_with("copepod-agent")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_told_from_a_stop() {
        assert!(has_restart("417 ssh.service start waiting\n418 copepod-agent.service restart running\n"));
        assert!(!has_restart("418 copepod-agent.service stop running\n419 ssh.service restart waiting\n"));
        assert!(!has_restart(""));
    }
}

//! The stored form of `copepod reboot`, and the messages between client, leader and agents.
//!
//! The state is a key of the ConfigMap that has the cluster level. No user may write that object, so the only way to
//! start a reboot is a `RebootCommand`, which needs a permission of its own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    Object, Timestamp,
    drain::{DrainRequest, DrainedWorkload, JOB_WAIT_SECONDS_MAX, MoveMethod},
    hazards::Hazard,
    json::text_at,
};

/// `GET` returns the latest `RollingReboot` or null, and `POST` takes a `RebootCommand`.
pub const PATH: &str = "/copepod/v1/reboot";

/// The annotation with which an agent reports that updates need a reboot. Its value is the boot ID, so it expires with
/// the reboot.
pub const REQUIRED_ANNOTATION: &str = "copepod.io/reboot-required";

/// A local cluster sets this variable for its agents, which then restart themselves instead of refusing to reboot.
pub const SIMULATION_VARIABLE: &str = "COPEPOD_SIMULATE_REBOOTS";

/// The reason of the error with which an agent reports that it has not started a reboot.
pub const REFUSED: &str = "RebootRefused";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RebootCommand {
    /// Returns a `RebootPlan`. A request without nodes stands for all nodes.
    Plan(RebootRequest),
    /// Starts the request of a plan, and returns the `RollingReboot`.
    Start(RebootRequest),
    /// Returns the cancelled `RollingReboot`, or null if there is nothing to cancel.
    Cancel,
}

/// What a client asks for. Unknown fields are refused, because a later version may use one as a guard.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct RebootRequest {
    /// Chosen by the client, so that a repeated command starts nothing new.
    pub id: String,
    /// The nodes in the order of their reboots.
    pub nodes: Vec<String>,
    pub force: bool,
    pub delete_empty_dir_data: bool,
    /// How long each phase other than the drain may take. It also limits the wait for Jobs.
    pub timeout_seconds: u32,
    /// The most harmful method that the plan has shown for each workload, as in `DrainRequest`.
    pub announced: BTreeMap<String, MoveMethod>,
    /// Whether pods stay on the node, because the cluster has no other one.
    pub skips_drain: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RebootPlan {
    /// The request that carries out this plan.
    pub request: RebootRequest,
    /// Sentences about what the reboot of each node causes.
    pub effects: BTreeMap<String, Vec<String>>,
    pub warnings: Vec<String>,
    #[serde(default)]
    pub hazards: Vec<Hazard>,
}

/// A reboot of one or more machines, one at a time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RollingReboot {
    pub request: RebootRequest,
    /// The names of the servers at the start.
    pub servers: Vec<String>,
    /// How many nodes are finished, which is also the position of the current one.
    pub finished: usize,
    pub phase: RebootPhase,
    /// When the phase began.
    pub since: Timestamp,
    /// Whether the current node was cordoned before its turn.
    pub was_cordoned: bool,
    /// The workloads that were on the current node, and how many ready pods each had in the cluster.
    pub ready_before: Vec<(DrainedWorkload, usize)>,
    /// Once this is set, no further node gets its turn.
    pub outcome: Option<RebootOutcome>,
    /// What is happening to the current node.
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all_fields = "camelCase")]
pub enum RebootPhase {
    /// Waits until the cluster can do without the machine.
    Checking,
    /// A node that is not drained only waits for its Jobs in this phase.
    Draining,
    /// Checks again, and moves the leadership off the machine.
    Drained,
    /// Orders the end of this boot, and waits until the machine is healthy in another one.
    Rebooting {
        boot_id: String,
    },
    /// The node is uncordoned, and its workloads are starting.
    Recovering,
    /// Uncordons the node after a cancellation or a failure.
    Ending,
    Ended,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RebootOutcome {
    Complete,
    Cancelled,
    /// It has failed at the current node for this reason. An alert fires until it is cancelled or replaced.
    Stopped(String),
}

/// What the leader asks of an agent. The answer is a `BootReport`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum RebootOrder {
    ReportBoot,
    /// Has no effect in any other boot, so the leader may repeat it.
    Reboot {
        boot_id: String,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BootReport {
    pub boot_id: String,
    pub ability: RebootAbility,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RebootAbility {
    Real,
    /// Only the agent restarts.
    Simulated,
    /// The agent refuses to reboot, for this reason.
    Unable(String),
}

impl RebootRequest {
    /// How long each node's turn may wait for Jobs.
    pub fn job_wait_seconds(&self) -> u32 {
        self.timeout_seconds.min(JOB_WAIT_SECONDS_MAX)
    }

    /// The drain that precedes the reboot of each node.
    pub fn drain(&self) -> DrainRequest {
        DrainRequest {
            id: format!("reboot {}", self.id),
            force: self.force,
            delete_empty_dir_data: self.delete_empty_dir_data,
            announced: Some(self.announced.clone()),
            ..DrainRequest::default()
        }
    }
}

impl RollingReboot {
    /// Its key in the ConfigMap `ClusterLevel::CONFIG_MAP`.
    pub const KEY: &str = "reboot";

    pub fn new(request: RebootRequest, servers: Vec<String>, now: Timestamp) -> RollingReboot {
        RollingReboot {
            request,
            servers,
            finished: 0,
            phase: RebootPhase::Checking,
            since: now,
            was_cordoned: false,
            ready_before: Vec::new(),
            outcome: None,
            message: "checking the cluster".to_owned(),
        }
    }

    pub fn stored_in(config_map: &Object) -> Option<RollingReboot> {
        serde_json::from_str(config_map.value()["data"][Self::KEY].as_str()?).ok()
    }

    /// The current node. The name is empty when all are finished.
    pub fn node(&self) -> &str {
        self.request.nodes.get(self.finished).map_or("", String::as_str)
    }

    /// Whether the leader still has work. After a failure, that may be to uncordon a machine that returns late.
    pub fn is_active(&self) -> bool {
        self.phase != RebootPhase::Ended
    }

    pub fn has_stopped(&self) -> bool {
        matches!(self.outcome, Some(RebootOutcome::Stopped(_)))
    }

    /// Fails the reboot, and lets the leader uncordon the current node.
    pub fn stop(&mut self, why: impl Into<String>) {
        self.outcome = Some(RebootOutcome::Stopped(why.into()));
        self.phase = RebootPhase::Ending;
    }

    /// Cancels the reboot. An order cannot be revoked, so a machine that may have one is awaited until its timeout.
    pub fn cancel(&mut self) {
        if self.has_stopped() || !matches!(self.phase, RebootPhase::Rebooting { .. }) {
            self.phase = RebootPhase::Ending;
        }
        self.outcome = Some(RebootOutcome::Cancelled);
    }

    /// What has failed and what to do about it, if the reboot has stopped.
    pub fn failure(&self) -> Option<(String, String)> {
        let Some(RebootOutcome::Stopped(why)) = &self.outcome else { return None };
        let mut hint = "fix the cause, and run `copepod reboot --cancel` to clear the alert".to_owned();

        let remaining = self.request.nodes.get(self.finished + 1..).unwrap_or_default();
        if !remaining.is_empty() {
            hint += &format!("; `copepod reboot {}` reboots the machines after it", remaining.join(" "));
        }
        Some((format!("the reboot has stopped at {}: {why}", self.node()), hint))
    }
}

/// Whether the agent of a Node has reported, since the last boot, that updates need a reboot.
pub fn is_required(node: &Value) -> bool {
    let boot_id = text_at(node, "status.nodeInfo.bootID");
    !boot_id.is_empty() && node["metadata"]["annotations"][REQUIRED_ANNOTATION].as_str() == Some(boot_id)
}

//! What is wrong with a node, as far as it matters to its pods. The words are for whoever may read those pods, so they
//! quote nothing.

use copepod_api::{NodeReadiness, Object, k8s_openapi::api::core::v1::Node};
use copepod_problems::{Alert, AlertRule, AlertSeverity, Cause, Finding};

use crate::{
    conditions::{self, DISK_FAILING, NAME_SERVERS_DOWN, PODS_UNREACHABLE, keeps_pods_away},
    inquiry::Inquiry,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeTrouble {
    NotReady,
    DiskFailing,
    DiskFull,
    TakesNoPods,
    PodsUnreachable,
    NameServersDown,
    Pressure,
    DiskSlow,
}

impl NodeTrouble {
    /// Returns the troubles of a node, the worst first. Only `alerts` can show that a disk is full or slow.
    pub fn all<'a>(node: &Object, alerts: impl IntoIterator<Item = &'a Alert>) -> Vec<NodeTrouble> {
        // The other conditions of such a node are out of date.
        if node.node_facts().health != NodeReadiness::Ready {
            return vec![NodeTrouble::NotReady];
        }

        let mut troubles = Vec::new();
        let conditions = node.decoded::<Node>().ok().and_then(|node| node.status?.conditions);
        for condition in conditions.into_iter().flatten() {
            troubles.push(match condition.reason.as_deref().unwrap_or_default() {
                DISK_FAILING => NodeTrouble::DiskFailing,
                NAME_SERVERS_DOWN => NodeTrouble::NameServersDown,
                reason if PODS_UNREACHABLE.contains(&reason) => NodeTrouble::PodsUnreachable,
                _ if keeps_pods_away(&condition.type_, &condition.status) => NodeTrouble::TakesNoPods,
                _ if condition.type_.ends_with("Pressure") && condition.status == "True" => NodeTrouble::Pressure,
                _ => continue,
            });
        }

        // A server has the name of the node on its machine.
        for alert in alerts.into_iter().filter(|it| it.ended.is_none() && it.object.name == node.key.name()) {
            if alert.name == AlertRule::NODE_DISK_FILLING.name && alert.severity == AlertSeverity::Critical {
                troubles.push(NodeTrouble::DiskFull);
            } else if [AlertRule::SERVER_DISK_SLOW.name, AlertRule::SERVER_STALLED.name].contains(&&*alert.name) {
                troubles.push(NodeTrouble::DiskSlow);
            }
        }

        troubles.sort();
        troubles.dedup();
        troubles
    }

    /// Returns the alert of a trouble that explains any failure of a pod. The others only might.
    pub fn fatal_alert(self) -> Option<AlertRule> {
        match self {
            NodeTrouble::NotReady => Some(AlertRule::NODE_NOT_READY),
            NodeTrouble::DiskFailing => Some(AlertRule::NODE_DISK_FAILING),
            NodeTrouble::DiskFull => Some(AlertRule::NODE_DISK_FILLING),
            _ => None,
        }
    }

    fn is_measured(self) -> bool {
        matches!(self, NodeTrouble::DiskFull | NodeTrouble::DiskSlow)
    }

    fn finding(self, node: &Object) -> Finding {
        let why = format!("an administrator finds the fix with `copepod why node/{}`", node.key.name());
        let (message, cure) = match self {
            NodeTrouble::NotReady => return Finding::new(Cause::NodeNotReady, node, "it is not ready").cure(why),
            NodeTrouble::DiskFailing => ("its disk returns errors or has become read-only", why.as_str()),
            NodeTrouble::DiskFull => {
                ("its disk is full or nearly full", "free space on it; `copepod top disks` lists the largest users")
            }
            NodeTrouble::TakesNoPods => ("it cannot start pods", why.as_str()),
            NodeTrouble::PodsUnreachable => ("pod traffic between it and some other nodes fails", why.as_str()),
            NodeTrouble::NameServersDown => ("its name servers do not answer", why.as_str()),
            NodeTrouble::Pressure => ("it is low on memory, disk space or process IDs", why.as_str()),
            NodeTrouble::DiskSlow => ("its disk is slow", "find what keeps that disk busy, or use a faster one"),
        };
        Finding::new(Cause::NodeUnhealthy, node, message).cure(cure)
    }
}

/// Reports the troubles of a node. A reader of the node gets its conditions in full.
pub fn explain(inquiry: &mut Inquiry<'_>, node: &Object, troubles: &[NodeTrouble]) {
    let may_read_node = (inquiry.may_read)(&node.key);
    let mut has_told_conditions = false;
    for trouble in troubles {
        if trouble.is_measured() || !may_read_node {
            inquiry.findings.push(trouble.finding(node));
        } else if !has_told_conditions {
            conditions::explain(inquiry, node);
            has_told_conditions = true;
        }
    }
}

//! The side of the standby's node: it grants requests, and remembers its last grants.
//!
//! A node grants even if its record lists another standby. The sender may not have heard of that change yet, and no
//! promotion can happen until it has.
//!
//! Without a leader, nobody could disarm failover if this node died too. So the node then forgets its grants. That
//! rules out a promotion until failover is disarmed and armed again, which needs every node, so its grants can be
//! unlimited.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    messages::{BootInstant, GrantHistory, LeaseGrant, LeaseRequest},
    record::{FailoverNode, FailoverPhase, FailoverRecord},
};

/// How long the node waits for a leader before it forgets its grants. An ordinary election is shorter.
const LEADER_TIMEOUT: Duration = Duration::from_secs(6);

/// One node's grants for one group. Save it before sending a grant, or start from the default after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseGranter {
    holder_sent: Option<BootInstant>,
    holder_granted: Duration,
    granted: Duration,
}

impl LeaseGranter {
    /// Answers a request. `record` is that of this node's `NodeLease`, and `sender` is authenticated.
    /// `leader_silence` is the time since a leader has answered this node, or since its daemon started.
    pub fn grant(
        &mut self,
        record: &FailoverRecord,
        sender: &FailoverNode,
        request: LeaseRequest,
        leader_silence: Duration,
        now: Duration,
    ) -> Option<LeaseGrant> {
        if record.phase == FailoverPhase::Fencing || request.n_promotions != record.n_promotions {
            return None;
        }

        // During `Arming`, a reboot could bring back a stored `Disarmed`, and with it a new history.
        let is_armed = record.phase == FailoverPhase::Armed;
        if *sender == record.holder {
            match &mut self.holder_sent {
                latest if is_armed && leader_silence >= LEADER_TIMEOUT => *latest = None,
                Some(latest) if latest.boot == request.sent.boot => {
                    latest.uptime = latest.uptime.max(request.sent.uptime);
                }
                latest if record.is_disarmed() => *latest = Some(request.sent),
                // Boots have no order, so the loss would be unknown. A holder that has rebooted gets failover disarmed.
                Some(_) => return None,
                None => (),
            }
            self.holder_granted = now;
        }
        self.granted = now;

        let is_unlimited = is_armed && self.holder_sent.is_none() && request.version == record.version;
        Some(LeaseGrant { sent: request.sent, is_unlimited })
    }

    /// Returns `None` after a reboot or a time without a leader, until the holder gets a grant under `Disarmed`.
    pub fn history(&self, now: Duration) -> Option<GrantHistory> {
        Some(GrantHistory {
            holder_sent: self.holder_sent?,
            holder_silence: now.saturating_sub(self.holder_granted),
            silence: now.saturating_sub(self.granted),
        })
    }
}

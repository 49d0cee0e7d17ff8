//! The side of the standby's node: it grants requests, and remembers its last grants.
//!
//! A node grants even if its record lists another standby. The sender may not have heard of that change yet, and no
//! promotion can happen until it has.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    messages::{BootInstant, GrantHistory, LeaseGrant, LeaseRequest},
    record::{FailoverNode, FailoverPhase, FailoverRecord},
};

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
    pub fn grant(
        &mut self,
        record: &FailoverRecord,
        sender: &FailoverNode,
        request: LeaseRequest,
        now: Duration,
    ) -> Option<LeaseGrant> {
        if record.phase == FailoverPhase::Fencing || request.n_promotions != record.n_promotions {
            return None;
        }

        if *sender == record.holder {
            match &mut self.holder_sent {
                Some(latest) if latest.boot == request.sent.boot => {
                    latest.uptime = latest.uptime.max(request.sent.uptime);
                }
                // Boots have no order, so the loss would be unknown. A holder that has rebooted gets failover disarmed.
                Some(_) if !record.is_disarmed() => return None,
                latest => *latest = Some(request.sent),
            }
            self.holder_granted = now;
        }
        self.granted = now;
        Some(LeaseGrant { sent: request.sent })
    }

    /// Returns `None` until the holder has got a grant, because nothing is known of those before a reboot.
    pub fn history(&self, now: Duration) -> Option<GrantHistory> {
        Some(GrantHistory {
            holder_sent: self.holder_sent?,
            holder_silence: now.saturating_sub(self.holder_granted),
            silence: now.saturating_sub(self.granted),
        })
    }
}

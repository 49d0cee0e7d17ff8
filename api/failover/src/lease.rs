//! A node's side of the lease: when it asks, what it reports, and whether the group's pods may run on it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    gate::ResponseGate,
    messages::{BootInstant, FailoverReport, GrantContact, GrantHistory, LeaseGrant, LeaseRequest},
    record::{FailoverNode, FailoverRecord},
};

/// Long enough to notice that the standby's node has died, elect another leader, and disarm.
pub(crate) const LEASE: Duration = Duration::from_secs(15);

const RENEW_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long requests may stay unanswered before the node wants failover disarmed. Responses wait for that long.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// A slower grant does not count as contact, because it leaves the gateway little or none of `CONFIRMATION`.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// One node's state for one group. It must survive a restart of its process, and only the record survives a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeLease {
    node: FailoverNode,
    boot: u64,
    record: FailoverRecord,
    /// When the record arrived.
    changed: Duration,
    /// When the latest request was sent, the latest granted one, and the first one after the latest prompt grant.
    sent: Duration,
    granted: Duration,
    unanswered: Option<Duration>,
    expires: Duration,
    /// Whether an unlimited grant has arrived under this record.
    is_unlimited: bool,
}

/// What the shims of the group's pods enforce.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RunPermit {
    Unlimited,
    Until(Duration),
    /// The volumes are on another node.
    Revoked,
}

impl RunPermit {
    pub fn allows(self, now: Duration) -> bool {
        match self {
            RunPermit::Unlimited => true,
            RunPermit::Until(end) => now < end,
            RunPermit::Revoked => false,
        }
    }
}

impl NodeLease {
    /// Starts without a lease, from the record on the node's disk or from the first one that it hears.
    pub fn new(node: FailoverNode, boot: u64, record: FailoverRecord) -> NodeLease {
        let never = Duration::ZERO;
        NodeLease {
            node,
            boot,
            record,
            changed: never,
            sent: never,
            granted: never,
            unanswered: None,
            expires: never,
            is_unlimited: false,
        }
    }

    pub fn record(&self) -> &FailoverRecord {
        &self.record
    }

    /// Takes a committed record, and returns whether it is new. If so, enforce it at once, and then store it.
    pub fn learn(&mut self, record: &FailoverRecord, now: Duration) -> bool {
        if record.version <= self.record.version {
            return false;
        }

        // Arming must not freeze the pods. This lease is safe because a promotion needs a later grant.
        if !self.needs_grants() {
            self.expires = now + LEASE;
        }
        if record.standby != self.record.standby {
            self.unanswered = None;
        }
        self.record = record.clone();
        self.changed = now;
        self.is_unlimited = false;
        true
    }

    /// Returns a request and its receiver, if one is due. Call it after every event, and five times a second.
    ///
    /// `held` is when the newest response arrived that the gateway holds. Responses that arrive while a request is in
    /// flight share the next one.
    pub fn request(&mut self, held: Option<Duration>, now: Duration) -> Option<(FailoverNode, LeaseRequest)> {
        let standby = self.record.standby.as_ref()?;
        let pause = if self.unanswered.is_some() {
            RETRY_INTERVAL
        } else if held.unwrap_or_default().max(self.changed) >= self.sent {
            Duration::ZERO
        } else {
            RENEW_INTERVAL
        };
        if now <= self.sent + pause {
            return None;
        }

        self.sent = now;
        self.unanswered.get_or_insert(now);
        let sent = BootInstant { boot: self.boot, uptime: now };
        let FailoverRecord { n_promotions, version, .. } = self.record;
        Some((standby.clone(), LeaseRequest { n_promotions, version, sent }))
    }

    pub fn accept(&mut self, grant: LeaseGrant, now: Duration) {
        let sent = grant.sent.uptime;
        if grant.sent.boot != self.boot || sent <= self.granted || sent > self.sent {
            return;
        }

        self.granted = sent;
        self.expires = self.expires.max(sent + LEASE);
        self.is_unlimited |= grant.is_unlimited && sent > self.changed;
        if now < sent + ROUND_TRIP_MAX {
            self.unanswered = (self.sent > sent).then_some(self.sent);
        }
    }

    pub fn permit(&self) -> RunPermit {
        if self.record.holder != self.node {
            RunPermit::Revoked
        } else if self.needs_grants() {
            RunPermit::Until(self.expires)
        } else {
            RunPermit::Unlimited
        }
    }

    pub fn gate(&self) -> ResponseGate {
        ResponseGate { confirmed: self.needs_grants().then_some(self.granted), ..ResponseGate::of(&self.record) }
    }

    /// `stored` is the version of the record on the node's disk.
    pub fn report(&self, stored: u64, grants: Option<GrantHistory>, now: Duration) -> FailoverReport {
        let contact = if self.unanswered.is_some_and(|since| now >= since + CONTACT_TIMEOUT) {
            GrantContact::Lost
        } else if self.granted > self.changed {
            GrantContact::Granted
        } else {
            GrantContact::Pending
        };
        FailoverReport { node: self.node.clone(), version: stored, contact, grants }
    }

    fn needs_grants(&self) -> bool {
        !self.record.is_disarmed() && !self.is_unlimited
    }
}

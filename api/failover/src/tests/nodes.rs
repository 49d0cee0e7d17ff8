//! A node's agent, and its daemon, which drives the real `NodeLease` and `LeaseGranter`.

use std::{rc::Rc, time::Duration};

use super::{
    bugs::FailoverBug,
    servers::ModelEntry,
    world::{FailoverWorld, MS, ModelMessage, SECOND},
};
use crate::{
    BootInstant, FailoverPhase, FailoverRecord, GrantHistory, LeaseGrant, LeaseRequest, NodeLease, RunPermit,
    lease::LEASE,
};

#[derive(Clone, Copy)]
pub struct StandbyCapture {
    pub n_promotions: u64,
    pub n_volumes: usize,
    pub source: usize,
    pub time: u64,
    /// How long the source's clock had stood still until then.
    pub stood_still: u64,
    instant: BootInstant,
}

impl StandbyCapture {
    pub fn instant_of(self, volume: usize) -> Option<BootInstant> {
        (volume < self.n_volumes).then_some(self.instant)
    }
}

/// The agent.
impl FailoverWorld {
    pub fn tick_agent(&mut self, node: usize, is_heartbeat_due: bool) {
        if self.now < self.machines[node].agent_down_until {
            return;
        }
        if is_heartbeat_due {
            self.send_heartbeat(node);
        }

        let machine = &self.machines[node];
        let entry = self.assigned(node);
        let n_promotions = entry.record.n_promotions;
        let is_wanted = machine.has_met_server && !entry.is_held && entry.record.holder == self.names[node];
        let knows_copy = machine.lease.as_ref().is_some_and(|lease| lease.record().n_promotions == n_promotions);
        if machine.database.is_some() || !is_wanted || !knows_copy || !self.may_run(node, Duration::ZERO) {
            return;
        }

        let delay = self.random(0..2 * SECOND);
        if self.now >= *self.machines[node].database_due.get_or_insert(self.now + delay) {
            self.machines[node].database = Some(n_promotions);
            self.machines[node].database_due = None;
            self.record_start(node);
        }
    }

    pub fn assigned(&self, node: usize) -> &ModelEntry {
        self.machines[node].assigned.as_ref().unwrap()
    }

    pub fn apply_assignments(&mut self, node: usize, entry: Rc<ModelEntry>) {
        let machine = &self.machines[node];
        let is_working = self.now >= machine.agent_down_until.max(machine.agent_stuck_until);
        if !is_working || entry.index < self.assigned(node).index {
            return;
        }

        let is_promoted = entry.record.n_promotions != self.assigned(node).record.n_promotions;
        let is_blocked = machine.database_address.is_some_and(|(peer, _)| entry.record.blocks(&self.names[peer]));
        let drops = !self.has(FailoverBug::NoDroppedAddresses);
        let machine = &mut self.machines[node];
        if drops && (is_promoted || is_blocked) {
            machine.connection += 1;
        }
        if is_promoted || entry.is_held || entry.record.holder != self.names[node] {
            machine.database = None;
        }
        machine.assigned = Some(entry);
        machine.has_met_server = true;
        self.send_heartbeat(node);
    }

    pub fn capture(&mut self, source: usize, standby: usize) {
        let Some(n_promotions) = self.machines[source].database else { return };
        let capture = StandbyCapture {
            n_promotions,
            n_volumes: self.n_volumes,
            source,
            time: self.now,
            stood_still: self.machines[source].stood_still,
            instant: self.instant(source),
        };
        self.next_round = self.now + self.interval - 200 * MS;
        self.send(source, standby, ModelMessage::Round(capture));
    }

    pub fn store_standby(&mut self, node: usize, capture: StandbyCapture) {
        let is_current = capture.n_promotions == self.assigned(node).record.n_promotions;
        let machine = &mut self.machines[node];
        let is_newer = machine.standby.is_none_or(|stored| stored.time < capture.time);
        if is_current && is_newer && self.now >= machine.agent_down_until {
            machine.standby = Some(capture);
        }
    }

    fn send_heartbeat(&mut self, node: usize) {
        let entry = self.assigned(node);
        let index = if self.machines[node].has_met_server { entry.index } else { 0 };
        let version = entry.record.version;
        for leader in self.leaders() {
            self.send(node, leader, ModelMessage::Heartbeat { index, version });
        }
    }
}

/// The daemon. Its state survives its restart.
impl FailoverWorld {
    /// Whether a shim that takes this long to freeze lets the database run.
    pub fn may_run(&self, node: usize, latency: Duration) -> bool {
        let machine = &self.machines[node];
        let permit = match (machine.lease.as_ref().map_or(RunPermit::Revoked, NodeLease::permit), self.bug) {
            (RunPermit::Until(_), Some(FailoverBug::NoFreeze)) => RunPermit::Unlimited,
            (RunPermit::Until(end), Some(FailoverBug::LeaseFromReceipt)) => {
                RunPermit::Until(end.max(machine.last_grant + LEASE))
            }
            (permit, _) => permit,
        };
        permit.allows(self.uptime(node).saturating_sub(latency))
    }

    pub fn poll_daemon(&mut self, node: usize) {
        self.release_responses(node);
        if !self.has_daemon(node) {
            return;
        }

        let now = self.uptime(node);
        let machine = &mut self.machines[node];
        let held = machine.held.last().map(|response| response.arrived);
        if let Some((standby, request)) = machine.lease.as_mut().and_then(|lease| lease.request(held, now)) {
            self.send(node, self.index(&standby), ModelMessage::Request(request));
        }
    }

    pub fn report(&mut self, node: usize) {
        let machine = &self.machines[node];
        let Some(lease) = machine.lease.as_ref().filter(|_| self.has_daemon(node)) else { return };
        let now = self.uptime(node);
        let mut grants = machine.granter.history(now);
        match (self.bug, &mut grants) {
            (Some(FailoverBug::ShortDelay), Some(grants)) => grants.holder_silence *= 3,
            (Some(FailoverBug::NoWaitForGates), Some(grants)) => grants.silence = LEASE,
            (Some(FailoverBug::GuessesGrantsAfterReboot), None) => {
                let holder_sent = machine.standby.map(|stored| stored.instant);
                grants = holder_sent.map(|holder_sent| GrantHistory { holder_sent, holder_silence: now, silence: now });
            }
            _ => (),
        }

        let report = lease.report(grants, now);
        for leader in self.leaders() {
            self.send(node, leader, ModelMessage::Report(report.clone()));
        }
    }

    pub fn learn_record(&mut self, node: usize, record: &FailoverRecord) {
        if !self.has_daemon(node) {
            return;
        }
        let now = self.uptime(node);
        let machine = &mut self.machines[node];
        let starts_over = machine.lease.as_ref().is_none_or(|lease| match self.bug {
            Some(FailoverBug::AcceptsOlderRecord) => record.version < lease.record().version,
            Some(FailoverBug::NoFirstLease) => lease.record().is_disarmed() && record.version > lease.record().version,
            _ => false,
        });
        if starts_over {
            machine.lease = Some(NodeLease::new(self.names[node].clone(), machine.boot, record.clone()));
        } else if !machine.lease.as_mut().unwrap().learn(record, now) {
            return;
        }

        self.check_freeze(node);
        self.poll_daemon(node);
        self.report(node);
    }

    pub fn answer_request(&mut self, from: usize, node: usize, mut request: LeaseRequest) {
        if !self.has_daemon(node) {
            return;
        }
        let now = self.uptime(node);
        let machine = &mut self.machines[node];
        let Some(record) = machine.lease.as_ref().map(NodeLease::record) else { return };
        if self.bug == Some(FailoverBug::GrantsAfterPromotion) {
            request.n_promotions = record.n_promotions;
        }
        let is_unsealed = self.bug == Some(FailoverBug::GrantsWhileFencing) && record.phase == FailoverPhase::Fencing;

        let grant = machine.granter.grant(record, &self.names[from], request, now);
        if let Some(grant) = grant.or(is_unsealed.then_some(LeaseGrant { sent: request.sent })) {
            self.send(node, from, ModelMessage::Grant(grant));
        }
    }

    pub fn accept_grant(&mut self, node: usize, grant: LeaseGrant) {
        if !self.has_daemon(node) {
            return;
        }
        let now = self.uptime(node);
        let machine = &mut self.machines[node];
        let Some(lease) = &mut machine.lease else { return };
        let contact = lease.report(None, now).contact;
        lease.accept(grant);
        machine.last_grant = now;

        if lease.report(None, now).contact != contact {
            self.report(node);
        }
        self.poll_daemon(node);
    }

    fn has_daemon(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        let needs_agent = self.has(FailoverBug::LeaseInAgent) && self.now < machine.agent_down_until;
        self.is_running(node) && self.now >= machine.daemon_down_until && !needs_agent
    }
}

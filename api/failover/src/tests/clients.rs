//! The numbered writes of visitors and pods, the gateways that drive the real `ResponseGate`, and the checks.
//!
//! Every node runs a gateway and an application. A visitor's write passes a gateway and the application of any Ready
//! node, which may be a proxy with pooled connections to the other nodes. Some sites are in another namespace that
//! shares the database. The checks use the true time, and nothing that the protocol has recorded except the stated
//! loss.

use std::{collections::BTreeMap, time::Duration};

use super::{
    bugs::FailoverBug,
    nodes::StandbyCapture,
    world::{FailoverWorld, MACHINES_MAX, ModelEvent, ModelMessage, SECOND},
};
use crate::{FailoverRecord, GateTicket, GateVerdict, NodeLease, ResponseGate, loss::FREEZE_LATENCY};

/// How long an application keeps the database's address.
const ADDRESS_LIFETIME: u64 = 30 * SECOND;

/// How long a gateway may hold a response while nothing is wrong with the holder, unless a case allows more.
pub const HOLD_MAX: u64 = 6 * SECOND;

/// A lease of 15 s and the time to freeze, on a clock that is slow by a tenth.
const RUN_AFTER_PAUSE_MAX: u64 = 18 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokenPromise {
    /// The old copy has written after the new one started, and a stopped clock does not explain it.
    TwoWriters,
    OldAcknowledgementToVisitor,
    /// The same, for a write from after the new copy started.
    OldCopyServesVisitor,
    OldAcknowledgementToPod,
    LossExceedsBound,
    LostSpanTooShort,
    WrongStatus,
    PartOfGroup,
    SiteBackLate,
    NoNewStandby,
    NotArmedAgain,
    Freeze,
    StalledSite,
    NeedlessPromotion,
}

#[derive(Clone, Copy, Default)]
pub struct NumberedWrite {
    /// Orders the writes of all copies. The database assigns it.
    number: u64,
    visitor: Option<(usize, GateTicket)>,
    is_from_other_namespace: bool,
    /// The proxy's node, and its connection.
    proxy: Option<(usize, u64)>,
    connection: u64,
    /// The copy, the machine and the time of its execution, and how long that machine's clock had stood still.
    n_promotions: u64,
    machine: usize,
    executed: u64,
    stood_still: u64,
}

pub struct HeldResponse {
    pub arrived: Duration,
    time: u64,
    write: NumberedWrite,
}

#[derive(Default)]
pub struct FailoverOracle {
    /// Whether the run has only faults that must not disturb the database.
    pub expects_no_outage: bool,
    /// How long a gateway may hold a response in such a run.
    pub hold_max: u64,
    pub promotions: Vec<ModelPromotion>,
    /// The copy and the time of the latest write that each gateway has acknowledged.
    pub served: [(u64, u64); MACHINES_MAX],
    pub n_elections: u64,
    /// The writes of a replaced copy after the new one had started. Only the second and third fence stop these.
    pub n_fenced_writes: u64,
    n_writes: u64,
    last_acknowledged: BTreeMap<u64, NumberedWrite>,
    /// When each copy executed the latest write that a visitor or a Ready node has seen acknowledged.
    last_seen: BTreeMap<u64, u64>,
}

pub struct ModelPromotion {
    /// The number of the last write before the new copy started.
    last_number: u64,
    capture: StandbyCapture,
    stated_loss: Duration,
}

impl FailoverOracle {
    pub fn new() -> FailoverOracle {
        FailoverOracle { hold_max: HOLD_MAX, ..FailoverOracle::default() }
    }
}

impl FailoverWorld {
    pub fn start_write(&mut self) {
        self.schedule(0..self.write_pause, ModelEvent::Client);
        let node = self.any_machine();
        if !self.is_running(node) {
            return;
        }
        if self.chance(400) {
            return self.send_write(node, NumberedWrite::default());
        }

        let routes = self.assigned(node);
        let lease = self.machines[node].lease.as_ref().filter(|_| self.has(FailoverBug::TicketFromLease));
        let ticket = GateTicket::of(lease.map_or(&routes.record, NodeLease::record));
        let endpoints = Vec::from_iter((0..MACHINES_MAX).filter(|other| routes.is_ready[*other]));
        if !endpoints.is_empty() {
            let application = self.pick(&endpoints);
            let is_from_other_namespace = self.chance(300);
            let write =
                NumberedWrite { visitor: Some((node, ticket)), is_from_other_namespace, ..NumberedWrite::default() };
            self.send(node, application, ModelMessage::Visit(write));
        }
    }

    pub fn receive_visit(&mut self, node: usize, write: NumberedWrite) {
        let backend = self.any_machine();
        if self.chance(700) || self.blocks(&self.assigned(node).record, backend) {
            return self.send_write(node, write);
        }
        let proxy = Some((node, self.machines[node].connection));
        self.send(node, backend, ModelMessage::ProxyRequest(NumberedWrite { proxy, ..write }));
    }

    pub fn receive_at_proxy(&mut self, from: usize, node: usize, write: NumberedWrite) {
        let is_open = write.proxy == Some((node, self.machines[node].connection));
        if is_open && !self.blocks(&self.assigned(node).record, from) {
            self.acknowledge_to_pod(node, NumberedWrite { proxy: None, ..write });
        }
    }

    /// Whether a node with this record drops the packets of the peer's pods.
    pub fn blocks(&self, record: &FailoverRecord, peer: usize) -> bool {
        match self.bug {
            Some(FailoverBug::NoDroppedAddresses) => false,
            Some(FailoverBug::NoIsolation) if record.isolated.contains(&self.names[peer]) => false,
            _ => record.blocks(&self.names[peer]),
        }
    }

    pub fn send_write(&mut self, node: usize, write: NumberedWrite) {
        let record = &self.assigned(node).record;
        let is_open = |peer: usize| !self.blocks(record, peer);
        let cached = self.machines[node].database_address;
        let usable = cached.filter(|(peer, since)| is_open(*peer) && self.now < since + ADDRESS_LIFETIME);
        let (peer, since) = usable.unwrap_or((self.index(&record.holder), self.now));
        if is_open(peer) {
            self.machines[node].database_address = Some((peer, since));
            let connection = self.machines[node].connection;
            self.send(node, peer, ModelMessage::Write(NumberedWrite { connection, ..write }));
        }
    }

    pub fn execute_write(&mut self, from: usize, node: usize, write: NumberedWrite) {
        let machine = &self.machines[node];
        let Some(n_promotions) = machine.database else {
            return self.send(node, from, ModelMessage::Refusal);
        };
        if !self.may_run(node, FREEZE_LATENCY) {
            return;
        }

        self.oracle.n_writes += 1;
        let (number, executed, stood_still) = (self.oracle.n_writes, self.now, machine.stood_still);
        let write = NumberedWrite { number, n_promotions, machine: node, executed, stood_still, ..write };
        if self.replacement(&write).is_some() {
            self.oracle.n_fenced_writes += 1;
            if machine.clock_resumed.is_none_or(|resumed| self.now > resumed + RUN_AFTER_PAUSE_MAX) {
                self.fail(BrokenPromise::TwoWriters);
            }
        }
        self.send(node, from, ModelMessage::Acknowledgement(write));
    }

    pub fn receive_acknowledgement(&mut self, node: usize, write: NumberedWrite) {
        if write.connection == self.machines[node].connection {
            self.acknowledge_to_pod(node, write);
        }
    }

    fn acknowledge_to_pod(&mut self, node: usize, write: NumberedWrite) {
        if self.committed.is_ready[node] {
            self.note_seen(write);
            if self.replacement(&write).is_some() {
                self.fail(BrokenPromise::OldAcknowledgementToPod);
            }
        }

        let last = self.oracle.last_acknowledged.entry(write.n_promotions).or_insert(write);
        if write.number > last.number {
            *last = write;
        }
        self.check_loss(write);
        if let Some((proxy, _)) = write.proxy {
            self.send(node, proxy, ModelMessage::ProxyResponse(write));
        } else if let Some((gateway, _)) = write.visitor {
            self.send(node, gateway, ModelMessage::Response(write));
        }
    }

    pub fn receive_response(&mut self, gateway: usize, write: NumberedWrite) {
        let response = HeldResponse { arrived: self.uptime(gateway), time: self.now, write };
        self.machines[gateway].held.push(response);
        self.schedule(10..100, ModelEvent::Poll(gateway));
    }

    pub fn release_responses(&mut self, gateway: usize) {
        if self.machines[gateway].held.is_empty() || !self.is_running(gateway) {
            return;
        }
        for response in std::mem::take(&mut self.machines[gateway].held) {
            let verdict = self.judge_response(gateway, &response);
            let is_late = self.now > response.time + self.oracle.hold_max;
            if self.oracle.expects_no_outage && (verdict == GateVerdict::Reject || is_late) {
                self.fail(BrokenPromise::StalledSite);
            }
            match verdict {
                GateVerdict::Pass => self.acknowledge_to_visitor(gateway, &response),
                GateVerdict::Hold => self.machines[gateway].held.push(response),
                GateVerdict::Reject => (),
            }
        }
    }

    /// Notes that the database has started on this node.
    pub fn record_start(&mut self, node: usize) {
        let entry = self.assigned(node);
        let (n_promotions, stated_loss, lost_until) = (entry.record.n_promotions, entry.stated_loss, entry.lost_until);
        if n_promotions <= self.oracle.promotions.len() as u64 {
            return;
        }

        let capture = self.machines[node].standby.expect("a node without a standby was promoted");
        self.oracle.promotions.push(ModelPromotion { last_number: self.oracle.n_writes, capture, stated_loss });
        if let Some(last) = self.oracle.last_acknowledged.get(&(n_promotions - 1)) {
            self.check_loss(*last);
        }
        if self.oracle.last_seen.get(&(n_promotions - 1)).is_some_and(|executed| *executed > lost_until) {
            self.fail(BrokenPromise::LostSpanTooShort);
        }
        if self.oracle.expects_no_outage {
            self.fail(BrokenPromise::NeedlessPromotion);
        }
    }

    pub fn check_freeze(&mut self, node: usize) {
        let is_checked = self.oracle.expects_no_outage && self.machines[node].database.is_some();
        if is_checked && !self.may_run(node, Duration::ZERO) {
            self.fail(BrokenPromise::Freeze);
        }
    }

    fn judge_response(&self, gateway: usize, response: &HeldResponse) -> GateVerdict {
        let (machine, write, now) = (&self.machines[gateway], response.write, self.uptime(gateway));
        let daemon = machine.lease.as_ref().map(NodeLease::gate);
        let gate = match (self.bug, daemon) {
            (Some(FailoverBug::GateOnlyFromDaemon | FailoverBug::RecordLostInReboot), Some(gate)) => gate,
            (Some(FailoverBug::GateOnlyFromDaemon), None) => return GateVerdict::Pass,
            _ => ResponseGate::of(&self.assigned(gateway).record).or_daemon(daemon),
        };

        let (_, ticket) = write.visitor.unwrap();
        let verdict = gate.verdict(ticket, response.arrived, now);
        let is_on_holder = gateway == write.machine;
        let has_lease = !is_on_holder && now < machine.gate_lease;
        match self.bug {
            Some(FailoverBug::NoGate) => GateVerdict::Pass,
            Some(FailoverBug::GateOnlyOnHolder) if !is_on_holder => GateVerdict::Pass,
            Some(FailoverBug::OwnNamespaceOnHolder) if write.is_from_other_namespace && is_on_holder => {
                GateVerdict::Pass
            }
            Some(FailoverBug::OwnNamespaceElsewhere) if write.is_from_other_namespace && !is_on_holder => {
                GateVerdict::Pass
            }
            Some(FailoverBug::GateLease) if verdict == GateVerdict::Hold && has_lease => GateVerdict::Pass,
            Some(FailoverBug::GateTrustsEarlierGrant) => gate.verdict(ticket, Duration::ZERO, now),
            Some(FailoverBug::GateTrustsLateGrant) => gate.verdict(ticket, response.arrived, Duration::ZERO),
            Some(FailoverBug::NoTicket) if gate.n_promotions > 0 && verdict == GateVerdict::Reject => GateVerdict::Pass,
            _ => verdict,
        }
    }

    fn note_seen(&mut self, write: NumberedWrite) {
        let executed = self.oracle.last_seen.entry(write.n_promotions).or_default();
        *executed = write.executed.max(*executed);
    }

    fn acknowledge_to_visitor(&mut self, gateway: usize, response: &HeldResponse) {
        let write = response.write;
        self.oracle.served[gateway] = (write.n_promotions, write.executed);
        self.note_seen(write);
        let Some(promotion) = self.replacement(&write) else { return };
        let is_new = write.number > promotion.last_number;

        // No protocol can recall a response that was confirmed, and then paused on its way out.
        let was_paused = self.machines[gateway].clock_resumed.is_some_and(|resumed| resumed > response.time);
        if is_new || !was_paused {
            self.fail(BrokenPromise::OldAcknowledgementToVisitor);
        }
        if is_new {
            self.fail(BrokenPromise::OldCopyServesVisitor);
        }
    }

    /// Checks an acknowledged write against the standby that has replaced its copy. Nothing runs while a clock stands
    /// still, so that time does not count.
    fn check_loss(&mut self, write: NumberedWrite) {
        let Some(ModelPromotion { capture, stated_loss, .. }) = self.replacement(&write) else { return };
        let is_same_machine = write.machine == capture.source;
        let stood_still = if is_same_machine { write.stood_still.saturating_sub(capture.stood_still) } else { 0 };
        let loss = Duration::from_micros(write.executed.saturating_sub(capture.time + stood_still));
        if loss > *stated_loss || loss > self.policy.loss_bound() {
            self.fail(BrokenPromise::LossExceedsBound);
        }
    }

    /// Returns the promotion that has replaced the write's copy, once the new copy has started.
    fn replacement(&self, write: &NumberedWrite) -> Option<&ModelPromotion> {
        self.oracle.promotions.get(write.n_promotions as usize)
    }
}

//! Drives the real `VolumeCore`. It gets a step only when it has asked for one, so a missing wake-up stalls the run.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{Request, Status};
use copepod_volume_operations::{VolumeAction, VolumeCore, VolumeEvent, VolumeReply, WorkId};
use serde_json::json;

use super::{VolumeWorld, WorldEvent, checks::PromotionOffer, users::SimVolumeCommand};
use crate::volumes::{VolumeMutation, VolumeViolation, objects::NODE_NAMES};

#[derive(Default)]
pub(super) struct VolumeLeader {
    pub core: VolumeCore,
    /// For each query for a promotion, what was available when the user asked.
    pub offers: BTreeMap<WorkId, PromotionOffer>,
    elected_at: u64,
    proposals: BTreeMap<WorkId, Vec<Request>>,
}

impl VolumeWorld {
    pub(super) fn elect(&mut self) {
        self.trace(format_args!("a leader is elected"));
        self.leader = Some(VolumeLeader { elected_at: self.now, ..VolumeLeader::default() });
        self.wake_leader();
        self.send(WorldEvent::ReconcilePods);
        for node in 0..NODE_NAMES.len() {
            self.schedule_once(1, 1000, WorldEvent::Connect(node));
            self.schedule_once(2000, 8000, WorldEvent::MarkSilent(node));
        }
    }

    /// Ends a leadership. Each of its proposals is either lost or committed before the next leader's first step.
    pub(super) fn depose(&mut self) {
        let Some(leader) = self.leader.take() else { return };
        self.queue.retain(|_, event| !matches!(event, WorldEvent::Step | WorldEvent::Commit(_)));
        for requests in leader.proposals.values() {
            if self.dice.chance(500) {
                let _ = self.transact(requests);
            }
        }

        self.watch_operations();
        (0..NODE_NAMES.len()).for_each(|node| self.disconnect(node));
        Vec::from_iter(self.orders.keys().copied()).into_iter().for_each(|ticket| self.detach(ticket));
        self.schedule_once(200, 2000, WorldEvent::Elect);
    }

    pub(super) fn observe(&mut self, event: VolumeEvent) {
        if let Some(leader) = &mut self.leader {
            leader.core.observe(event);
            self.wake_leader();
        }
    }

    pub(super) fn wake_leader(&mut self) {
        let delay = self.dice.between(1, 100);
        let latest = self.now + delay;
        self.queue.retain(|(at, _), event| *at <= latest || !matches!(event, WorldEvent::Step));
        self.schedule_once(delay, delay, WorldEvent::Step);
    }

    pub(super) fn step(&mut self) -> Result<(), VolumeViolation> {
        let Some(leader) = &mut self.leader else { return Ok(()) };
        let uptime = Duration::from_millis(self.now - leader.elected_at);
        let actions = leader.core.step(&self.store.view, self.store.now, uptime);
        if let Some(at) = leader.core.wake_at() {
            self.schedule(at.saturating_sub(uptime).as_millis() as u64 + 1, WorldEvent::Step);
        }

        actions.into_iter().try_for_each(|action| self.execute(action))
    }

    pub(super) fn commit(&mut self, id: WorkId) {
        let Some(requests) = self.leader.as_mut().and_then(|leader| leader.proposals.remove(&id)) else { return };
        let mut result = self.transact(&requests);
        if self.is_unlucky() {
            result = Err(Status::timeout("the outcome of the transaction is unknown"));
        }
        self.observe(VolumeEvent::Submitted { id, result });
    }

    pub(super) fn transact(&mut self, requests: &[Request]) -> Result<(), Status> {
        let forces = matches!(self.mutation, Some(VolumeMutation::ForceDeletion | VolumeMutation::OverlookPods));
        let result = self.store.transact(requests, forces);
        if let Err(refusal) = &result {
            self.trace(format_args!("a transaction is refused: {}", refusal.message()));
        } else if self.traces {
            for request in requests {
                self.trace(format_args!("write {} {}", request.target.name, json!(request.action)));
            }
        }
        result
    }

    fn execute(&mut self, action: VolumeAction) -> Result<(), VolumeViolation> {
        let leader = self.leader.as_mut().expect("only a leader acts");
        match action {
            VolumeAction::Submit { id, requests } => {
                leader.proposals.insert(id, requests);
                self.send(WorldEvent::Commit(id));
            }
            VolumeAction::Start { id, order } => self.start_order(id, *order),
            VolumeAction::Finish(_) if self.mutation == Some(VolumeMutation::ForgetFinish) => (),
            VolumeAction::Finish(id) => self.finish_order(id),
            VolumeAction::Stop(id) => self.stop_order(id),
            VolumeAction::Reply { id, reply: Ok(VolumeReply::Promotions(plans)) } => {
                let offer = leader.offers.remove(&id).expect("a query has one reply");
                for plan in plans {
                    self.check_plan(&plan, &offer)?;
                    self.schedule_once(1, 2000, WorldEvent::Command(SimVolumeCommand::Confirm(Box::new(plan))));
                }
            }
            VolumeAction::Reply { reply, .. } => self.trace(format_args!("reply {reply:?}")),
            VolumeAction::Record(_) => (),
        }
        Ok(())
    }
}

//! Rolling upgrade: servers and then agents are restarted with a new version, one after the other, under load.
//!
//! The first upgrade of a run takes the servers to the newest level. With an odd seed, one of them goes back and
//! forward again. Then the real rule decides whether the level is raised. No server may ever be sent, or go back with,
//! an entry that its binary cannot read.

use copepod_upgrades::{BuildInfo, MachineContact, MachineId, MachineRole, UpgradeMachine, next_level};

use super::*;
use crate::server::NEW_FORMAT;

/// Time for a leader to hand over before it is stopped.
const HANDS_OVER: u64 = 2 * SECOND;

/// Pause between two restarts.
const REST: u64 = 2 * SECOND;

/// A step of an upgrade that is still to come.
#[derive(Clone, Copy)]
pub enum Restart {
    /// With a binary that supports levels up to this one.
    Server(u64, ClusterLevel),
    Finalize,
    Agent(usize),
}

impl SimWorld {
    pub(super) fn upgrade(&mut self, for_: u64) {
        if !self.restarts.is_empty() {
            return;
        }
        self.version += 1;
        let running = self.hosts.iter().filter(|(_, host)| host.server.is_some());
        self.restarts = running.map(|(id, _)| Restart::Server(*id, ClusterLevel::NEWEST)).collect();
        if let Some(&Restart::Server(id, _)) =
            self.restarts.front().filter(|_| self.version == 1 && self.plan.seed % 2 == 1)
        {
            self.restarts.extend([ClusterLevel::OLDEST, ClusterLevel::NEWEST].map(|level| Restart::Server(id, level)));
        }
        self.restarts.push_back(Restart::Finalize);
        self.restarts.extend((0..self.nodes.len()).map(Restart::Agent));
        self.after(0, SimEvent::Restart { for_, is_told: false });
    }

    /// Restarts the next process. A leader is first asked, once, to hand over.
    pub(super) fn restart(&mut self, for_: u64, is_told: bool) {
        if self.is_calmed {
            self.restarts.clear();
        }
        match self.restarts.front().copied() {
            None => return,
            Some(Restart::Server(id, _)) if !is_told && self.leader() == Some(id) => {
                self.running(id).into_iter().for_each(|server| server.replica.hand_over());
                self.act(id);
                return self.after(HANDS_OVER, SimEvent::Restart { for_, is_told: true });
            }
            Some(Restart::Server(id, level)) => {
                self.crash(id, false, for_);
                self.hosts.entry(id).and_modify(|host| host.newest_level = level);
                self.check_format(id, &[]);
            }
            Some(Restart::Finalize) => self.finalize(),
            Some(Restart::Agent(place)) => {
                self.nodes[place].version = self.version;
                self.end_agent(place, for_);
            }
        }
        self.restarts.pop_front();
        self.after(for_ + REST, SimEvent::Restart { for_, is_told: false });
    }

    pub(super) fn check_format(&mut self, id: u64, messages: &[Bytes]) {
        let Some(host) = self.hosts.get_mut(&id).filter(|host| self.version > 0 && !host.is_gone) else { return };
        let is_new = |message: &Bytes| message.windows(NEW_FORMAT.len()).any(|part| part == NEW_FORMAT.as_bytes());
        host.has_new_format = host.has_new_format || messages.iter().any(is_new);
        if host.has_new_format && host.newest_level < ClusterLevel::NEWEST {
            self.facts.fail(format!("s{id} has an entry of a level that it does not support"));
        }
    }

    fn finalize(&mut self) {
        let Some(leader) = self.leader() else { return };
        let machine = |(id, host): (&u64, &Host)| UpgradeMachine {
            id: MachineId { role: MachineRole::Server, name: name(*id) },
            build: Some(BuildInfo { newest_level: host.newest_level, ..BuildInfo::named(None) }),
            is_leader: *id == leader,
            is_refused: false,
            contact: if host.server.is_some() { MachineContact::Alive } else { MachineContact::Silent },
        };
        let machines: Vec<UpgradeMachine> = self.hosts.iter().filter(|(_, host)| !host.is_gone).map(machine).collect();
        let now = self.time(leader);
        let Some(server) = self.running(leader) else { return };
        let level = server.replica.view().level().max(ClusterLevel::OLDEST);
        let next = next_level(level, &machines);
        if let Some(next) = next.as_ref().ok().filter(|next| **next > level) {
            let namespace =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": ClusterLevel::NAMESPACE}});
            let (user, action) = (User::system("admin"), RequestAction::Create { object: namespace });
            let namespace = Request::of::<Namespace>(&user, "", ClusterLevel::NAMESPACE, "", action);
            let _ = server.submit(NOBODY, &[namespace, next.create()], now);
        }
        self.tell(format!("finalize at level {level}: {next:?}"));
        self.act(leader);
    }
}

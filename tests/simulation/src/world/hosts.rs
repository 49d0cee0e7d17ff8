//! Servers on their hosts: they start, process what is ready, send messages and end.

use super::*;

impl SimWorld {
    /// Lets a server process what is ready, and delivers its output.
    pub(super) fn act(&mut self, id: u64) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(server) = &mut host.server else { return };
        if self.plan.seed % 2 == 1 && self.plan.mutation.is_none() && self.disaster.is_none() {
            host.disk.rotate_keys();
        }
        let n_syncs = host.disk.with(|platter| platter.n_syncs);
        let settled = server.process_ready();
        let (outputs, ended, life) = (server.outputs(), server.ended(), host.life);
        let n_syncs = host.disk.with(|platter| platter.n_syncs) - n_syncs;
        let takes = if self.now < host.slow_until { host.sync_takes } else { MS / 5 };
        let took = n_syncs * takes;
        host.busy_until = self.now + took;
        for output in outputs {
            self.carry(id, life, took, output);
        }
        for (call, outcome) in ended {
            if call != NOBODY && call >= OWN_CALLS {
                self.own_answer(id, call, &outcome);
            } else if call != NOBODY {
                for delay in self.network.carry(id, CLIENT, self.now, &mut self.dice) {
                    self.after(took + delay, SimEvent::Answer { call, outcome: outcome.clone() });
                }
            }
        }
        match settled {
            Ok(ReadyOutcome::Done) => {
                self.observe(id);
                self.lead(id);
            }
            Ok(ReadyOutcome::DiskFull) => self.after(DISK_RETRY, SimEvent::Retry { to: id, life }),
            Err(error) => {
                self.tell(format!("s{id} ends: {error}"));
                let loses_power = self.dice.chance(500);
                self.crash(id, loses_power, SECOND);
            }
        }
    }

    pub(super) fn carry(&mut self, from: u64, life: u64, took: u64, output: SimOutput) {
        match output {
            SimOutput::Messages { to, messages } => {
                let Some(to) = self.host_at(&to.address) else { return };
                for delay in self.network.carry(from, to, self.now, &mut self.dice) {
                    self.after(took + delay, SimEvent::Messages { to, messages: messages.clone() });
                }
            }
            SimOutput::Snapshot { to, message, data } => {
                let (is_there, to) = (self.host_at(&to.address) == Some(to.id), to.id);
                let arrives =
                    self.network.carry(from, to, self.now, &mut self.dice).first().copied().filter(|_| is_there);
                match arrives {
                    Some(delay) => self.after(took + delay, SimEvent::Snapshot { from, life, to, message, data }),
                    None => {
                        let failed = SimEvent::SnapshotSent { to: from, life, about: to, sent: SnapshotDelivery::Lost };
                        self.after(SECOND, failed);
                    }
                }
            }
            SimOutput::Write(work) => {
                let takes = self.dice.between(1, 500) * MS;
                self.after(takes, SimEvent::SnapshotWritten { to: from, life, work: Box::new(work) });
            }
        }
    }

    fn host_at(&self, address: &str) -> Option<u64> {
        self.hosts.iter().find(|(_, host)| host.address == address).map(|(id, _)| *id)
    }

    /// Records whether a server leads, and what it has applied.
    pub(super) fn observe(&mut self, id: u64) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let (Some(server), Some(cursor)) = (&host.server, &mut host.cursor) else { return };
        let role = server.replica.role();
        if role.borrow().leading {
            self.facts.leads(id, role.borrow().term);
        }
        if let Some(halt) = server.replica.halted().borrow().as_ref() {
            self.facts.fail(format!("s{id} has halted for nothing: {halt}"));
        }
        let view = server.replica.view();
        host.has_state |= view.revision() > Revision::ZERO;
        if view.revision() < host.shown {
            self.facts.fail(format!("s{id} went back from revision {} to {}", host.shown, view.revision()));
        }
        if view.revision() == host.shown {
            return;
        }
        (host.shown, host.shown_at) = (view.revision(), self.now);
        let mut context = Context::from_waker(Waker::noop());
        loop {
            let next = cursor.next().as_mut().poll(&mut context);
            match next {
                Poll::Ready(Ok(events)) => {
                    events.iter().for_each(|event| self.facts.applied(id, event));
                    if !self.nodes.is_empty() && self.disaster.is_none() {
                        events.iter().for_each(|event| self.laws.saw(event, self.now));
                    }
                }
                // The server has installed a snapshot.
                Poll::Ready(Err(_)) => *cursor = server.replica.watch(None, view.revision()),
                Poll::Pending => break,
            }
        }
        LeaderLoop::ALL.iter().for_each(|which| self.wake(id, *which));
    }

    pub(super) fn start(&mut self, id: u64) {
        let mutation = self.plan.mutation;
        let dice = SimRng::of(self.dice.next(), 5);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.server.is_some() || host.is_given_up() {
            return;
        }
        host.life += 1;
        let life = host.life;
        if host.first.is_none() || mutation != Some(Mutation::Amnesia) {
            host.first = Some(host.disk.copy());
        }
        if mutation == Some(Mutation::ForgetSynced) {
            host.disk.lose("synced");
        }
        // These two mistakes are made at the start of a server that cannot tell that it has lost something.
        let has_state = host.has_state && !matches!(mutation, Some(Mutation::FoundAgain | Mutation::Amnesia));
        let start = match (has_state, id) {
            (true, _) => ReplicaStart::Resume,
            (false, 1) => ReplicaStart::Found,
            (false, _) => ReplicaStart::Join,
        };
        let member = RaftMember {
            id: host.recovered_id.unwrap_or(id),
            name: name(id),
            address: host.address.clone(),
            learner: false,
        };
        let opened = SimServer::open(member, host.disk.clone(), start, host.contacts.clone(), dice, mutation);
        match opened {
            Ok(mut server) => {
                server.newest_level = host.newest_level;
                host.seed.iter().for_each(|seed| server.replica.add_seed(seed.clone()));
                let view = server.replica.view();
                host.cursor = Some(server.replica.watch(None, view.revision()));
                host.shown = view.revision();
                host.server = Some(server);
                host.busy_until = 0;
                self.tell(format!("s{id} starts at revision {}", view.revision()));
                self.check_cluster_id(id);
                if self.hosts[&id].disk.is_rotten() && self.disaster.is_none() {
                    return self.facts.fail(format!("s{id} has started on a disk that had rotted"));
                }
                let first = self.dice.below(TICK.as_micros() as u64);
                self.after(first, SimEvent::Tick { to: id, life });
                self.act(id);
            }
            Err(error) if self.disaster.is_some() => self.tell(format!("s{id} refuses to start: {error}")),
            Err(error) if error.is_damage() && host.disk.is_rotten() => {
                host.refuses = true;
                self.tell(format!("s{id} refuses to start: {error}"));
                self.after(SECOND, SimEvent::Replace { id });
            }
            Err(error) if error.is_damage() => self.facts.fail(format!("s{id} cannot start: {error}")),
            Err(error) => {
                host.disk.lose_power();
                self.tell(format!("s{id} cannot start yet: {error}"));
                self.after(SECOND, SimEvent::Start { to: id });
            }
        }
    }

    pub(super) fn crash(&mut self, id: u64, loses_power: bool, for_: u64) {
        let mutation = self.plan.mutation;
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.server.take().is_none() {
            return;
        }
        (host.cursor, host.leading) = (None, None);
        host.life += 1;
        host.disk.with(|platter| platter.revive());
        if loses_power {
            host.disk.lose_power();
            if mutation == Some(Mutation::Amnesia)
                && let Some(first) = host.first.take()
            {
                host.disk.put_back(first);
            }
        }
        self.tell(format!("s{id} is down, loses_power={loses_power}"));
        self.after(for_, SimEvent::Start { to: id });
    }

    /// Adds a new server to the members, and starts it once it is one.
    pub(super) fn enroll(&mut self, id: u64) {
        let leader = self.leader();
        if let Some(leader) = leader
            && let Some(server) = self.running(leader)
        {
            let members = server.replica.members();
            if let Some(member) = members.iter().find(|member| member.name == name(id)) {
                if member.id != id {
                    return self.facts.fail(format!("s{id} was given the id {}", member.id));
                }
                let seed = Some(self.hosts[&leader].address.clone());
                if let Some(host) = self.hosts.get_mut(&id) {
                    (host.contacts, host.seed) = (members, seed);
                }
                self.joining = None;
                self.tell(format!("s{id} is a member"));
                return self.start(id);
            }
            server.join(NOBODY, id);
            self.act(leader);
        }
        if !self.is_calm {
            self.after(500 * MS, SimEvent::Enroll { id });
        }
    }

    pub(super) fn time(&self, id: u64) -> Timestamp {
        let ahead = self.hosts.get(&id).map_or(0, |host| host.clock_ahead);
        let passed = SignedDuration::from_micros(self.now as i64) + SignedDuration::from_secs(ahead + self.skipped);
        Timestamp::UNIX_EPOCH + SignedDuration::from_secs(1_800_000_000) + passed
    }
}

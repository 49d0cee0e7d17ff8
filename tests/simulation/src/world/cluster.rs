//! What a cluster with nodes has beside the log: the leader's loops, the nodes with their sessions, and the workload.

use super::*;
use crate::{
    leader_loops::SimLoopEffects,
    node::SimNodeMessage,
    node_sessions::{AgentInstruction, SimMessage},
};

/// Network addresses of the nodes start here.
const FIRST_NODE: u64 = 1000;

/// How long after the last fault the cluster has to converge, if no clock was ahead: the longest back-off of a
/// container that failed twice, and time for what can only start then.
const CONVERGED_AFTER: u64 = 100 * SECOND;

/// How long the workload goes on after the last fault.
const CHORES_END: u64 = 10 * SECOND;

/// After how long, at least and at most, both ends notice a broken connection.
pub(super) const NOTICED: (u64, u64) = (SECOND, 4 * SECOND);

/// A session's connection.
pub struct SimLink {
    pub(super) number: u64,
    server: u64,
    begun_at: u64,
    /// When the last message in each direction arrives. Later messages arrive after it.
    up_at: u64,
    down_at: u64,
    /// When the server last received a message.
    heard_at: u64,
}

impl SimWorld {
    /// Creates the nodes, and queues the check that the cluster has converged.
    pub(super) fn begin_cluster(&mut self) {
        for number in 1..=self.plan.n_nodes {
            let dice = SimRng::of(self.plan.seed, 1000 + number);
            self.nodes.push(SimNode::new(number, FIRST_NODE + number, dice, self.plan.mutation));
            let place = self.nodes.len() - 1;
            self.after(FOUNDED_AT + SECOND + number, SimEvent::StartNode { place });
        }
        self.after(FOUNDED_AT + 2 * SECOND, SimEvent::Chore);
        // After a clock was ahead, timestamps lie in the future, and the cluster waits for them.
        let clocks = self.plan.faults.iter().map(|(_, fault)| match fault {
            SimFault::Clock { by, .. } | SimFault::NodeClock { by, .. } if *by > 0 => *by as u64 * SECOND,
            _ => 0,
        });
        let longer = CONVERGED_AFTER + clocks.sum::<u64>();
        self.after(self.plan.calm_from + longer, SimEvent::JudgeCluster { n_retries: 0, n_bound: 0 });
    }

    pub(super) fn start_node(&mut self, place: usize) {
        let now = self.node_time(place);
        self.nodes[place].start(now);
        self.flush(place);
    }

    pub(super) fn node_time(&self, place: usize) -> Timestamp {
        self.time(0) + SignedDuration::from_secs(self.nodes[place].clock_ahead)
    }

    // The leader.

    /// Starts and stops the loops that run only on the leader.
    pub(super) fn lead(&mut self, id: u64) {
        if self.nodes.is_empty() {
            return;
        }
        let dice = SimRng::of(self.plan.seed, 8);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(server) = &host.server else { return };
        let (leads, term) = {
            let role = server.replica.role();
            let role = role.borrow();
            (role.leading, role.term)
        };
        let has_led = host.leading.as_ref().map(|leading| leading.term);
        if !leads {
            host.leading = None;
        } else if has_led != Some(term) {
            let mutation = self.plan.mutation;
            host.leading = Some(SimLeader::begin(term, &server.replica, self.now, dice, mutation));
            // Timers of an earlier life wake nothing, and must not take the place of new ones.
            host.timers.clear();
            LeaderLoop::ALL.iter().for_each(|which| self.wake(id, *which));
        }
    }

    pub(super) fn wake(&mut self, id: u64, which: LeaderLoop) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if host.leading.is_some() && host.woken.insert(which) {
            let life = host.life;
            let delay = self.dice.between(50, 2 * MS);
            self.after(delay, SimEvent::LeaderLoop { to: id, life, which });
        }
    }

    pub(super) fn look_at(&mut self, id: u64, life: u64, which: LeaderLoop) {
        let clock = self.time(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.woken.remove(&which);
        let (Some(server), Some(leading)) = (&host.server, &mut host.leading) else { return };
        if host.life != life {
            return;
        }
        let wishes = leading.look(which, &server.replica, self.now, clock);
        self.grant(id, which, wishes);
        self.act(id);
    }

    fn grant(&mut self, id: u64, which: LeaderLoop, wishes: SimLoopEffects) {
        let clock = self.time(id);
        for (call, requests) in wishes.submissions {
            let Some(server) = self.running(id) else { return };
            if server.submit(call, &requests, clock).is_err() {
                self.own_answer(id, call, &SimRequestOutcome::Never);
            }
        }
        for message in wishes.messages {
            self.say_down(id, message);
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if let Some(again) = wishes.again {
            let at = self.now + again;
            if host.timers.get(&which).is_none_or(|other| at < *other || *other < self.now) {
                host.timers.insert(which, at);
                let life = host.life;
                self.after(again, SimEvent::Timer { to: id, life, which, at });
            }
        }
    }

    pub(super) fn ring(&mut self, id: u64, life: u64, which: LeaderLoop, at: u64) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        // A timer of an earlier life must not count as one of this life that is due at the same time.
        if host.life == life && host.timers.get(&which) == Some(&at) {
            host.timers.remove(&which);
            self.wake(id, which);
        }
    }

    pub(super) fn own_answer(&mut self, id: u64, call: u64, outcome: &SimRequestOutcome) {
        let clock = self.time(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let (Some(server), Some(leading)) = (&host.server, &mut host.leading) else { return };
        let view = server.replica.view();
        let (which, wishes) = leading.answer(call, outcome, &view, self.now, clock);
        let life = host.life;
        self.wake(id, which);
        if !wishes.submissions.is_empty() {
            self.after(1, SimEvent::Retry { to: id, life });
        }
        self.grant(id, which, wishes);
    }

    // Sessions.

    /// A server receives a message of an agent.
    pub(super) fn heard(&mut self, id: u64, mut heard: SimAgentMessage) {
        let (node, link, is_hello) = match &heard {
            SimAgentMessage::Hello { node, link, .. } => (node.clone(), *link, true),
            SimAgentMessage::Over { node, link } => (node.clone(), *link, false),
            SimAgentMessage::Beat { node, link }
            | SimAgentMessage::Acknowledged { node, link, .. }
            | SimAgentMessage::Statuses { node, link, .. } => (node.clone(), *link, false),
        };
        let (clock, now) = (self.time(id), self.now);
        let Some(place) = self.nodes.iter().position(|other| other.name == node) else { return };
        if let SimAgentMessage::Hello { revision, .. } = &mut heard {
            let Some(resumed) = self.check_session(id, place, *revision) else {
                return self.sever(place, link, (MS, 5 * MS));
            };
            *revision = resumed;
        }
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(server) = &host.server else {
            return self.sever(place, link, (MS, 5 * MS));
        };
        let Some(leading) = &mut host.leading else {
            if is_hello {
                let leader = server.replica.role().borrow().leader.as_ref().map(|leader| leader.id);
                return self.say_down(
                    id,
                    SimMessage { node, link, what: AgentInstruction::Elsewhere(leader.filter(|it| *it != id)) },
                );
            }
            return self.sever(place, link, (MS, 5 * MS));
        };
        let is_over = matches!(heard, SimAgentMessage::Over { .. });
        if !is_hello && !is_over && !leading.front.knows(&node, link) {
            return self.sever(place, link, (MS, 5 * MS));
        }
        if !is_over && let Some(link) = self.links.get_mut(&place).filter(|it| it.number == link) {
            link.heard_at = now;
        }
        // A heartbeat changes only the time when the node was last heard, which is checked periodically.
        let is_beat = matches!(heard, SimAgentMessage::Beat { .. });
        let line = is_hello.then(|| format!("{node} says hello to s{id}, number {link}"));
        let wishes = leading.hear(heard, &server.replica.view(), now, clock);
        line.into_iter().for_each(|line| self.tell(line));
        if is_beat {
            return;
        }
        self.grant(id, LeaderLoop::NodeFrontend, wishes);
        self.wake(id, LeaderLoop::NodeFrontend);
        self.act(id);
    }

    fn say_down(&mut self, id: u64, SimMessage { node, link, what }: SimMessage) {
        let Some(place) = self.nodes.iter().position(|other| other.name == node) else { return };
        if self.links.get(&place).is_none_or(|it| it.number != link) {
            return;
        }
        let Some(delay) = self.network.stream(id, self.nodes[place].id, self.now, &mut self.dice) else {
            return self.sever(place, link, NOTICED);
        };
        if let AgentInstruction::Delta(_) = &what {
            self.check_delta(id, place);
        }
        if let AgentInstruction::Elsewhere(leader) = &what {
            self.hints.remove(&place);
            leader.map(|leader| self.hints.insert(place, leader));
        }
        let Some(held) = self.links.get_mut(&place) else { return };
        held.down_at = held.down_at.max(self.now + delay) + 1;
        let delay = held.down_at - self.now;
        self.at_node(place, delay, NodeEvent::AgentInstruction { link, what });
    }

    fn say_up(&mut self, place: usize, what: SimNodeMessage) {
        let node = self.nodes[place].name.clone();
        if let SimNodeMessage::Dial { .. } = what {
            let there: Vec<u64> = self.hosts.iter().filter(|(_, host)| !host.is_gone).map(|(id, _)| *id).collect();
            let any = there[self.dice.below(there.len() as u64) as usize];
            let server = self.hints.remove(&place).filter(|hint| there.contains(hint)).unwrap_or(any);
            self.n_links += 1;
            let (number, now) = (self.n_links, self.now);
            let link = SimLink { number, server, begun_at: now, up_at: now, down_at: now, heard_at: 0 };
            self.links.insert(place, link);
            self.nodes[place].linked(number);
        }
        let Some(SimLink { number, server, .. }) = self.links.get(&place) else { return };
        let (link, server) = (*number, *server);
        let heard = match what {
            SimNodeMessage::Dial { revision } => {
                SimAgentMessage::Hello { node, link, revision, told: self.nodes[place].told() }
            }
            SimNodeMessage::Beat => SimAgentMessage::Beat { node, link },
            SimNodeMessage::Acknowledged(revision) => SimAgentMessage::Acknowledged { node, link, revision },
            SimNodeMessage::Statuses(pods) => SimAgentMessage::Statuses { node, link, pods },
        };
        let Some(delay) = self.network.stream(self.nodes[place].id, server, self.now, &mut self.dice) else {
            return self.sever(place, link, NOTICED);
        };
        let Some(held) = self.links.get_mut(&place) else { return };
        held.up_at = held.up_at.max(self.now + delay) + 1;
        let delay = held.up_at - self.now;
        self.after(delay, SimEvent::Hear { to: server, heard });
    }

    /// Breaks a connection. Both ends notice it after a while.
    pub(super) fn sever(&mut self, place: usize, link: u64, noticed: (u64, u64)) {
        let Some(held) = self.links.get(&place).filter(|held| held.number == link) else { return };
        let server = held.server;
        self.links.remove(&place);
        let (up, down) = (self.dice.between(noticed.0, noticed.1), self.dice.between(noticed.0, noticed.1));
        let node = self.nodes[place].name.clone();
        self.at_node(place, down, NodeEvent::Severed { link });
        self.after(up, SimEvent::Hear { to: server, heard: SimAgentMessage::Over { node, link } });
    }

    // Nodes.

    fn at_node(&mut self, place: usize, delay: u64, event: NodeEvent) {
        let (life, boot) = (self.nodes[place].life, self.nodes[place].boot);
        self.after(delay, SimEvent::Node { place, life, boot, event });
    }

    pub(super) fn on_node(&mut self, place: usize, life: u64, boot: u64, event: NodeEvent) {
        let now = self.node_time(place);
        let node = &mut self.nodes[place];
        let is_of_machine = matches!(event, NodeEvent::Exit { .. });
        if node.boot != boot || (!is_of_machine && node.life != life) {
            return;
        }
        node.happens(event, now);
        self.flush(place);
    }

    /// Schedules the events of a node, and delivers its messages.
    fn flush(&mut self, place: usize) {
        let node = &mut self.nodes[place];
        let (events, says) = (std::mem::take(&mut node.events), std::mem::take(&mut node.says));
        let released = std::mem::take(&mut node.machine.released);
        if let Some(failure) = node.failure.take() {
            return self.facts.fail(failure);
        }
        for (delay, event) in events {
            self.at_node(place, delay, event);
        }
        for what in says {
            self.say_up(place, what);
        }
        released.iter().for_each(|uid| self.is_stopped(place, uid));
        let running = |node: &'_ SimNode| node.machine.running().map(|process| process.uid.clone()).collect::<Vec<_>>();
        let here = running(&self.nodes[place]);
        if !here.is_empty() {
            let all: Vec<String> = self.nodes.iter().flat_map(running).collect();
            self.laws.run(here.iter().map(String::as_str), all.iter().map(String::as_str));
        }
    }

    /// Checks a pod that is stopped because it was released: no node connected to the leader may still send it
    /// requests.
    fn is_stopped(&mut self, place: usize, uid: &str) {
        let Some(link) = self.links.get(&place) else { return };
        let (leader, since) = (link.server, link.begun_at);
        let Some(withdrawn) = self.laws.withdrawn(uid) else {
            if self.laws.is_offered(uid) {
                self.facts.fail(format!("pod {uid} is stopped and still offered"));
            }
            return;
        };
        for (other, node) in self.nodes.iter().enumerate() {
            let Some(agent) = &node.agent else { continue };
            let Some(link) = self.links.get(&other) else { continue };
            let is_heard = link.server == leader && self.now < link.heard_at + 3 * SECOND;
            // The node may have been disconnected when the pod was released.
            let is_old = link.begun_at + 5 * SECOND < self.now && since + 5 * SECOND < self.now;
            if is_heard && is_old && agent.contained < withdrawn.0 {
                let (has, name) = (agent.contained, &node.name);
                let what = format!("pod {uid} is stopped, and {name} is at {has} and not at {withdrawn} yet");
                return self.facts.fail(what);
            }
        }
    }

    // Workload.

    pub(super) fn chore(&mut self) {
        let is_over = self.now > self.plan.calm_from + CHORES_END;
        let there: Vec<u64> = self.hosts.iter().filter(|(_, host)| !host.is_gone).map(|(id, _)| *id).collect();
        let to = there[self.dice.below(there.len() as u64) as usize];
        let view = self.hosts[&to].server.as_ref().map(|server| server.replica.view());
        let next = match &view {
            Some(view) if is_over => self.chores.tidy(view),
            Some(view) => self.chores.next(view, self.now),
            None => None,
        };
        let Some((requests, line)) = next else {
            if !is_over || view.is_none() {
                let pause = self.dice.between(100 * MS, 2 * SECOND);
                self.after(pause, SimEvent::Chore);
            }
            return;
        };
        self.number += 1;
        let call = self.number;
        self.chores_made.insert(call, (requests, line));
        self.facts.n_calls += 1;
        for delay in self.network.carry(CLIENT, to, self.now, &mut self.dice) {
            self.after(delay, SimEvent::Arrive { call, to, hops: 0 });
        }
        self.after(PATIENCE, SimEvent::GiveUp { call });
    }

    pub(super) fn chore_done(&mut self, call: u64, outcome: &SimRequestOutcome) {
        let Some((_, line)) = self.chores_made.remove(&call) else { return };
        let answer = match outcome {
            SimRequestOutcome::Written(revision) => format!("revision {revision}"),
            SimRequestOutcome::Refused(status) => format!("refused: {status}"),
            SimRequestOutcome::Seen(_) | SimRequestOutcome::Same => "nothing to do".to_owned(),
            SimRequestOutcome::Never => "no".to_owned(),
            SimRequestOutcome::Unknown => "no answer".to_owned(),
        };
        self.tell(format!("somebody: {line}: {answer}"));
        self.hosts.values_mut().filter_map(|host| host.server.as_mut()).for_each(|server| server.forget(call));
        let pause = self.dice.between(50 * MS, 2 * SECOND);
        self.after(pause, SimEvent::Chore);
    }
}

//! Checks a run when the faults are over.

use super::*;

impl SimWorld {
    /// Checks that there is a leader, that all servers have the same state, and that the clients' answers fit.
    pub(super) fn judge(&mut self) {
        self.is_calm = true;
        self.tell("judged".to_owned());
        let Some(leader) = self.leader() else { return self.facts.fail("nobody leads".to_owned()) };
        if self.now < self.hosts[&leader].shown_at + SECOND && !self.nodes.is_empty() {
            // A write has just been committed, and the others may not have applied it yet.
            self.postponed += 1;
            if self.postponed > POSTPONED_MAX {
                return self.facts.fail("somebody writes all the time".to_owned());
            }
            return self.after(SECOND, SimEvent::Judge);
        }
        self.postponed = 0;
        let Some(server) = self.running(leader) else { return };
        let (view, members) = (server.replica.view(), server.replica.members());
        self.judge_time(&view);
        for member in members {
            if member.learner && self.joining != Some(member.id) {
                self.facts.fail(format!("{} does not vote yet", member.name));
            }
            if self.hosts.get(&member.id).is_some_and(|host| host.server.is_some() && host.address != member.address) {
                self.facts.fail(format!("the log still has {} at {}", member.name, member.address));
            }
            let Some(server) = self.running(member.id) else { continue };
            let own = server.replica.view();
            if own.revision() != view.revision() || contents(&own) != contents(&view) {
                let (has, leads) = (own.revision(), view.revision());
                self.facts.fail(format!("{} is at {has} and the leader at {leads}, long after the calm", member.name));
            }
        }
        for place in 0..self.watchers.len() {
            self.look(place);
            let watcher = &self.watchers[place];
            if let Some(position) = watcher.position {
                self.facts.watched(watcher.from, position, &watcher.seen);
            }
        }
        self.number += 1;
        self.clients.last_look(&view, self.number, &mut self.facts);
        self.facts.judge(&view);
    }
}

//! Starts and ends the faults of servers and their network.

use super::*;

/// Maximum number of servers over a run.
const HOSTS_MAX: usize = 9;

impl SimWorld {
    pub(super) fn fault(&mut self, fault: SimFault) {
        // Plans number the servers among those that exist.
        let there: Vec<u64> = self.hosts.iter().filter(|(_, host)| !host.is_gone).map(|(id, _)| *id).collect();
        let pick = |number: u64| there[(number % there.len() as u64) as usize];
        self.tell(format!("{fault:?}"));
        match fault {
            SimFault::Crash { server, loses_power, for_ } => self.crash(pick(server), loses_power, for_),
            SimFault::Blackout { for_ } => there.iter().for_each(|id| self.crash(*id, true, for_)),
            SimFault::Move { server, for_ } => {
                for id in server.map_or(there.clone(), |server| vec![pick(server)]) {
                    self.crash(id, false, for_);
                    self.n_moves += 1;
                    if let Some(host) = self.hosts.get_mut(&id) {
                        host.address = format!("{}:{}", name(id), self.n_moves + 1);
                    }
                }
            }
            SimFault::BadDisk { server, after } => {
                let disk = &self.hosts[&pick(server)].disk;
                disk.with(|platter| platter.fails_after = Some(after));
            }
            SimFault::FullDisk { server, for_ } => {
                self.hosts[&pick(server)].disk.with(|platter| platter.is_full = true);
                self.after(for_, SimEvent::DiskFree { to: pick(server) });
            }
            SimFault::SlowDisk { server, sync, for_ } => {
                let until = self.now + for_;
                if let Some(host) = self.hosts.get_mut(&pick(server)) {
                    (host.sync_takes, host.slow_until) = (sync, until);
                }
            }
            SimFault::Cut { from, to, for_ } => self.network.cut(pick(from), pick(to), self.now + for_),
            SimFault::Isolate { server, for_ } => self.network.isolate(pick(server), self.now + for_),
            SimFault::Storm { lost, doubled, late, for_ } => {
                self.network.storm(Storm { lost, doubled, late, until: self.now + for_ });
            }
            SimFault::Clock { server, by } => {
                if let Some(host) = self.hosts.get_mut(&pick(server)) {
                    host.clock_ahead += by;
                }
            }
            SimFault::MonthAhead { node } => self.month_ahead(node),
            SimFault::MonthBack => self.month_back(),
            SimFault::Transfer => {
                if let Some(leader) = self.leader()
                    && let Some(server) = self.running(leader)
                {
                    server.replica.hand_over();
                    self.act(leader);
                }
            }
            SimFault::DiskCorruption { server, what, is_down, for_ } => self.rot(pick(server), what, is_down, for_),
            SimFault::Join if self.joining.is_none() && self.hosts.len() < HOSTS_MAX => self.join(),
            SimFault::Join => (),
            SimFault::Upgrade { for_ } => self.upgrade(for_),
            SimFault::AgentCrash { .. }
            | SimFault::NodeOff { .. }
            | SimFault::NodeDead { .. }
            | SimFault::NodeCut { .. }
            | SimFault::NodeMove { .. }
            | SimFault::NodeAway { .. }
            | SimFault::NodeClock { .. } => self.node_fault(fault),
            SimFault::Leave { server } => {
                let id = pick(server);
                let Some(leader) = self.leader() else { return };
                let Some(server) = self.running(leader) else { return };
                // Keep at least three voters.
                if server.replica.members().iter().filter(|member| !member.learner && member.id != id).count() >= 3 {
                    server.leave(NOBODY, id);
                    self.act(leader);
                    self.after(2 * SECOND, SimEvent::Retired { id });
                }
            }
        }
    }

    /// Lets a new server join.
    pub(super) fn join(&mut self) {
        let id = self.hosts.len() as u64 + 1;
        self.joining = Some(id);
        self.add_host(id);
        self.enroll(id);
    }

    /// Stops a server that has been removed from the cluster.
    pub(super) fn retired(&mut self, id: u64) {
        let Some(leader) = self.leader() else { return };
        let Some(server) = self.running(leader) else { return };
        if server.replica.members().iter().any(|member| member.id == id) {
            return;
        }
        self.tell(format!("s{id} is gone"));
        if let Some(host) = self.hosts.get_mut(&id) {
            (host.is_gone, host.server, host.cursor, host.leading) = (true, None, None, None);
            host.life += 1;
        }
    }

    pub(super) fn free(&mut self, id: u64) {
        if let Some(host) = self.hosts.get(&id) {
            host.disk.with(|platter| platter.is_full = false);
        }
    }

    /// Ends all faults.
    pub(super) fn calm(&mut self) {
        self.tell("calm".to_owned());
        self.is_calmed = true;
        self.network.heal();
        self.month_back();
        self.calm_nodes();
        let ids: Vec<u64> = self.hosts.keys().copied().collect();
        for id in ids {
            self.free(id);
            if let Some(host) = self.hosts.get_mut(&id) {
                (host.slow_until, host.clock_ahead) = (0, 0);
                host.disk.with(|platter| platter.fails_after = None);
            }
            if self.hosts[&id].disk.is_rotten() {
                self.crash(id, false, MS);
            }
            if self.hosts[&id].server.is_none() && !self.hosts[&id].contacts.is_empty() || id == 1 {
                self.start(id);
            }
        }
        // One change of address must heal by itself. After more, the operator names one server to all.
        let running = self.hosts.values().find(|host| host.server.is_some());
        let Some(seed) = running.filter(|_| self.n_moves > 1).map(|host| host.address.clone()) else { return };
        for host in self.hosts.values_mut() {
            host.server.iter().for_each(|server| server.replica.add_seed(seed.clone()));
            host.seed = Some(seed.clone());
        }
    }
}

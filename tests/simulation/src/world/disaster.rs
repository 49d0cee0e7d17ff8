//! The end of a run: a disaster that loses state, and what operators do about it.
//!
//! Acknowledged writes may be lost here, so the checks of the history are over when it begins. What has to hold instead is that
//! nothing which is out of date is obeyed.

use copepod_api::{
    ClusterGeneration, GenerationRelation,
    k8s_openapi::api::core::v1::{ConfigMap, Pod},
};
use copepod_nodes::rules::resume_revision;
use copepod_proto::nodes::Hello;
use copepod_replica::{DamagePolicy, Founder, RaftHalt, recover_on_disk};

use super::*;
use crate::fault_plan::SimDisaster;

/// How long after its last step the cluster has to be in order: longer than the grace period of a pod.
const SETTLED_AFTER: u64 = 60 * SECOND;

#[derive(Clone, Copy, Debug)]
pub enum DisasterStep {
    /// Creates a pod on each node.
    CreatePods,
    /// Writes so many objects, one after the other.
    Write(u32),
    PutBack,
    /// The recovered server is off for a while, and the former ones start meanwhile.
    FormerServersReturn,
    Judge,
}

pub struct Disaster {
    kind: SimDisaster,
    /// The server that it strikes, or that survives it.
    chosen: u64,
    servers: Vec<u64>,
    generation: ClusterGeneration,
    copies: BTreeMap<u64, SimDiskCopy>,
    /// The latest generation from which each node has got a delta.
    obeyed: BTreeMap<usize, ClusterGeneration>,
    pub failure: Option<String>,
}

impl SimWorld {
    pub(super) fn begin_disaster(&mut self, kind: SimDisaster) {
        let Some(leader) = self.leader() else { return self.facts.fail("nobody leads".to_owned()) };
        let Some(replica) = self.running(leader).map(|server| server.replica.clone()) else { return };
        let Some(generation) = replica.generation() else { return };
        let servers: Vec<u64> =
            replica.members().iter().map(|member| member.id).filter(|id| self.running(*id).is_some()).collect();
        let followers: Vec<u64> = servers.iter().copied().filter(|id| *id != leader).collect();
        let chosen = match kind {
            // The founder is the one that might found a cluster again.
            SimDisaster::LostLog => servers[0],
            SimDisaster::OlderServer if !followers.is_empty() => {
                followers[self.dice.below(followers.len() as u64) as usize]
            }
            _ => servers[self.dice.below(servers.len() as u64) as usize],
        };
        self.tell(format!("{kind:?} with s{chosen}"));
        let copies = servers.iter().map(|id| (*id, self.hosts[id].disk.copy())).collect();
        let obeyed = self.links.keys().map(|place| (*place, generation.clone())).collect();
        self.disaster =
            Some(Disaster { kind, chosen, servers: servers.clone(), generation, copies, obeyed, failure: None });
        match kind {
            SimDisaster::LostLog => {
                servers.iter().for_each(|id| self.crash(*id, true, if *id == chosen { SECOND } else { 10 * SECOND }));
                self.hosts[&chosen].disk.lose_all();
            }
            SimDisaster::OlderServer | SimDisaster::OlderCluster => {
                self.after(0, SimEvent::Disaster(DisasterStep::CreatePods));
                self.after(0, SimEvent::Disaster(DisasterStep::Write(3)));
                self.after(3 * SECOND, SimEvent::Disaster(DisasterStep::PutBack));
            }
            SimDisaster::Recovery => {
                servers.iter().for_each(|id| self.crash(*id, true, if *id == chosen { SECOND } else { 21 * SECOND }));
                self.recover(chosen);
                self.after(15 * SECOND, SimEvent::Disaster(DisasterStep::CreatePods));
                self.after(20 * SECOND, SimEvent::Disaster(DisasterStep::FormerServersReturn));
            }
        }
        self.after(40 * SECOND + SETTLED_AFTER, SimEvent::Disaster(DisasterStep::Judge));
    }

    fn recover(&mut self, id: u64) {
        let now = self.time(id);
        let disk = SimDisk::new(SimRng::of(self.plan.seed, 99));
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let founder = Founder { name: name(id), address: host.address.clone() };
        match recover_on_disk(&host.disk, || Ok(disk.clone()), founder, DamagePolicy::Refuse, now) {
            Ok(recovered) => {
                host.disk = disk;
                host.recovered_id = Some(recovered.id);
                host.contacts.clear();
            }
            Err(error) => self.fail_disaster(format!("s{id} cannot be recovered: {error}")),
        }
    }

    pub(super) fn disaster_step(&mut self, step: DisasterStep) {
        let Some(Disaster { kind, chosen, servers, .. }) = &self.disaster else { return };
        let (kind, chosen) = (*kind, *chosen);
        let servers = servers.clone();
        let user = User::system("admin");
        match step {
            DisasterStep::CreatePods => {
                for node in self.nodes.iter().map(|node| node.name.clone()).collect::<Vec<_>>() {
                    // The namespace has a quota, which needs a request.
                    let container = json!({"name": "c", "image": "app:1", "resources": {"requests": {"cpu": "1m"}}});
                    let spec = json!({"nodeName": node, "containers": [container]});
                    let object =
                        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "late-"}, "spec": spec});
                    self.submit_to_leader(Request::of::<Pod>(
                        &user,
                        "default",
                        "",
                        "",
                        RequestAction::Create { object },
                    ));
                }
            }
            DisasterStep::Write(0) => (),
            DisasterStep::Write(n_left) => {
                let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "late-"}});
                self.submit_to_leader(Request::of::<ConfigMap>(
                    &user,
                    "default",
                    "",
                    "",
                    RequestAction::Create { object },
                ));
                self.after(20 * MS, SimEvent::Disaster(DisasterStep::Write(n_left - 1)));
            }
            DisasterStep::PutBack if kind == SimDisaster::OlderServer => self.put_back(chosen),
            DisasterStep::PutBack => {
                servers.into_iter().for_each(|id| self.put_back(id));
                // Some nodes return only when their revisions were used again.
                for place in 0..self.nodes.len() {
                    let until = self.now + self.dice.below(8 * SECOND);
                    self.network.isolate(self.nodes[place].id, until);
                }
                self.after(SECOND, SimEvent::Disaster(DisasterStep::Write(200)));
            }
            DisasterStep::FormerServersReturn => self.crash(chosen, false, 20 * SECOND),
            DisasterStep::Judge => {
                if let Some(wrong) = self.wrong_after_disaster(kind, chosen, &servers) {
                    self.fail_disaster(format!("long after the disaster, {wrong}"));
                }
                self.after(0, SimEvent::End);
            }
        }
    }

    fn submit_to_leader(&mut self, request: Request) {
        let Some(leader) = self.leader() else { return };
        let now = self.time(leader);
        if let Some(server) = self.running(leader) {
            let _ = server.submit(NOBODY, &[request], now);
        }
        self.act(leader);
    }

    fn put_back(&mut self, id: u64) {
        self.crash(id, false, 100 * MS);
        if let Some(copy) = self.disaster.as_mut().and_then(|disaster| disaster.copies.remove(&id)) {
            self.hosts[&id].disk.put_back(copy);
        }
    }

    fn wrong_after_disaster(&mut self, kind: SimDisaster, chosen: u64, servers: &[u64]) -> Option<String> {
        let Some(leader) = self.leader() else { return Some("nobody leads".to_owned()) };
        let view = self.running(leader)?.replica.view();
        for id in servers {
            let Some(replica) = self.running(*id).map(|server| server.replica.clone()) else { continue };
            let halt = replica.halted().borrow().clone();
            match (kind, halt) {
                (SimDisaster::Recovery, Some(RaftHalt::Superseded { .. })) if *id != chosen => (),
                (SimDisaster::Recovery, _) if *id != chosen => {
                    return Some(format!("s{id} does not know that it is superseded"));
                }
                (SimDisaster::OlderServer, Some(halt)) if *id == chosen && halt.can_rejoin() => (),
                (_, Some(halt)) => return Some(format!("s{id} has halted for nothing: {halt}")),
                (_, None) if late_objects(&replica.view()) != late_objects(&view) => {
                    return Some(format!("s{id} runs, and differs from the leader"));
                }
                (_, None) => (),
            }
        }
        self.stray_process(&view)
    }

    /// Checks a server that has started during the disaster.
    pub(super) fn check_cluster_id(&mut self, id: u64) {
        let started = self.running(id).and_then(|server| server.replica.generation());
        let relation =
            started.zip(self.disaster.as_ref()).map(|(started, disaster)| started.relation_to(&disaster.generation));
        if relation == Some(GenerationRelation::OtherCluster) {
            self.fail_disaster(format!("s{id} has founded a second cluster"));
        }
    }

    /// What a server and an agent do when a session begins. Returns the revision to go on from; `None` if either refuses.
    pub(super) fn check_session(&mut self, id: u64, place: usize, revision: u64) -> Option<u64> {
        let mutation = self.plan.mutation;
        let replica = self.running(id)?.replica.clone();
        let Some(own) = replica.generation() else { return Some(revision) };
        let node = &mut self.nodes[place];
        let known = node.generation.clone().filter(|_| mutation != Some(Mutation::ObeyAnyServer));
        match known.map(|known| (known.relation_to(&own), known)) {
            Some((GenerationRelation::Later, by)) => {
                replica.halt(RaftHalt::Superseded { by, witness: node.name.clone() });
                self.act(id);
                return None;
            }
            Some((GenerationRelation::OtherCluster, _)) => return None,
            _ => node.generation = Some(own),
        }
        if mutation == Some(Mutation::TrustRevision) {
            return Some(revision);
        }
        let mark = node.agent.as_ref().map(|agent| agent.mark);
        Some(resume_revision(&Hello { revision, mark, ..Hello::default() }, |revision| replica.time_of(revision)).0)
    }

    /// No node obeys a superseded cluster.
    pub(super) fn check_delta(&mut self, id: u64, place: usize) {
        let Some(sent) = self.running(id).and_then(|server| server.replica.generation()) else { return };
        let Some(disaster) = &mut self.disaster else { return };
        let before = disaster.obeyed.insert(place, sent.clone());
        if before.is_some_and(|before| before.cluster_id != sent.cluster_id || before.number > sent.number) {
            self.fail_disaster(format!("{} obeys s{id}, whose cluster is superseded", self.nodes[place].name));
        }
    }

    pub(super) fn fail_disaster(&mut self, what: String) {
        if let Some(disaster) = &mut self.disaster {
            disaster.failure.get_or_insert(what);
        }
    }
}

/// What was written during the disaster, and is not written any more.
fn late_objects(view: &View) -> Vec<Key> {
    let late = view.objects(&CONFIG_MAPS, None).filter(|object| object.key.name().starts_with("late-"));
    late.map(|object| object.key.clone()).collect()
}

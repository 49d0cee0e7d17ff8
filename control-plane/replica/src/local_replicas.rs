//! Replicas in one process without a network, for tests and benchmarks of them and of what uses them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use copepod_base::{lock, task};

use crate::{RaftMember, Replica, SnapshotDelivery, Transport};

/// The replicas, by id, and which of them are cut off.
#[derive(Default)]
pub struct LocalReplicas(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    replicas: BTreeMap<u64, Replica>,
    cut: BTreeSet<u64>,
}

impl LocalReplicas {
    /// The transport of one of them.
    pub fn transport(self: &Arc<LocalReplicas>, from: u64) -> Arc<dyn Transport> {
        Arc::new(LocalTransport { from, local: self.clone() })
    }

    /// Connects a replica, under the id that it was opened with.
    pub fn add(&self, id: u64, replica: Replica) {
        lock(&self.0).replicas.insert(id, replica);
    }

    pub fn remove(&self, id: u64) -> Option<Replica> {
        lock(&self.0).replicas.remove(&id)
    }

    pub fn get(&self, id: u64) -> Option<Replica> {
        lock(&self.0).replicas.get(&id).cloned()
    }

    pub fn ids(&self) -> Vec<u64> {
        lock(&self.0).replicas.keys().copied().collect()
    }

    /// A leader that is not cut off, with its id.
    pub fn leader(&self) -> Option<(u64, Replica)> {
        let inner = lock(&self.0);
        let mut replicas = inner.replicas.iter().filter(|(id, _)| !inner.cut.contains(id));
        let leader = replicas.find(|(_, replica)| replica.role().borrow().leading);
        leader.map(|(id, replica)| (*id, replica.clone()))
    }

    /// Drops all messages from and to a replica until `heal`.
    pub fn cut(&self, id: u64) {
        lock(&self.0).cut.insert(id);
    }

    pub fn heal(&self, id: u64) {
        lock(&self.0).cut.remove(&id);
    }
}

struct LocalTransport {
    from: u64,
    local: Arc<LocalReplicas>,
}

impl LocalTransport {
    fn reach(&self, to: u64) -> Option<Replica> {
        let inner = lock(&self.local.0);
        let is_cut = inner.cut.contains(&to) || inner.cut.contains(&self.from);
        inner.replicas.get(&to).filter(|_| !is_cut).cloned()
    }
}

impl Transport for LocalTransport {
    fn send(&self, to: &RaftMember, messages: Vec<Bytes>) {
        if let Some(replica) = self.reach(to.id) {
            replica.receive(messages);
        }
    }

    fn send_snapshot(
        &self,
        to: &RaftMember,
        message: Bytes,
        mut data: Box<dyn Read + Send>,
        done: Box<dyn FnOnce(SnapshotDelivery) + Send>,
    ) {
        let replica = self.reach(to.id);
        // Receiving may take long, and the sender must not wait for it.
        let receiving = task::isolated_thread("snapshot receipt", move || {
            done(replica.map_or(SnapshotDelivery::Lost, |replica| {
                SnapshotDelivery::of(&replica.receive_snapshot(message, &mut data))
            }));
        });
        receiving.expect("the process can start a thread");
    }
}

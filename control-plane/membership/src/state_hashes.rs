//! Keeps the hashes of this server's state at the last checkpoints, for the leader to compare.
//!
//! A checkpoint has a hash for each resource, and normally equals the leader's. So the leader sends a digest of each
//! of its own checkpoints, and a server returns only those in full that differ.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use copepod_base::{lock, task};
use copepod_proto::peers::{CheckpointHash, StateHashesReply, StateHashesRequest};
use copepod_replica::{Replica, StateHash, crc32c_append};
use futures::future::BoxFuture;

/// Enough that servers have one in common although one of them is a little behind.
const KEPT: usize = 3;

#[derive(Default)]
pub struct RecentHashes(Mutex<VecDeque<StateHash>>);

impl RecentHashes {
    /// A task of every server.
    pub fn run(self: Arc<Self>, replica: Replica) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let checkpoint = replica.next_checkpoint().await;
                let Ok(hash) = task::blocking("state hash", move || checkpoint.hash()).await else { continue };
                self.add(hash);
            }
        })
    }

    /// Adds a hash. An idle server repeats its last checkpoint, which must not count twice towards a majority.
    fn add(&self, hash: StateHash) {
        let mut hashes = lock(&self.0);
        hashes.retain(|earlier| earlier.index != hash.index);
        if hashes.len() == KEPT {
            hashes.pop_front();
        }
        hashes.push_back(hash);
    }

    /// Returns this server's checkpoints, and the request with which it asks another server for the same.
    pub fn query(&self) -> CheckpointQuery {
        let hashes = lock(&self.0);
        let digests = hashes.iter().map(|hash| (hash.index, digest(hash))).collect();

        CheckpointQuery { own: hashes.iter().map(encode).collect(), request: StateHashesRequest { digests } }
    }

    pub fn reply(&self, request: &StateHashesRequest) -> StateHashesReply {
        let mut reply = StateHashesReply::default();
        for hash in lock(&self.0).iter() {
            if request.digests.get(&hash.index) == Some(&digest(hash)) {
                reply.matching.push(hash.index);
            } else {
                reply.checkpoints.push(encode(hash));
            }
        }
        reply
    }
}

/// A request for checkpoints, with the caller's own checkpoints that it refers to.
pub struct CheckpointQuery {
    pub own: Vec<CheckpointHash>,
    pub request: StateHashesRequest,
}

impl CheckpointQuery {
    /// Returns all checkpoints of the server that sent this reply.
    pub fn checkpoints_in(&self, reply: StateHashesReply) -> Vec<CheckpointHash> {
        let StateHashesReply { mut checkpoints, matching } = reply;
        checkpoints.extend(self.own.iter().filter(|own| matching.contains(&own.index)).cloned());
        checkpoints
    }
}

fn encode(hash: &StateHash) -> CheckpointHash {
    CheckpointHash { index: hash.index, resources: hash.resources.clone().into_iter().collect() }
}

fn digest(hash: &StateHash) -> u32 {
    let mut digest = 0;
    for (resource, checksum) in &hash.resources {
        digest = crc32c_append(digest, resource.as_bytes());
        digest = crc32c_append(digest, &checksum.to_be_bytes());
    }
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each checkpoint is an index with the hash of the pods.
    fn server(checkpoints: [(u64, u32); KEPT]) -> RecentHashes {
        let hashes =
            checkpoints.map(|(index, pods)| StateHash { index, resources: [("pods".to_owned(), pods)].into() });
        RecentHashes(Mutex::new(hashes.into()))
    }

    #[test]
    fn matching_checkpoints_are_left_out_and_the_leader_restores_them() {
        let query = server([(5, 1), (9, 2), (12, 3)]).query();
        let reply = server([(2, 1), (5, 1), (9, 7)]).reply(&query.request);
        assert_eq!(reply.matching, [5]);

        let found: Vec<_> = query.checkpoints_in(reply).iter().map(|it| (it.index, it.resources["pods"])).collect();
        assert_eq!(found, [(2, 1), (9, 7), (5, 1)]);
    }

    #[test]
    fn a_repeated_checkpoint_replaces_its_earlier_hash() {
        let hashes = server([(2, 1), (5, 1), (9, 2)]);
        hashes.add(StateHash { index: 9, resources: [("pods".to_owned(), 7)].into() });
        assert_eq!(hashes.query().own, server([(2, 1), (5, 1), (9, 7)]).query().own);
    }

    #[test]
    fn a_leader_that_sends_no_digests_gets_all_checkpoints() {
        let reply = server([(2, 1), (5, 1), (9, 7)]).reply(&StateHashesRequest::default());
        assert_eq!(reply.checkpoints.len(), KEPT);
    }
}

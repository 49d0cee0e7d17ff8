//! Compares the hashes of the servers' states, and names the servers that differ.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_alerts::{AlertRule, Symptom};
use copepod_api::CollectMap;
use copepod_base::lock;
use copepod_binaries::from_this_build;
use copepod_membership::state_hashes::RecentHashes;
use copepod_proto::peers::{CheckpointHash, peers_client::PeersClient};
use copepod_replica::{RaftMember, Replica};
use copepod_rpc::PeerConnections;
use futures::future::join_all;

use super::server;

const INTERVAL: Duration = Duration::from_secs(10);
const ANSWER_MAX: Duration = Duration::from_secs(2);

pub struct StateComparison {
    own: Arc<RecentHashes>,
    peers: PeerConnections,
    symptoms: Mutex<Vec<Symptom>>,
}

impl StateComparison {
    pub fn new(own: Arc<RecentHashes>, peers: PeerConnections) -> StateComparison {
        StateComparison { own, peers, symptoms: Mutex::default() }
    }

    pub fn current(&self) -> Vec<Symptom> {
        lock(&self.symptoms).clone()
    }

    /// A task of the leader, whose name is `own_name`.
    pub async fn run(&self, replica: &Replica, own_name: &str) {
        loop {
            let members = replica.members();
            let answers = join_all(members.iter().map(|member| self.hashes_of(member, own_name))).await;
            let hashes = members.iter().map(|member| member.name.as_str()).zip(answers).collect_map();
            *lock(&self.symptoms) = compare(&hashes);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Empty for a server that does not answer, or is of a release without hashes.
    async fn hashes_of(&self, member: &RaftMember, own_name: &str) -> Vec<CheckpointHash> {
        let query = self.own.query();
        if member.name == own_name {
            return query.own;
        }

        let mut client = PeersClient::new(self.peers.channel(&member.address));
        match tokio::time::timeout(ANSWER_MAX, client.state_hashes(from_this_build(query.request.clone()))).await {
            Ok(Ok(reply)) => query.checkpoints_in(reply.into_inner()),
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    }
}

/// Judges by the checkpoint that most servers have, and of those the newest. `hashes` has an entry for every member.
fn compare(hashes: &BTreeMap<&str, Vec<CheckpointHash>>) -> Vec<Symptom> {
    let mut by_index: BTreeMap<u64, Vec<(&str, &CheckpointHash)>> = BTreeMap::new();
    for (name, checkpoints) in hashes {
        for checkpoint in checkpoints {
            by_index.entry(checkpoint.index).or_default().push((name, checkpoint));
        }
    }
    let Some(compared) = by_index.values().max_by_key(|servers| servers.len()) else { return Vec::new() };
    let symptoms = compared.iter().filter_map(|(name, own)| {
        let others: Vec<_> = compared.iter().filter(|(_, other)| other != own).collect();
        let is_majority = |hash: &CheckpointHash| compared.iter().filter(|(_, it)| *it == hash).count() > hashes.len() / 2;
        if others.is_empty() || is_majority(own) {
            return None;
        }
        let names: Vec<&str> = others.iter().map(|(name, _)| *name).collect();
        let resources: BTreeSet<&str> = others.iter().flat_map(|(_, other)| differing(own, other)).collect();
        let message = format!(
            "after entry {} of the Raft log, its {} differ from those of {}",
            own.index,
            Vec::from_iter(resources).join(", "),
            names.join(", ")
        );
        let which = match others.iter().any(|(_, other)| is_majority(other)) {
            true => "this server",
            false => "the server that is wrong (no state has a majority: compare these objects on each server)",
        };
        let cure = format!(
            "stop {which}, move `raft` out of its data directory, and start it: it rejoins with the state of the others. Check its \
             memory, and report this as a bug"
        );
        Some(Symptom::new(AlertRule::SERVER_STATE_DIFFERS, server(name), message, &cure))
    });
    symptoms.collect()
}

fn differing<'a>(one: &'a CheckpointHash, other: &'a CheckpointHash) -> impl Iterator<Item = &'a str> {
    let all = one.resources.keys().chain(other.resources.keys());
    all.filter(|name| one.resources.get(*name) != other.resources.get(*name)).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each server has a list of indexes, with the hash of its pods at each.
    fn named(servers: &[&[(u64, u32)]]) -> Vec<String> {
        let checkpoint = |&(index, hash): &(u64, u32)| CheckpointHash {
            index,
            resources: [("pods".to_owned(), hash), ("nodes".to_owned(), 7)].into(),
        };
        let hashes = ["s1", "s2", "s3"].into_iter().zip(servers.iter().map(|it| it.iter().map(checkpoint).collect()));
        compare(&hashes.collect()).into_iter().map(|it| format!("{}: {}", it.object.name, it.text.unwrap().0)).collect()
    }

    #[test]
    fn the_server_that_differs_from_the_majority_is_named() {
        let found = named(&[&[(5, 1), (9, 2)], &[(5, 1), (9, 3)], &[(5, 1), (9, 3)]]);
        assert_eq!(found, ["s1: after entry 9 of the Raft log, its pods differ from those of s2, s3"]);
    }

    #[test]
    fn without_a_majority_all_that_differ_are_named() {
        assert_eq!(named(&[&[(9, 2)], &[(9, 3)], &[]]).len(), 2);
    }

    #[test]
    fn a_server_that_is_behind_or_silent_does_not_differ() {
        assert!(named(&[&[(5, 1), (9, 2)], &[(5, 1)], &[]]).is_empty());
        assert!(named(&[&[(9, 2)], &[(5, 1)], &[(3, 4)]]).is_empty());
    }
}

//! The servers of the cluster that a backup was taken of, and which of them still run.

use std::{collections::HashMap, time::Duration};

use bytes::Bytes;
use copepod_replica::RaftMember;
use futures::future::join_all;

use crate::{key_directory::shared_authorities, pinned_connection::connect_pinned};

/// How long to wait for a server. A machine that is off sends no refusal, so a real recovery waits this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub struct OriginalServers {
    members: Vec<RaftMember>,
    /// Those of the cluster's CAs, of which there are two during a rotation.
    fingerprints: Vec<String>,
}

impl OriginalServers {
    /// `key_files` are the shared files of a key directory.
    pub fn new(members: Vec<RaftMember>, key_files: &HashMap<String, Bytes>) -> OriginalServers {
        OriginalServers { members, fingerprints: copepod_identity::fingerprints(&shared_authorities(key_files)) }
    }

    /// Returns the servers that answer with a certificate of the cluster, so another machine at the same address does
    /// not count. No request is sent.
    pub async fn answering(&self) -> Vec<&RaftMember> {
        let answers = join_all(self.members.iter().map(|member| self.answers(&member.address))).await;
        self.members.iter().zip(answers).filter_map(|(member, answers)| answers.then_some(member)).collect()
    }

    async fn answers(&self, address: &str) -> bool {
        let connect = |fingerprint| tokio::time::timeout(ANSWER_TIMEOUT, connect_pinned(address, fingerprint));
        let attempts = join_all(self.fingerprints.iter().map(String::as_str).map(connect)).await;
        attempts.iter().any(|attempt| matches!(attempt, Ok(Ok(_))))
    }
}

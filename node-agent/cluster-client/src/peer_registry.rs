//! Asks the leader which other nodes are alive, and has it publish this node's fallbacks and plain peers.

use std::{collections::BTreeSet, time::Duration};

use copepod_interfaces::{BackendError, PeerRegistry};
use copepod_proto::nodes::{CheckPeersReply, CheckPeersRequest, nodes_client::NodesClient};

use crate::api_client::ApiClient;

const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Fails without a session.
async fn call(api: &ApiClient, request: CheckPeersRequest) -> Result<CheckPeersReply, BackendError> {
    let channel = api.channel().ok_or_else(|| BackendError("the agent is not connected".to_owned()))?;
    match tokio::time::timeout(ANSWER_MAX, NodesClient::new(channel).check_peers(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(BackendError(status.to_string())),
        Err(_) => Err(BackendError("the leader does not answer".to_owned())),
    }
}

#[tonic::async_trait]
impl PeerRegistry for ApiClient {
    async fn alive(&self, silent: Vec<String>) -> Result<BTreeSet<String>, BackendError> {
        let reply = call(self, CheckPeersRequest { silent, ..CheckPeersRequest::default() }).await?;
        Ok(reply.alive.into_iter().collect())
    }

    async fn publish_fallbacks(&self, fallbacks: BTreeSet<String>) -> Result<(), BackendError> {
        let fallbacks = fallbacks.into_iter().collect();
        call(self, CheckPeersRequest { sets_fallbacks: true, fallbacks, ..Default::default() }).await.map(drop)
    }

    async fn publish_plain_peers(&self, peers: BTreeSet<String>) -> Result<(), BackendError> {
        let plain_peers = peers.into_iter().collect();
        call(self, CheckPeersRequest { sets_plain_peers: true, plain_peers, ..Default::default() }).await.map(drop)
    }
}

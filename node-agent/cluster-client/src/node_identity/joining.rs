//! Gets the node's first certificate, with a join token.

use std::{sync::Arc, time::Duration};

use copepod_identity::JoinTokens;
use copepod_interfaces::{AgentConnectionState, AgentError};
use copepod_proto::{
    LEADER, NODE_KEY_ENDED,
    nodes::{JoinReply, JoinRequest, nodes_client::NodesClient},
};
use tokio::sync::watch;
use tonic::Code;

use super::{
    dialing::connect,
    files::IdentityFiles,
    settings::{NodeJoinSettings, source},
};
use crate::connection::CONNECT_MAX;

/// The pause before a join is tried again.
const AGAIN: Duration = Duration::from_secs(1);

/// The time limit of one request.
pub(super) const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Returns the node's key, and the certificate for it.
pub(super) async fn join(
    config: &NodeJoinSettings,
    files: &IdentityFiles,
    state: &watch::Sender<AgentConnectionState>,
) -> Result<(String, JoinReply), AgentError> {
    let hint = "set --server and --token (create a token with `copepod token create`)";
    let configured = config
        .server
        .as_deref()
        .ok_or_else(|| AgentError::Join(format!("this node has not joined a cluster: {hint}")))?;
    let text = config.token.as_deref().ok_or_else(|| AgentError::Join(format!("this node has no token: {hint}")))?;
    let token = JoinTokens::parse(text).map_err(|error| AgentError::Join(error.to_string()))?;
    let tls = copepod_identity::pinned_client_config(&token.fingerprint)
        .map_err(|error| AgentError::Join(error.to_string()))?;
    let tls = Arc::new(tls);
    let mut key_pem = files.key_for_joining()?;
    let mut server = configured.to_owned();
    loop {
        let certificate_request = request(&key_pem, &config.name).map_err(AgentError::Join)?;
        let asked = async {
            let channel = connect(&server, source(config), tls.clone(), CONNECT_MAX)
                .await
                .map_err(|failure| tonic::Status::unavailable(failure.why))?;
            let request = JoinRequest {
                token: text.to_owned(),
                node_name: config.name.clone(),
                certificate_request,
                knows_networks: copepod_api::Gate::ImpliedCapabilities.is_needed(),
            };
            NodesClient::new(channel).join(copepod_binaries::from_this_build(request)).await
        };
        let asked = tokio::time::timeout(ANSWER_MAX, asked).await;
        let status = match asked {
            Ok(Ok(reply)) => return Ok((key_pem, reply.into_inner())),
            Ok(Err(status)) => status,
            Err(_) => tonic::Status::unavailable("no response"),
        };
        if status.metadata().contains_key(NODE_KEY_ENDED) {
            key_pem = files.replace_key()?;
            continue;
        }
        if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument) {
            return Err(AgentError::Join(format!("server {server} refused the node: {}", status.message())));
        }
        // Only the leader accepts some tokens.
        let leader = status.metadata().get(LEADER).and_then(|leader| leader.to_str().ok());
        if let Some(leader) = leader.filter(|leader| server == configured && *leader != server) {
            server = leader.to_owned();
            continue;
        }
        tracing::warn!(
            server,
            reason = status.message(),
            "failed to join the cluster; will retry. If that server is gone for good, restart the agent with --server \
             and --token for another one (`copepod token create`)"
        );
        let failed = AgentConnectionState::Joining(format!("{server}: {}", status.message()));
        if *state.borrow() != failed {
            state.send_replace(failed);
        }
        server = configured.to_owned();
        tokio::time::sleep(AGAIN).await;
    }
}

/// A certificate signing request. The server decides about the content of the certificate; the subject is only for
/// people who read the request.
pub(super) fn request(key_pem: &str, name: &str) -> Result<String, String> {
    let key = rcgen::KeyPair::from_pem(key_pem).map_err(|error| format!("the node's key: {error}"))?;
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, format!("system:node:{name}"));
    let request = params.serialize_request(&key).map_err(|error| error.to_string())?;
    request.pem().map_err(|error| error.to_string())
}

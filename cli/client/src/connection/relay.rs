//! Reaches a particular server through the kubeconfig's address.
//!
//! Behind a load balancer, each connection may lead to another server. So the client first asks which server it has
//! reached. If that is not the wanted one, it has the same connection relayed, and runs TLS again inside it.

use bytes::Bytes;
use copepod_api::percent_encoding::encode;
use copepod_identity::SERVER_NAME;
use copepod_transport::Stream;
use http::{Method, Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::Deserialize;

use super::{Client, KeepAliveConnection, SERVER_STATUS_PATH, built};
use crate::error::{CliError, CliResult, ErrorContext};

/// A TLS connection to the server that a client is for.
pub(super) enum ServerLink {
    Unused(Box<dyn Stream>),
    /// The connection has already carried a request.
    Http(KeepAliveConnection),
}

/// The part of a server's status that decides how to reach a member.
#[derive(Deserialize)]
struct ReachedServer {
    name: String,
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    name: String,
}

impl Client {
    /// Returns a client whose requests the named server answers. It needs an administrator's certificate, but no quorum.
    pub fn member(&self, name: &str) -> Client {
        Client { member: Some(name.to_owned()), idle: None, ..self.clone() }
    }

    /// Returns a client for the server that leads now, or for any server if none does.
    pub async fn leader(&self) -> CliResult<Client> {
        let status = self.get(SERVER_STATUS_PATH).await??;
        Ok(status["leader"]["name"].as_str().map_or_else(|| self.clone(), |name| self.member(name)))
    }

    /// Describes the other end of a connection, for error messages.
    pub(super) fn peer(&self) -> String {
        match &self.member {
            Some(name) => format!("{name} through {}", self.address()),
            None => self.address().to_owned(),
        }
    }

    pub(super) async fn link(&self) -> CliResult<ServerLink> {
        let stream = self.dial().await?;
        match &self.member {
            Some(name) => Box::pin(self.link_to_member(stream, name)).await,
            None => Ok(ServerLink::Unused(stream)),
        }
    }

    async fn link_to_member(&self, stream: Box<dyn Stream>, name: &str) -> CliResult<ServerLink> {
        let mut connection = self.start_http(stream).await?;
        let status = connection.call(Method::GET, SERVER_STATUS_PATH).await??;
        let reached: ReachedServer = serde_json::from_value(status).context("the server's status")?;

        // hyper refuses the next request until its task has finished with this response.
        connection.sender.ready().await.map_err(|error| self.broken(&error))?;
        if reached.name == name {
            return Ok(ServerLink::Http(connection));
        }

        if reached.members.iter().all(|member| member.name != name) {
            return Err(
                CliError::new(format!("server {name:?} not found")).hint("`copepod server list` shows the names")
            );
        }
        Ok(ServerLink::Unused(self.relay(connection, name).await?))
    }

    async fn relay(&self, mut connection: KeepAliveConnection, name: &str) -> CliResult<Box<dyn Stream>> {
        let request = Request::get(format!("/copepod/v1/servers/{}/relay", encode(name)))
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "copepod-relay");
        let response = connection.request(built(request, Bytes::new())?).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            self.answer(response).await??;
            return Err(CliError::new(format!("{} did not relay the connection to {name}", self.address())));
        }

        // The kubeconfig's host name may be in the first server's certificate only.
        let relayed = hyper::upgrade::on(response).await.map_err(|error| self.broken(&error))?;
        self.start_tls(Box::new(TokioIo::new(relayed)), SERVER_NAME).await
    }
}

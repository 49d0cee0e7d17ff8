//! Passes the console's requests on to the API server, with the credentials of the kubeconfig.

use copepod_api::percent_encoding::decode;
use copepod_transport::{
    http1,
    pool::{self, PooledClient},
};
use futures::{SinkExt, StreamExt};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri,
    header::{
        ACCEPT, ACCEPT_ENCODING, CONNECTION, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
        SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, TRANSFER_ENCODING, UPGRADE, USER_AGENT,
    },
};
use http_body_util::{BodyExt, Either, Empty, Full};
use hyper::{body::Incoming, upgrade::OnUpgrade};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::rt::TokioIo;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Message, handshake::derive_accept_key, protocol::Role},
};

use super::{ConsoleResponse, refusal};
use crate::{connection::Client, error::CliResult};

/// Reads a response that does not end, as watches and logs have, over a WebSocket: `?path=…&accept=…`. A browser opens
/// only six connections for requests to one port without TLS, and each watch would keep one.
pub const STREAM: &str = "/console/stream";

/// What the API needs to know of a request.
const FORWARDED_HEADERS: [HeaderName; 4] = [ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, USER_AGENT];

/// The same of one that becomes a WebSocket.
const UPGRADE_HEADERS: [HeaderName; 5] =
    [CONNECTION, UPGRADE, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, SEC_WEBSOCKET_PROTOCOL];

pub struct ApiForwarder {
    client: Client,
    /// All requests share one connection, if the server speaks HTTP/2.
    requests: PooledClient,
    /// HTTP/2 has no upgrades.
    upgrades: PooledClient,
}

impl ApiForwarder {
    pub fn new(client: &Client) -> CliResult<ApiForwarder> {
        let connector = || -> CliResult<_> {
            let (tls, name) = client.tls()?;
            let builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_only();
            Ok(builder.with_server_name_resolver(FixedServerNameResolver::new(name)))
        };
        Ok(ApiForwarder {
            client: client.clone(),
            requests: PooledClient::new(connector()?.enable_http1().enable_http2().wrap_connector(client.connector()?)),
            upgrades: PooledClient::new(connector()?.enable_http1().wrap_connector(client.connector()?)),
        })
    }

    pub async fn answer(&self, request: Request<Incoming>) -> ConsoleResponse {
        if request.uri().path() == STREAM {
            return self.stream(request).await;
        }
        if request.headers().contains_key(UPGRADE) {
            return self.upgrade(request).await;
        }
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let (parts, body) = request.into_parts();
        let passed_on = self.request(parts.method, &path, (&parts.headers, &FORWARDED_HEADERS), body);
        match self.requests.request(passed_on).await {
            Ok(mut response) => {
                // These are about the connection to the server.
                response.headers_mut().remove(CONNECTION);
                response.headers_mut().remove(TRANSFER_ENCODING);
                response.map(Either::Right)
            }
            Err(error) => self.unreachable(&error),
        }
    }

    /// A request to the server, with those of the headers that have these names.
    fn request<B>(
        &self,
        method: Method,
        path: &str,
        (headers, names): (&HeaderMap, &[HeaderName]),
        body: B,
    ) -> Request<B> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        // The parts were parsed before, so the whole can be parsed, too.
        *request.uri_mut() = format!("https://{}{path}", self.client.address()).parse::<Uri>().unwrap_or_default();
        for name in names {
            request.headers_mut().extend(headers.get_all(name).iter().map(|value| (name.clone(), value.clone())));
        }
        // A credential plugin renews its token here. Without a token, the server refuses the request.
        if let Err(error) = self.client.prepare(request.headers_mut()) {
            eprintln!("{error}");
        }
        request
    }

    fn unreachable(&self, error: &pool::Error) -> ConsoleResponse {
        // The probe makes the client fail over, so the browser's next request goes to a server that answers.
        let client = self.client.clone();
        tokio::spawn(async move { client.is_reachable().await });

        let cause = std::error::Error::source(error).map(|cause| format!(": {cause}")).unwrap_or_default();
        refusal(StatusCode::BAD_GATEWAY, &format!("cannot connect to the server {}{cause}", self.client.address()))
    }

    /// Connects the browser's WebSocket with one to the server.
    async fn upgrade(&self, mut request: Request<Incoming>) -> ConsoleResponse {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let near = hyper::upgrade::on(&mut request);
        let passed_on = self.request(Method::GET, &path, (request.headers(), &UPGRADE_HEADERS), Empty::new());
        let mut response = match self.upgrades.request(passed_on).await {
            Ok(response) => response,
            Err(error) => return self.unreachable(&error),
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            http1::splice(near, hyper::upgrade::on(&mut response));
        }
        response.map(Either::Right)
    }

    async fn stream(&self, mut request: Request<Incoming>) -> ConsoleResponse {
        let query = request.uri().query().unwrap_or_default();
        let value = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let (path, accept) = (value("path").and_then(decode), value("accept").and_then(decode));
        let path = path.filter(|path| path.starts_with('/') && path.parse::<Uri>().is_ok());
        let key = request.headers().get(SEC_WEBSOCKET_KEY).map(|key| derive_accept_key(key.as_bytes()));
        let (Some(path), Some(Ok(key))) = (path, key.map(HeaderValue::try_from)) else {
            return refusal(StatusCode::BAD_REQUEST, "expected a WebSocket request with an API path");
        };
        let mut passed_on = self.request(Method::GET, &path, (request.headers(), &[USER_AGENT]), Empty::new());
        let accept = accept.and_then(|accept| HeaderValue::try_from(accept).ok());
        passed_on.headers_mut().extend(accept.map(|accept| (ACCEPT, accept)));
        let response = self.requests.request(passed_on).await;
        let response = response.map_or_else(|error| self.unreachable(&error), |response| response.map(Either::Right));

        tokio::spawn(send(hyper::upgrade::on(&mut request), response));
        let mut switched = Response::new(Either::Left(Full::default()));
        *switched.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = [
            (CONNECTION, HeaderValue::from_static("Upgrade")),
            (UPGRADE, HeaderValue::from_static("websocket")),
            (SEC_WEBSOCKET_ACCEPT, key),
        ];
        switched.headers_mut().extend(headers);
        // A browser that proposes protocols wants one of them.
        if let Some(protocol) = request.headers().get(SEC_WEBSOCKET_PROTOCOL) {
            switched.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, protocol.clone());
        }
        switched
    }
}

/// Sends a body as binary messages. That of a refusal is one text.
async fn send(upgrade: OnUpgrade, response: ConsoleResponse) {
    let Ok(connection) = upgrade.await else { return };
    let mut socket = WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, None).await;
    let is_good = response.status().is_success();
    let mut body = response.into_body();
    if !is_good {
        let text = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let _ = socket.send(Message::text(String::from_utf8_lossy(&text).into_owned())).await;
    } else {
        loop {
            tokio::select! {
                frame = body.frame() => {
                    let Some(Ok(frame)) = frame else { break };
                    let data = frame.into_data().unwrap_or_default();
                    if !data.is_empty() && socket.send(Message::Binary(data)).await.is_err() {
                        return;
                    }
                }
                // The page only ever closes it.
                said = socket.next() => if !matches!(said, Some(Ok(Message::Ping(_) | Message::Pong(_)))) { break },
            }
        }
    }
    let _ = socket.close(None).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_decoded() {
        assert_eq!(decode("%2Fapi%2fv1?x=a%26b").as_deref(), Some("/api/v1?x=a&b"));
        for wrong in ["%2", "%", "%zz", "%ff"] {
            assert_eq!(decode(wrong), None, "{wrong}");
        }
    }
}

//! Commands in containers and connections to ports of pods: `/run`, `/exec`, `/attach` and `/portForward`.
//!
//! The agent answers the first one itself. The others upgrade the connection to one of the streaming protocols of the
//! API server. So they are forwarded to a server, which requests the streams from this same node: only one component
//! implements those protocols. The server sees a request of the node, which may do everything in its own pods.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use copepod_api::{Status, percent_encoding::encode};
use copepod_base::task;
use copepod_cluster_client::{ServerTlsStream, collection};
use copepod_identity::SERVER_NAME;
use copepod_pod_workers::WorkerHandle;
use copepod_transport::http1;
use http::{
    HeaderName, Method, Request, Response, StatusCode,
    header::{CONNECTION, HOST, UPGRADE},
};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Pod;

use super::{KubeletApi, KubeletResponseBody, request::KubeletRequest, typed};

/// The time limit of a command of `/run`: the client waits for all of its output.
const RUN_MAX: Duration = Duration::from_secs(600);

/// How long connecting to one server may take.
const DIAL_MAX: Duration = Duration::from_secs(2);

/// The prefix of the headers that negotiate a protocol. They are forwarded in addition to those about the connection.
const PASSED_ON: &str = "sec-websocket-";
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// The requested action and its pod.
struct CommandRequest<'a> {
    what: &'a str,
    namespace: &'a str,
    pod: &'a str,
    uid: &'a str,
    container: &'a str,
}

impl<'a> CommandRequest<'a> {
    fn of(kubelet_request: &'a KubeletRequest) -> Result<CommandRequest<'a>, Status> {
        let path: Vec<&str> = kubelet_request.path.iter().map(String::as_str).collect();
        let (what, namespace, pod, uid, container) = match path[..] {
            ["portForward", namespace, pod] => ("portforward", namespace, pod, "", ""),
            ["portForward", namespace, pod, uid] => ("portforward", namespace, pod, uid, ""),
            [what @ ("run" | "exec" | "attach"), namespace, pod, container] => (what, namespace, pod, "", container),
            [what @ ("run" | "exec" | "attach"), namespace, pod, uid, container] => {
                (what, namespace, pod, uid, container)
            }
            _ => return Err(Status::new(404, "NotFound", "404 page not found")),
        };
        Ok(CommandRequest { what, namespace, pod, uid, container })
    }

    /// The same request at the API server, where some query parameters have other names.
    fn path(&self, kubelet_request: &KubeletRequest) -> String {
        let mut query = Vec::new();
        if !self.container.is_empty() {
            query.push(format!("container={}", encode(self.container)));
        }
        for (name, value) in kubelet_request.query() {
            let name = match name {
                "input" => "stdin",
                "output" => "stdout",
                "error" => "stderr",
                "port" => "ports",
                other => other,
            };
            query.push(format!("{}={}", encode(name), encode(value)));
        }
        let pods = collection::<Pod>(Some(&encode(self.namespace))).url_path;
        format!("{pods}/{}/{}?{}", encode(self.pod), self.what, query.join("&"))
    }
}

pub async fn answer(
    api: &Arc<KubeletApi>,
    request: &mut Request<Incoming>,
    kubelet_request: &KubeletRequest,
) -> Result<Response<KubeletResponseBody>, Status> {
    let wish = CommandRequest::of(kubelet_request)?;
    let handle = api.streams.find(wish.namespace, wish.pod, wish.uid)?;
    if wish.what == "run" {
        return run(api, &handle, &wish, kubelet_request).await;
    }
    if !request.headers().contains_key(UPGRADE) {
        return Err(Status::bad_request("Upgrade request required"));
    }
    let client = hyper::upgrade::on(&mut *request);
    let mut passed_on =
        Request::builder().method(request.method()).uri(wish.path(kubelet_request)).header(HOST, SERVER_NAME);
    for (name, value) in request.headers() {
        let is_agreed = name.as_str().starts_with(PASSED_ON) || [CONNECTION, UPGRADE, STREAM_PROTOCOL].contains(name);
        if is_agreed {
            passed_on = passed_on.header(name, value);
        }
    }
    let passed_on = passed_on.body(Empty::<Bytes>::new()).map_err(Status::internal)?;
    let mut answered = send(api, passed_on).await?;
    if answered.status() == StatusCode::SWITCHING_PROTOCOLS {
        http1::splice(client, hyper::upgrade::on(&mut answered));
        let (parts, _) = answered.into_parts();
        return Ok(Response::from_parts(parts, super::whole("")));
    }
    Ok(answered.map(|body| body.map_err(std::io::Error::other).boxed_unsync()))
}

/// The response of the first server that can be reached.
async fn send(api: &KubeletApi, request: Request<Empty<Bytes>>) -> Result<Response<Incoming>, Status> {
    let failed = |why: String| Status::unavailable(format!("no server is available to relay the streams: {why}"));
    let dial = &api.dial;
    let mut last = "no server is known".to_owned();
    for server in dial.servers() {
        let line: ServerTlsStream = match tokio::time::timeout(DIAL_MAX, dial.open(&server)).await {
            Ok(Ok(line)) => line,
            Ok(Err(why)) => {
                last = format!("{server}: {why}");
                continue;
            }
            Err(_) => {
                last = format!("{server}: no response");
                continue;
            }
        };
        let shaken = http1::handshake(line).await;
        let (mut sender, connection) = shaken.map_err(|error| failed(error.to_string()))?;
        task::isolated("kubelet API connection", connection);
        return sender.send_request(request).await.map_err(|error| failed(error.to_string()));
    }
    Err(failed(last))
}

/// Runs a command and returns its output.
async fn run(
    api: &KubeletApi,
    handle: &WorkerHandle,
    wish: &CommandRequest<'_>,
    kubelet_request: &KubeletRequest,
) -> Result<Response<KubeletResponseBody>, Status> {
    if kubelet_request.method != Method::POST {
        return Err(Status::new(405, "MethodNotAllowed", "running a command requires POST"));
    }
    let command: Vec<String> =
        kubelet_request.get("cmd").unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    if command.is_empty() {
        return Err(Status::bad_request("cmd: Required value: the command to run"));
    }
    let run = handle.view.borrow().runs.get(wish.container).filter(|run| run.running).cloned();
    let run = run.ok_or_else(|| Status::new(404, "NotFound", format!("container not found ({:?})", wish.container)))?;
    let output = api.streams.run(&run.id, &command, RUN_MAX).await?;
    let mut response = typed("text/plain; charset=utf-8", output.output);
    if output.exit_code != 0 {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_asked_for_where_the_api_server_has_them() {
        let path = |uri: &str| {
            let asked = KubeletRequest::of(&Request::get(uri).body(()).unwrap()).unwrap();
            CommandRequest::of(&asked)
                .map(|wish| format!("{} {}", wish.uid, wish.path(&asked)))
                .map_err(|refusal| refusal.code())
        };
        let words = " /api/v1/namespaces/d/pods/w/exec?container=c&command=ls&command=a%20b&stdin=1&stdout=1&tty=1";
        assert_eq!(path("/exec/d/w/c?command=ls&command=a+b&input=1&output=1&tty=1").unwrap(), words);
        assert_eq!(
            path("/attach/d/w/u/c?error=1").unwrap(),
            "u /api/v1/namespaces/d/pods/w/attach?container=c&stderr=1"
        );
        assert_eq!(path("/portForward/d/w?port=80").unwrap(), " /api/v1/namespaces/d/pods/w/portforward?ports=80");
        assert_eq!([path("/exec/d/w"), path("/exec")], [Err(404), Err(404)]);
    }
}

//! Runs probes and lifecycle hooks: HTTP, TCP and gRPC from the node, and commands in the container.

mod grpc;
mod http;
pub mod site;

use std::time::Duration;

use copepod_cluster_client::EventRecorder;
use copepod_host::NodeInfo;
use copepod_interfaces::{PodRef, RuntimeBackend};
use k8s_openapi::{
    api::core::v1::{Container, ExecAction, HTTPGetAction, LifecycleHandler, Probe},
    apimachinery::pkg::util::intstr::IntOrString,
};
use tokio::time::timeout;

use self::http::{ProbeHttpError, ProbeResponse, ProbeUrl, dial};
use crate::{saved_values, secret_masks::mask_output};

/// How much output of a probe or hook is included in events.
const SAID_MAX_CHARS: usize = 300;

/// A running container, and how it is reached.
pub struct RunningContainer<'a> {
    pub node: &'a NodeInfo,
    pub runtime: &'a dyn RuntimeBackend,
    pub events: &'a EventRecorder,
    pub pod: &'a PodRef,
    pub wanted: &'a Container,
    pub id: &'a str,
    pub ips: &'a [String],
}

/// The result of a probe.
#[derive(Debug, PartialEq, Eq)]
pub enum ContainerProbeResult {
    Passed,
    /// Counts as passed, but with an event.
    Warned(String),
    Failed(String),
}

impl ContainerProbeResult {
    fn of(asked: Result<(), String>) -> ContainerProbeResult {
        asked.map_or_else(|why| ContainerProbeResult::Failed(shortened(&why)), |()| ContainerProbeResult::Passed)
    }
}

fn shortened(said: &str) -> String {
    said.trim().chars().take(SAID_MAX_CHARS).collect()
}

/// Runs a probe.
pub async fn probe(of: &RunningContainer<'_>, probe: &Probe) -> ContainerProbeResult {
    // The time limit is enforced here as well, so that the agent does not depend on the probe's own.
    let limit = copepod_pods::probe::timeout(probe).unsigned_abs();
    if let Some(exec) = &probe.exec {
        // The runtime enforces the limit of commands itself. This one is a little longer, so that the runtime can
        // report it.
        let outcome = timeout(limit + Duration::from_millis(500), run(of, exec, limit)).await;
        let late = || Err(format!("command timed out after {} s", limit.as_secs()));
        return ContainerProbeResult::of(outcome.unwrap_or_else(|_| late()));
    }
    if let Some(http) = &probe.http_get {
        let (target, headers) = match request(of, http) {
            Ok(request) => request,
            Err(why) => return ContainerProbeResult::Failed(why),
        };
        let late = || ProbeHttpError::Other("context deadline exceeded while awaiting headers".into());
        let outcome = timeout(limit, http::get(&target, &headers)).await.unwrap_or_else(|_| Err(late()));
        return match outcome {
            Ok(ProbeResponse { code: 200..=299, .. }) => ContainerProbeResult::Passed,
            Ok(ProbeResponse { code: 300..=399, body }) => {
                let body = mask_output(of.node, of.pod, &body);
                ContainerProbeResult::Warned(shortened(&format!("Probe terminated redirects, Response body: {body}")))
            }
            Ok(ProbeResponse { code, .. }) => {
                ContainerProbeResult::Failed(format!("HTTP probe failed with statuscode: {code}"))
            }
            Err(why) => ContainerProbeResult::Failed(shortened(&request_failure(of, &target, &why))),
        };
    }
    let attempt = async {
        if let Some(tcp) = &probe.tcp_socket {
            let (host, port) = (host(of, tcp.host.as_deref())?, port(of.wanted, &tcp.port)?);
            return dial(host, port).await.map(drop);
        }
        match &probe.grpc {
            Some(grpc) => grpc::health(grpc, host(of, None)?).await.map_err(|why| mask_output(of.node, of.pod, &why)),
            None => Ok(()),
        }
    };
    let late = || Err(format!("no response within {} s", limit.as_secs()));
    ContainerProbeResult::of(timeout(limit, attempt).await.unwrap_or_else(|_| late()))
}

/// Runs a hook with a time limit, if there is one. Without a limit, the hook is cancelled when its container ends.
pub async fn run_hook(
    of: &RunningContainer<'_>,
    handler: &LifecycleHandler,
    limit: Option<Duration>,
) -> Result<(), String> {
    let work = async {
        if let Some(exec) = &handler.exec {
            return run(of, exec, limit.unwrap_or_default()).await;
        }
        if let Some(http) = &handler.http_get {
            return send_http_hook(of, http).await;
        }
        if let Some(sleep) = &handler.sleep {
            tokio::time::sleep(Duration::from_secs(sleep.seconds.max(0).unsigned_abs())).await;
            return Ok(());
        }
        Err("the hook has no action; use exec, httpGet or sleep".to_owned())
    };
    match limit {
        Some(limit) => {
            timeout(limit, work).await.unwrap_or_else(|_| Err(format!("timed out after {} s", limit.as_secs())))
        }
        None => tokio::select! {
            biased;
            done = work => done,
            () = end(of) => Err("the container exited first".to_owned()),
        },
    }
}

/// Returns when the container ends; never, if the runtime cannot tell.
async fn end(of: &RunningContainer<'_>) {
    if of.runtime.wait(of.id).await.is_err() {
        std::future::pending().await
    }
}

/// Runs a command in the container. The error is its output.
async fn run(of: &RunningContainer<'_>, exec: &ExecAction, limit: Duration) -> Result<(), String> {
    let values = saved_values::load(of.node, of.pod, of.wanted);
    let values = values.map_err(|error| format!("reading the values of the command: {error}"))?;
    let command = values.expand(of.wanted, exec.command.as_deref().unwrap_or_default())?;

    // The values of the command itself are hidden even if they are too short for the mask.
    let hide = |text: &str| values.hide(&mask_output(of.node, of.pod, text));
    let output = of.runtime.exec(of.id, &command, limit).await.map_err(|error| hide(&error.0))?;
    match output.exit_code {
        0 => Ok(()),
        code if output.output.trim().is_empty() => Err(format!("command exited with {code}")),
        _ => Err(shortened(&hide(&output.output))),
    }
}

/// Sends the request of an HTTP hook. As with kubelets, any response counts as success.
async fn send_http_hook(of: &RunningContainer<'_>, http: &HTTPGetAction) -> Result<(), String> {
    let (target, headers) = request(of, http)?;
    let mut response = http::get(&target, &headers).await;
    if response == Err(ProbeHttpError::Plain) {
        // Old kubelets ignored the scheme and always used plain HTTP, and some pods still rely on that. Credentials are
        // not sent without TLS.
        let plain = ProbeUrl { is_tls: false, ..target.clone() };
        let harmless = headers.into_iter().filter(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        response = http::get(&plain, &harmless.collect::<Headers>()).await;
        if response.is_ok() {
            let text = format!(
                "request to HTTPS lifecycle hook {}:{} got HTTP response, retry with HTTP succeeded",
                target.host, target.port
            );
            of.events.warning(of.pod, None, "LifecycleHTTPFallback", text);
        }
    }
    response.map(drop).map_err(|why| request_failure(of, &target, &why))
}

/// The error may quote a redirect or a malformed response.
fn request_failure(of: &RunningContainer<'_>, target: &ProbeUrl, why: &ProbeHttpError) -> String {
    mask_output(of.node, of.pod, &format!("Get \"{target}\": {why}"))
}

type Headers = Vec<(String, String)>;

/// The URL and the additional headers of a request.
fn request(of: &RunningContainer<'_>, http: &HTTPGetAction) -> Result<(ProbeUrl, Headers), String> {
    let is_tls = http.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    let (host, port) = (host(of, http.host.as_deref())?, port(of.wanted, &http.port)?);
    let headers = http.http_headers.iter().flatten().map(|header| (header.name.clone(), header.value.clone()));
    Ok((ProbeUrl::new(is_tls, host, port, http.path.as_deref().unwrap_or_default()), headers.collect()))
}

fn port(wanted: &Container, port: &IntOrString) -> Result<u16, String> {
    match port {
        IntOrString::Int(number) => {
            u16::try_from(*number).ok().filter(|n| *n > 0).ok_or_else(|| format!("invalid port {number}"))
        }
        IntOrString::String(name) => {
            let named = wanted.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            let number = named.map(|port| port.container_port).or_else(|| name.parse().ok());
            number
                .and_then(|number| u16::try_from(number).ok())
                .ok_or_else(|| format!("the container has no port named {name:?}"))
        }
    }
}

fn host<'a>(of: &RunningContainer<'a>, requested: Option<&'a str>) -> Result<&'a str, String> {
    requested
        .filter(|host| !host.is_empty())
        .or(of.ips.first().map(String::as_str))
        .ok_or_else(|| "the pod has no IP address yet".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_may_be_named() {
        let wanted: Container =
            serde_json::from_value(serde_json::json!({"name": "a", "ports": [{"name": "web", "containerPort": 80}]}))
                .unwrap();
        assert_eq!(port(&wanted, &IntOrString::String("web".into())), Ok(80));
        assert_eq!(port(&wanted, &IntOrString::String("8080".into())), Ok(8080));
        assert!(port(&wanted, &IntOrString::String("no".into())).is_err());
        assert!(port(&wanted, &IntOrString::Int(0)).is_err());
    }
}

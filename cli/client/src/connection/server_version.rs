//! Refuses a Copepod server that is too old for this client, or whose cluster level is too low.
//!
//! A server reports the level in a header of each response, so the check is free for a command that reads before it
//! writes. If a change comes first, or the header is missing, the client asks. Kubernetes always passes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use copepod_api::{ClusterLevel, transactions::APPLY_PATH};
use copepod_upgrades::{LEVEL_HEADER, precedes_previous_release};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use super::{Client, KeepAliveConnection, built};
use crate::{
    error::{CliError, CliResult, FailureCause},
    output::printable,
};

const VERSION_PATH: &str = "/version";

/// What `copepod version` and `copepod upgrade` use. They are the way out for a cluster that is refused.
const UNCHECKED_PATHS: [&str; 2] = [VERSION_PATH, "/copepod/v1/upgrade"];

/// The prefixes of POST requests that any server answers without a leader, and that mean the same at every level.
const LEADERLESS_PATHS: [&str; 3] = ["/copepod/v1/audit", "/copepod/v1/log-level", "/copepod/v1/servers/"];

/// How long a request that may work without a leader waits for the check. The level comes from the leader.
const BRIEF_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct ServerCheck {
    has_passed: AtomicBool,
    /// Whether a brief check got no answer. Only changes that need a leader try again.
    is_postponed: AtomicBool,
}

impl Client {
    /// Returns a client that accepts a server of any version.
    pub(super) fn without_version_check(&self) -> Client {
        let passed = ServerCheck { has_passed: true.into(), ..ServerCheck::default() };
        Client { server_check: Arc::new(passed), ..self.clone() }
    }

    /// Checks the server on a connection of its own, unless it has passed already.
    pub(super) async fn check_server(&self) -> CliResult {
        if self.accepts_server() {
            return Ok(());
        }
        Box::pin(async { self.start_http(self.dial().await?).await?.check_server().await }).await
    }

    /// Fails only for a server that is known to be too old.
    async fn check_server_briefly(&self) -> CliResult {
        if self.accepts_server() || self.server_check.is_postponed.load(Ordering::Relaxed) {
            return Ok(());
        }
        match timeout(BRIEF_CHECK_TIMEOUT, self.check_server()).await {
            Ok(Ok(())) => (),
            Ok(Err(error)) if error.cause != Some(FailureCause::Unavailable) => return Err(error),
            _ => self.server_check.is_postponed.store(true, Ordering::Relaxed),
        }
        Ok(())
    }

    fn accepts_server(&self) -> bool {
        self.server_check.has_passed.load(Ordering::Relaxed)
    }

    fn note_level(&self, response: &Response<Incoming>) {
        let level = response.headers().get(LEVEL_HEADER).and_then(|level| level.to_str().ok()?.parse().ok());
        if level.map(ClusterLevel) >= Some(ClusterLevel::OLDEST) {
            self.server_check.has_passed.store(true, Ordering::Relaxed);
        }
    }
}

impl KeepAliveConnection {
    /// Sends a request. The server is checked before a change, and after a read.
    pub(super) async fn request(&mut self, request: Request<Bytes>) -> CliResult<Response<Incoming>> {
        let path = request.uri().path();
        let is_checked = !UNCHECKED_PATHS.contains(&path);
        if is_checked && request.method() != Method::GET && !self.client.accepts_server() {
            if LEADERLESS_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
                self.client.check_server_briefly().await?;
            } else {
                Box::pin(self.check_server()).await?;
            }
        }

        let response = self.send_unchecked(request).await?;
        self.client.note_level(&response);

        if is_checked || response.status() == StatusCode::NOT_FOUND {
            self.client.check_server_briefly().await?;
        }
        Ok(response)
    }

    async fn check_server(&mut self) -> CliResult {
        let about = self.ask(VERSION_PATH).await?;
        let git_version = printable(&about["gitVersion"]);
        if let Some((_, version)) = git_version.split_once("+copepod").filter(|_| !self.client.accepts_server()) {
            let version = version.trim_start_matches('.');
            check_version(version)?;

            if let Ok(level) = ClusterLevel::deserialize(&self.ask(APPLY_PATH).await?["level"]) {
                check_level(level, version)?;
            }
        }

        self.client.server_check.has_passed.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns null if the server lacks the path or does not know the user. The command's own request reports that.
    async fn ask(&mut self, path: &str) -> CliResult<Value> {
        let response = self.send_unchecked(built(Request::get(path), Bytes::new())?).await?;
        self.client.note_level(&response);
        let answer = self.client.answer(response).await?;

        // hyper refuses the next request until its task has finished with this response.
        self.sender.ready().await.map_err(|error| self.client.broken(&error))?;
        match answer {
            Err(status) if status.code() <= 405 || self.client.accepts_server() => Ok(Value::Null),
            answer => Ok(answer?),
        }
    }
}

fn check_version(version: &str) -> CliResult {
    if !precedes_previous_release(version) {
        return Ok(());
    }

    let needed = ClusterLevel::PREVIOUS_RELEASE;
    let message = format!("the server runs Copepod {version}, and this client needs {needed} or later");
    Err(CliError::new(message).hint(format!(
        "install Copepod {needed} on all servers and nodes with `copepod upgrade FILE` (by hand from 0.1.0), then run \
         `copepod upgrade finalize`. Until then, use the client of {version} for other commands, such as `backup`"
    )))
}

fn check_level(level: ClusterLevel, version: &str) -> CliResult {
    if level >= ClusterLevel::OLDEST {
        return Ok(());
    }

    let message = format!("the cluster is at level {level}, and this client needs level {}", ClusterLevel::OLDEST);
    Err(CliError::new(message).hint(format!(
        "finish the upgrade to Copepod {version} with `copepod upgrade finalize`. Until then, use the client of \
         {version} for other commands, such as `backup`"
    )))
}

#[cfg(test)]
mod tests {
    use copepod_transport::tls::ServerTrust;
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    use super::*;
    use crate::connection::kubeconfig::RestConfig;

    /// Sends requests to a server in memory. Returns the paths that the server has seen, and the client's error.
    async fn play(version: &str, level: u32, has_header: bool, requests: &[(Method, &str)]) -> (String, String) {
        let (near, far) = tokio::io::duplex(4096);
        let body = json!({"gitVersion": version, "level": level}).to_string();
        let header = if has_header { format!("{LEVEL_HEADER}: {level}\r\n") } else { String::new() };
        let response = format!("HTTP/1.1 200 OK\r\n{header}content-length: {}\r\n\r\n{body}", body.len());
        let serving = async {
            let mut lines = BufReader::new(far).lines();
            let mut paths = Vec::new();
            while let Some(line) = lines.next_line().await.unwrap() {
                if let Some(request) = line.strip_suffix(" HTTP/1.1") {
                    paths.push(request.split_once(' ').unwrap().1.to_owned());
                } else if line.is_empty() {
                    lines.get_mut().write_all(response.as_bytes()).await.unwrap();
                }
            }
            paths.join(" ")
        };

        let sending = async {
            let client = Client::with_tls(RestConfig::default(), ServerTrust::any().config());
            // A brief check would dial, and this server has no address.
            client.server_check.is_postponed.store(true, Ordering::Relaxed);
            let mut connection = client.start_http(Box::new(near)).await?;
            for (method, path) in requests {
                connection.exchange(method.clone(), path, "text/plain", Bytes::new()).await?;
            }
            CliResult::Ok(())
        };
        let (paths, sent) = tokio::join!(serving, sending);
        (paths, sent.err().map(|error| error.message).unwrap_or_default())
    }

    #[tokio::test]
    async fn a_server_is_checked_once_before_the_first_change() {
        let previous = format!("v1.36.0+copepod.{}", ClusterLevel::PREVIOUS_RELEASE);
        let oldest = ClusterLevel::OLDEST.0;
        let changes = [(Method::DELETE, "/a"), (Method::DELETE, "/b")];
        for (version, level, paths, error) in [
            ("v1.36.0", 0, "/version /a /b", ""),
            (&previous, oldest, "/version /copepod/v1/apply /a /b", ""),
            (&previous, 4, "/version /copepod/v1/apply", "the cluster is at level 4"),
            ("v1.36.0+copepod.0.4.0", 4, "/version", "the server runs Copepod 0.4.0"),
            ("v1.36.0+copepod0.1.0", 1, "/version", "the server runs Copepod 0.1.0"),
        ] {
            let (seen, message) = play(version, level, false, &changes).await;
            assert_eq!((&*seen, message.split(',').next().unwrap()), (paths, error), "{version}");
        }
    }

    #[tokio::test]
    async fn a_request_that_needs_no_leader_is_sent_while_the_level_is_unknown() {
        let previous = format!("v1.36.0+copepod.{}", ClusterLevel::PREVIOUS_RELEASE);
        for path in ["/copepod/v1/log-level?level=debug", "/copepod/v1/servers/s2/remove", "/copepod/v1/audit"] {
            let requests = [(Method::POST, path), (Method::DELETE, "/a")];
            let played = play(&previous, ClusterLevel::OLDEST.0, false, &requests).await;
            assert_eq!(played, (format!("{path} /version /copepod/v1/apply /a"), String::new()));
        }
    }

    #[tokio::test]
    async fn the_header_of_a_read_replaces_the_check_and_an_upgrade_needs_none() {
        let requests = [(Method::GET, "/a"), (Method::DELETE, "/a")];
        let played = play("v1.36.0+copepod.9.0.0", ClusterLevel::NEWEST.0, true, &requests).await;
        assert_eq!(played, ("/a /a".to_owned(), String::new()));

        let played = play("v1.36.0+copepod.0.4.0", 4, false, &[(Method::POST, "/copepod/v1/upgrade")]).await;
        assert_eq!(played, ("/copepod/v1/upgrade".to_owned(), String::new()));
    }
}

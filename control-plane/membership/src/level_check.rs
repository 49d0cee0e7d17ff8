//! Refuses machines that do not support the cluster level when they join, and servers whenever they connect.
//!
//! Votes arrive through these calls too. So a server whose peers are too old for it is never elected by them, and cannot
//! convert the data that they still use. The node service refuses the sessions of agents, which it keeps alive.

use std::{
    sync::Mutex,
    time::{Duration, Instant},
};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use copepod_api::{ClusterLevel, User};
use copepod_base::lock;
use copepod_binaries::running_build;
use copepod_replica::Replica;
use copepod_upgrades::BuildInfo;
use tonic::Status;

/// The least interval between two log lines about refused servers, which try again several times a second.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

pub async fn check_caller(State(replica): State<Replica>, request: Request, next: Next) -> Response {
    let method = request.uri().path().rsplit('/').next().unwrap_or_default();
    let caller = BuildInfo::named(request.headers().get(BuildInfo::HEADER).and_then(|text| text.to_str().ok()));
    let stored = replica.view().level();
    let Some(why) = refusal(method, &caller, stored) else { return next.run(request).await };

    let server = request.extensions().get::<User>().and_then(|user| user.name.strip_prefix("system:server:"));
    if let Some(warning) = server.and_then(|server| warning(server, &caller, stored)) {
        let mut last = lock(&LAST_WARNING);
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            tracing::warn!("{warning}");
        }
    }
    Status::failed_precondition(why).into_http()
}

fn refusal(method: &str, caller: &BuildInfo, stored: ClusterLevel) -> Option<String> {
    let is_checked = match method {
        "Join" | "Rejoin" => true,
        // This server may be behind, and about to learn of a higher level from the caller.
        "Raft" | "Snapshot" => caller.newest_level < stored.max(ClusterLevel::OLDEST),
        // A refused node keeps its certificate valid, so that a new binary is all that it needs.
        _ => false,
    };
    caller.refusal_by(running_build(), stored, "this machine").filter(|_| is_checked)
}

/// Returns the line for this server's log. Before the data is converted, this may be the server with the wrong version.
fn warning(server: &str, caller: &BuildInfo, stored: ClusterLevel) -> Option<String> {
    let why = caller.refusal_by(running_build(), stored, &format!("server {server}"))?;
    let mut line = format!("refused server {server}: {why}");
    if stored < ClusterLevel::OLDEST {
        line += &format!(
            ". If the other servers are to keep running meanwhile, install Copepod {} here instead, upgrade the cluster \
             to it, and run `copepod upgrade finalize`",
            ClusterLevel::PREVIOUS_RELEASE
        );
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(oldest: u32, newest: u32) -> BuildInfo {
        BuildInfo { oldest_level: ClusterLevel(oldest), newest_level: ClusterLevel(newest), ..BuildInfo::named(None) }
    }

    #[test]
    fn callers_are_judged_by_the_level_that_the_conversion_leaves() {
        let (oldest, newest) = (ClusterLevel::OLDEST.0, ClusterLevel::NEWEST.0);
        for (caller, stored, expected) in [
            (build(1, oldest - 1), oldest - 1, "Join Rejoin Raft Snapshot"),
            (build(1, 1), 1, "Join Rejoin Raft Snapshot"),
            (build(1, oldest), 1, ""),
            (build(oldest, newest), 1, ""),
            (build(1, oldest), newest, "Join Rejoin Raft Snapshot"),
            (build(newest, newest + 1), oldest, "Join Rejoin"),
        ] {
            let methods = ["Join", "Rejoin", "Raft", "Snapshot", "Renew"].into_iter();
            let refused = methods.filter(|method| refusal(method, &caller, ClusterLevel(stored)).is_some());
            assert_eq!(refused.collect::<Vec<_>>().join(" "), expected, "{caller} at level {stored}");
        }
    }

    #[test]
    fn the_log_offers_the_previous_release_only_before_the_conversion() {
        let way_back = format!("install Copepod {} here instead", ClusterLevel::PREVIOUS_RELEASE);
        for (stored, is_offered) in [(ClusterLevel::default(), true), (ClusterLevel::OLDEST, false)] {
            let line = warning("s2", &build(1, 1), stored).unwrap();
            assert!(line.contains(&format!("install Copepod {} on server s2", running_build().version)), "{line}");
            assert_eq!(line.contains(&way_back), is_offered, "{line}");
        }
    }
}

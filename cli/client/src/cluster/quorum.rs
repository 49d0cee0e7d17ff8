//! Finds out which servers can vote, and describes how many of them may still fail.

use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;

use crate::{
    connection::{Client, SERVER_STATUS_PATH, failover::first_success},
    error::{CliError, CliResult},
    output::list,
};

/// How long a server may take to answer before it counts as unreachable.
const ANSWER_MAX: Duration = Duration::from_secs(3);

/// Whether a voting server counts for quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoterState {
    Ready,
    /// It answers but cannot write, for example because its disk is full.
    Stalled,
    Unreachable,
}

impl VoterState {
    /// Derives the state from a server's status, which is `None` if the server did not answer.
    pub fn of(status: Option<&Value>) -> VoterState {
        match status {
            None => VoterState::Unreachable,
            Some(status) if stall(status).is_some() => VoterState::Stalled,
            Some(_) => VoterState::Ready,
        }
    }
}

/// Describes the quorum of these voting servers in one sentence.
pub fn describe(voters: &[VoterState]) -> String {
    let n_voters = voters.len();
    let n_reachable = voters.iter().filter(|state| **state != VoterState::Unreachable).count();
    let n_ready = count_ready(voters);
    let majority = majority(voters);

    let reachable = format!("{n_reachable} of {n_voters} voting servers are reachable");
    if n_reachable < majority {
        return format!("{reachable}; quorum is lost, and writes fail until {majority} are reachable");
    }

    let state =
        if n_ready < n_reachable { format!("{n_ready} of {n_voters} voting servers can write") } else { reachable };
    match n_ready.checked_sub(majority) {
        None => format!("{state}; writes fail until a quorum of {majority} is ready"),
        Some(0) => format!("{state}; one more failure loses quorum"),
        Some(n) if n_ready < n_reachable => format!("{state}; {n} more can fail without losing quorum"),
        Some(n) => format!("{state}; {n} can fail without losing quorum"),
    }
}

/// Whether quorum is lost already, or would be lost with one more server.
pub fn is_fragile(voters: &[VoterState]) -> bool {
    count_ready(voters) <= majority(voters)
}

/// Returns the members of the control plane that vote, each with its `name` and `address`.
pub async fn voting_members(client: &Client) -> CliResult<Vec<Value>> {
    let status = server_status(client).await?;

    Ok(list(&status["members"]).iter().filter(|member| member["learner"] != true).cloned().collect())
}

/// Asks each member for its own status, so this works without a majority. The answers have the members' order.
pub async fn ask_members(client: &Client, members: &[Value]) -> Vec<Option<Value>> {
    join_all(members.iter().map(|member| ask_member(client, member))).await
}

/// Returns the status that a server reports of itself.
pub async fn server_status(client: &Client) -> CliResult<Value> {
    Ok(client.get(SERVER_STATUS_PATH).await??)
}

/// Returns in one word why a server is not ready.
pub fn stall(status: &Value) -> Option<&str> {
    status["stall"]["name"].as_str()
}

/// Asks through the other known addresses too if necessary, because the first server may be the one that is cut off.
async fn ask_member(client: &Client, member: &Value) -> Option<Value> {
    let name = member["name"].as_str()?;
    let others: Vec<_> = client.fallbacks().into_iter().map(|other| ask_through(other, name)).collect();
    let status = first_success(ask_through(client.without_failover(), name), others);

    tokio::time::timeout(ANSWER_MAX, status).await.ok()?.ok()
}

async fn ask_through(client: Client, name: &str) -> CliResult<Value> {
    let status = server_status(&client.member(name)).await?;
    if status["name"] != name {
        return Err(CliError::new(format!("another server has the address of {name}")));
    }
    Ok(status)
}

fn count_ready(voters: &[VoterState]) -> usize {
    voters.iter().filter(|state| **state == VoterState::Ready).count()
}

fn majority(voters: &[VoterState]) -> usize {
    voters.len() / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::{VoterState::*, *};

    #[test]
    fn quorum_is_fragile_when_no_further_server_may_fail() {
        let cases: [(&[VoterState], bool, &str); 8] = [
            (&[Ready], true, "1 of 1 voting servers are reachable; one more failure loses quorum"),
            (&[Ready; 2], true, "2 of 2 voting servers are reachable; one more failure loses quorum"),
            (&[Ready; 3], false, "3 of 3 voting servers are reachable; 1 can fail without losing quorum"),
            (&[Ready, Ready, Ready, Unreachable], true, "3 of 4 voting servers are reachable; one more failure"),
            (&[Ready, Ready, Stalled], true, "2 of 3 voting servers can write; one more failure"),
            (&[Ready, Ready, Ready, Ready, Stalled], false, "4 of 5 voting servers can write; 1 more can fail"),
            (&[Ready, Stalled, Unreachable], true, "1 of 3 voting servers can write; writes fail until a quorum of 2"),
            (&[Ready, Unreachable], true, "1 of 2 voting servers are reachable; quorum is lost"),
        ];

        for (voters, expected, beginning) in cases {
            assert_eq!(is_fragile(voters), expected, "{voters:?}");
            assert!(describe(voters).starts_with(beginning), "{}", describe(voters));
        }
    }
}

//! `copepod server remove` and `copepod server transfer`.

use std::time::Duration;

use copepod_api::percent_encoding::encode;
use http::Method;

use crate::{
    cluster::quorum::{self, VoterState},
    connection::{Client, KeepAliveConnection},
    error::{CliError, CliResult, FailureCause, refused},
    follow::Wait,
};

/// How long a change waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Removes a server. `consequence` ends the line that reports it.
pub async fn remove(client: &Client, name: &str, consequence: &str) -> CliResult {
    // This comes first because the client may be connected to the server that it removes.
    let remaining = remaining_voters(client, name).await;

    change(client, name, "remove").await?;
    println!("server/{name} removed; {consequence}");

    if let Some(voters) = remaining.filter(|voters| quorum::is_fragile(voters)) {
        eprintln!("warning: {}; repair or add a server", quorum::describe(&voters));
    }

    Ok(())
}

pub async fn transfer(client: &Client, name: &str) -> CliResult {
    change(client, name, "transfer").await?;
    println!("server/{name} is now the leader");
    Ok(())
}

/// Returns the states of the voters other than `removed`, or `None` if that is no voter or the members are unknown.
async fn remaining_voters(client: &Client, removed: &str) -> Option<Vec<VoterState>> {
    let mut members = quorum::voting_members(client).await.ok()?;
    members.remove(members.iter().position(|member| member["name"] == removed)?);

    let answers = quorum::ask_members(client, &members).await;
    Some(answers.iter().map(|answer| VoterState::of(answer.as_ref())).collect())
}

/// Sends a change to the leader. It is sent again only after a server has answered that it did not complete it.
async fn change(client: &Client, name: &str, verb: &str) -> CliResult {
    let path = format!("/copepod/v1/servers/{}/{verb}", encode(name));

    // Any server refuses a caller who may not make the change, and records the attempt.
    let mut is_first = true;
    let attempt = async |_: &Client| {
        let connection =
            if std::mem::take(&mut is_first) { client.connect().await } else { connect_to_leader(client).await };
        let mut server = connection.map_err(|error| error.caused_by(FailureCause::Unavailable))?;

        let unknown = "the change may or may not have been made; check with `copepod server list`";
        match server.call(Method::POST, &path).await {
            Err(error) => Err(error.hint(unknown).caused_by(None)),
            Ok(Err(status)) => Err(refused(&status).caused_by(None)),
            Ok(Ok(answer)) if answer.get("elsewhere").is_none() => Ok(()),
            Ok(Ok(_)) => Err(CliError::new("the cluster has no leader, so its membership cannot change")
                .hint("run `copepod server list` to see which servers are reachable")
                .caused_by(FailureCause::Unavailable)),
        }
    };
    Wait::retrying(client, TIMEOUT).request(attempt).await
}

async fn connect_to_leader(client: &Client) -> CliResult<KeepAliveConnection> {
    client.leader().await?.connect().await
}

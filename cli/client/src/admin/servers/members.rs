//! `copepod server remove` and `copepod server transfer`.

use std::time::{Duration, Instant};

use http::Method;

use crate::{
    client::Client,
    error::{CliError, CliResult},
    quorum::{self, VoterState},
};

/// How long a change waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub async fn remove(client: &Client, name: &str) -> CliResult {
    // This comes first because the client may be connected to the server that it removes.
    let remaining = remaining_voters(client, name).await;

    change(client, name, "remove").await?;
    println!("server/{name} removed; it shuts down, and you can delete its data directory");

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

/// Sends the request and follows redirects to the leader. A leader that hands over names its successor.
async fn change(client: &Client, name: &str, verb: &str) -> CliResult {
    let path = format!("/copepod/v1/servers/{name}/{verb}");
    let deadline = Instant::now() + TIMEOUT;
    let mut asked = client.clone();
    loop {
        let answer = asked.send(Method::POST, &path, "application/json", Default::default()).await;
        let elsewhere = match answer {
            Ok(Ok(answer)) if answer.get("elsewhere").is_none() => return Ok(()),
            Ok(Ok(answer)) => answer["elsewhere"].as_str().map(str::to_owned),
            Ok(Err(status)) => return Err(status.into()),
            Err(failure) if Instant::now() > deadline => return Err(failure),
            Err(_) => None,
        };
        if Instant::now() > deadline {
            return Err(CliError::new("the cluster has no leader, so its membership cannot change")
                .hint("run `copepod server list` to see which servers are reachable"));
        }
        match elsewhere {
            Some(address) => asked = client.at(&address)?,
            None => asked = client.clone(),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

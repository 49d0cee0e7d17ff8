//! `copepod version` and `copepod upgrade status`.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{ClusterLevel, Status, persistent_volumes::SHARED_ANNOTATION, time::rfc3339};
use copepod_upgrades::{
    BuildInfo, MachineContact, UpgradeMachine, UpgradePhase, UpgradeRollout, UpgradeStatus, first_few, locked_out,
    next_level,
};
use serde::de::DeserializeOwned;

use crate::{
    connection::{Client, Global, ObjectResult, connect},
    error::{CliError, CliResult, ErrorContext},
    output::{self, table},
};

pub const PATH: &str = "/copepod/v1/upgrade";

/// Servers answer within ten seconds. A machine that has lost power does not close its connections.
const ANSWER_MAX: Duration = Duration::from_secs(30);

pub struct RequestFailure {
    pub error: CliError,
    /// The same request may succeed in a moment.
    pub may_pass: bool,
}

impl From<CliError> for RequestFailure {
    fn from(error: CliError) -> RequestFailure {
        RequestFailure { error, may_pass: true }
    }
}

impl From<Status> for RequestFailure {
    fn from(status: Status) -> RequestFailure {
        let error = CliError::new(printable(status.message()));
        // 410: a new leader does not have the upload.
        RequestFailure { error, may_pass: status.code() >= 500 || matches!(status.code(), 410 | 429) }
    }
}

pub async fn get(client: &Client) -> Result<UpgradeStatus, RequestFailure> {
    answer(client.get(PATH)).await
}

pub async fn answer<T: DeserializeOwned>(
    request: impl Future<Output = CliResult<ObjectResult>>,
) -> Result<T, RequestFailure> {
    decode(tokio::time::timeout(ANSWER_MAX, request).await.context("the server does not respond")??)
}

pub fn decode<T: DeserializeOwned>(response: ObjectResult) -> Result<T, RequestFailure> {
    Ok(serde_json::from_value(response?).context("the server's response")?)
}

/// Messages quote machines, which get no say over the terminal.
pub fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', " ")
}

pub async fn version(own: &BuildInfo, client_only: bool, global: &Global) -> CliResult {
    println!("client: {}, commit {}, {}, cluster levels {}", own.version, own.commit, own.architecture, own.levels());
    if client_only {
        return Ok(());
    }
    let client = connect(global).await?;
    let answer = client.get(PATH).await?;
    println!("cluster: {}", client.cluster().await);
    match answer {
        Ok(status) => {
            let status: UpgradeStatus = serde_json::from_value(status).context("the server's response")?;
            print!("cluster level: {}\n\n{}", status.level, machine_table(&status, false));
        }
        Err(refusal) => {
            let version = client.get("/version").await?.map_err(|status| RequestFailure::from(status).error)?;
            let version = output::printable(&version["gitVersion"]);
            println!(
                "server: {}",
                version.split_once("+copepod").map_or(&*version, |(_, own)| own.trim_start_matches('.'))
            );
            // Other Kubernetes clusters have only a version.
            if refusal.code() != 404 {
                eprintln!("warning: cannot list the servers and nodes: {}", printable(refusal.message()));
            }
        }
    }
    Ok(())
}

pub async fn show(client: &Client) -> CliResult {
    let path = format!("{PATH}?askNodes=true");
    let status: UpgradeStatus = answer(client.get(&path)).await.map_err(|failure| failure.error)?;
    if let Some(rollout) = &status.state.rollout {
        println!("{}{}", describe(rollout), awaited(rollout, &status));
        // Those of a rollback are the ones that the machines leave.
        for binary in rollout.binaries.iter().filter(|_| !rollout.is_rollback) {
            println!("{}", printable(&format!("SHA-256 for {}: {}", binary.build.architecture, binary.sha256)));
        }
        rollout.backup.iter().for_each(|backup| println!("backup from before the upgrade: {}", printable(backup)));
    }
    print!("{}\n\n{}", describe_level(&status), machine_table(&status, true));
    Ok(())
}

pub fn describe(rollout: &UpgradeRollout) -> String {
    let phase = match rollout.phase {
        UpgradePhase::Running => "is in progress",
        UpgradePhase::Complete => "is complete",
        UpgradePhase::Incomplete => "is incomplete",
        UpgradePhase::Failed => "has stopped",
    };
    printable(&format!("the {} {phase}: {}", rollout.title(), rollout.message))
}

/// What holds a running rollout up, to follow its message.
pub fn awaited(rollout: &UpgradeRollout, status: &UpgradeStatus) -> String {
    let awaited = rollout.awaited(&status.machines).filter(|_| rollout.phase == UpgradePhase::Running);
    awaited.map(|awaited| printable(&format!("; {awaited}"))).unwrap_or_default()
}

pub fn describe_level(status: &UpgradeStatus) -> String {
    let (level, state) = (status.level, &status.state);
    let automatically = match state.finalizes_at() {
        _ if state.is_held => "; automatic finalization is held".to_owned(),
        Some(at) => format!("; that happens automatically at {}", rfc3339(at)),
        None if state.has_ended_well() => "; that happens automatically after 24 healthy hours".to_owned(),
        None => String::new(),
    };
    let description = match next_level(level, &status.machines) {
        Ok(next) if next == level && state.is_held => format!("the cluster is at level {level}{automatically}"),
        Ok(next) if next == level => format!("the cluster is at level {level}; there is nothing to finalize"),
        Ok(next) => format!(
            "the cluster is at level {level}; `copepod upgrade finalize` raises it to {next} and rules out a \
             rollback{automatically}{}",
            locked_out(next, &status.machines).map(|nodes| format!("\n{nodes}")).unwrap_or_default()
        ),
        Err(why) => format!("the cluster is at level {level}, and cannot be finalized yet: {why}"),
    };
    if status.shared_claims.is_empty() {
        return printable(&description);
    }

    printable(&format!(
        "these PVCs were declared shared, because their workloads may run several replicas: {}\n\
         if one of them has a database, scale it to 1 replica and remove the PVC's annotation {SHARED_ANNOTATION}\n\
         {description}",
        status.shared_claims.join(", ")
    ))
}

/// A row for each server, and one for all nodes that are alike. Only the checksum tells two builds of a commit apart.
fn machine_table(status: &UpgradeStatus, with_checksums: bool) -> String {
    let row = |role: &str, names: String, build: Option<&BuildInfo>, sha256: &str, note: &str| {
        let cells = build.map(|it| [it.version.clone(), it.commit.clone(), it.architecture.clone(), it.levels()]);
        let cells = cells.unwrap_or_else(|| ["-"; 4].map(str::to_owned));
        let last = [format!("{sha256:.12}"), note.to_owned()];
        [&[role.to_owned(), names][..], &cells, &last].concat().iter().map(|it| printable(it)).collect()
    };
    let mut rows: Vec<Vec<String>> =
        vec![["ROLE", "NAME", "VERSION", "COMMIT", "ARCH", "LEVELS", "SHA-256", "STATUS"].map(str::to_owned).to_vec()];
    let mut nodes: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for machine in &status.machines {
        let (build, note) = (machine.build.as_ref(), note(machine, status.level));
        let sha256 = machine.report().map_or("-", |report| report.running.sha256.as_str());
        match machine.is_server() {
            true => rows.push(row("server", machine.id.name.clone(), build, sha256, note)),
            false => nodes.entry((build, sha256, note)).or_default().push(&machine.id.name),
        }
    }
    for ((build, sha256, note), names) in nodes {
        rows.push(row("node", first_few(names, ", "), build, sha256, note));
    }
    if !with_checksums {
        rows.iter_mut().for_each(|row| drop(row.remove(row.len() - 2)));
    }
    table(&rows)
}

fn note(machine: &UpgradeMachine, level: ClusterLevel) -> &'static str {
    match &machine.contact {
        _ if machine.build.as_ref().is_some_and(|build| !build.supports(level)) => {
            "refused: install the servers' version"
        }
        MachineContact::Silent => "unreachable",
        MachineContact::Absent => "not Ready",
        MachineContact::Reported(report) if report.is_on_trial => "restarting",
        _ if machine.is_leader => "leader",
        _ => "ok",
    }
}

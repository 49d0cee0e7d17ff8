//! Refuses a machine that could not join its cluster, before anything is written to it.

use copepod_api::{hazards::HazardKind, k8s_openapi::api::core::v1::Node, shell_word};

use super::{
    command_line::{InstalledRole, RemoteInstall},
    machine::{self, RemoteMachine},
    shell::RootShell,
};
use crate::{
    cluster::{node_loss, quorum, workloads::is_ready},
    connection::Client,
    error::{CliError, CliResult, if_found},
    output::{list, plain},
};

const CONNECT_TIMEOUT_SECONDS: u32 = 3;

const OTHER_NETWORK_HINT: &str =
    "if the machines share no private network, run `copepod install` for each server with --advertise PUBLIC_ADDRESS";

/// Fails if the machine cannot connect to `server`. Its installer checks that too, but only after the binary is copied,
/// which can take minutes.
pub async fn check_server(shell: &mut RootShell, server: &str) -> CliResult {
    if may_connect(shell, server).await? {
        return Ok(());
    }

    Err(CliError::new(format!("{} cannot connect to the server at {server}", shell.destination))
        .hint(format!("open that TCP port between the machines; {OTHER_NETWORK_HINT}")))
}

/// Checks the advertised address for a machine that joins through another one. Servers use only advertised addresses
/// afterwards, and agents are redirected to that of the leader.
pub async fn check_advertised(shell: &mut RootShell, role: InstalledRole, advertised: &str) -> CliResult {
    if role != InstalledRole::Agent {
        return check_server(shell, advertised).await;
    }

    if !may_connect(shell, advertised).await? {
        eprintln!(
            "warning: {} cannot connect to the advertised address {advertised}, so it works only while --server leads \
             to the leader; {OTHER_NETWORK_HINT}",
            shell.destination
        );
    }
    Ok(())
}

/// Fails if a running server or node has the name that the machine would get. One that is down can be replaced.
pub async fn check_names(
    shell: &mut RootShell,
    wanted: &RemoteInstall,
    machine: &RemoteMachine,
    program: Option<&str>,
    client: &Client,
) -> CliResult {
    if wanted.role != InstalledRole::Agent && machine.admin.is_none() {
        let name = name_of(shell, wanted, program, "server").await?;
        let status = quorum::server_status(client).await?;
        let namesakes: Vec<_> = list(&status["members"]).iter().filter(|it| it["name"] == name).cloned().collect();

        if status["name"] == name || quorum::ask_members(client, &namesakes).await.iter().any(Option::is_some) {
            return Err(name_taken("server", &name));
        }
    }

    if wanted.role != InstalledRole::Server && machine.node_ca.is_none() {
        let name = name_of(shell, wanted, program, "agent").await?;

        match if_found(client.api::<Node>(None).get(&name).await?)? {
            Some(node) if is_ready(&node) => return Err(name_taken("node", &name)),
            Some(_) => {
                eprintln!("this machine replaces the node {}, which is not ready", plain(&name));
                let kinds = [HazardKind::StrandsData, HazardKind::StillRuns];
                let hazards = node_loss::deletion_hazards(client, &name, &kinds).await?;
                wanted.consent.obtain(hazards, async { format!("cluster {}", client.cluster().await) }).await?;
            }
            None => (),
        }
    }

    Ok(())
}

/// Returns false if a connection from the machine fails, and true if it succeeds or cannot be tried.
async fn may_connect(shell: &mut RootShell, server: &str) -> CliResult<bool> {
    let Some((host, port)) = server.rsplit_once(':') else { return Ok(true) };
    if shell.run("command -v bash && command -v timeout").await?.is_none() {
        return Ok(true);
    }

    let socket = format!("/dev/tcp/{}/{port}", host.trim_matches(['[', ']']));
    let probe = format!("timeout {CONNECT_TIMEOUT_SECONDS} bash -c ': <\"$0\"' {} 2>/dev/null", shell_word(&socket));
    Ok(shell.run(&probe).await?.is_some())
}

async fn name_of(
    shell: &mut RootShell,
    wanted: &RemoteInstall,
    program: Option<&str>,
    role: &str,
) -> CliResult<String> {
    match wanted.passed_value("--name") {
        Some(name) => Ok(name.to_owned()),
        None => machine::default_name(shell, program, role, wanted.passed_value("--config")).await,
    }
}

fn name_taken(kind: &str, name: &str) -> CliError {
    CliError::new(format!("the cluster already has a running {kind} named {}", plain(name)))
        .hint(format!("give this machine another name with --name; to replace that {kind}, stop or remove it first"))
}

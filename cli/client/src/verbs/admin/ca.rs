//! `copepod ca`: shows and replaces the cluster's CA. The servers take the steps, and this waits for them.

use std::time::Duration;

use clap::{Args, Subcommand};
use copepod_api::Timestamp;
use copepod_identity::{
    AccountKeys, JoinTokens, KeyRotation, SigningKeyState, fingerprints,
    rotation::{AuthorityStatus, RotationGoal, RotationPhase},
};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kube_core::params::{DeleteParams, ListParams};
use serde_json::{Value, json};

use crate::{
    connection::{Client, Global, connect, local_context},
    error::{CliError, CliResult, ErrorContext},
    follow::Wait,
    os::paths,
    output::{abridged, text},
};

const PATH: &str = "/copepod/v1/ca";

/// Nodes reconnect within a second or two, and thousands of them within a minute.
const NODES_MAX: Duration = Duration::from_secs(90);

const NAMES_SHOWN_MAX: usize = 10;

#[derive(Subcommand)]
pub enum CaCommand {
    /// Show the CA's fingerprint and the progress of a rotation
    #[command(after_help = "Examples:\n  copepod ca status")]
    Status,
    /// Print the CA certificates that clients must trust
    #[command(after_help = "Examples:\n  copepod ca bundle > ca.crt")]
    Bundle,
    /// Start or finish a CA rotation
    ///
    /// A rotation has two steps. Run this command to add a new CA. When all clients have the new CA and new
    /// certificates, run it again with --finish to retire the old CA.
    #[command(
        after_help = "Examples:\n  copepod ca rotate\n  copepod ca rotate --finish\n  copepod ca rotate --compromised"
    )]
    Rotate(CaRotateArgs),
}

#[derive(Args)]
pub struct CaRotateArgs {
    /// Retire the old CA. Certificates that it issued stop working, and clients must trust the new CA
    #[arg(long)]
    finish: bool,
    /// Finish even if pods with a non-default ServiceAccount were started before the new CA was added
    #[arg(long, requires = "finish")]
    ignore_old_pods: bool,
    /// Replace a leaked CA: run both steps at once, replace the token signing keys and delete all join tokens
    #[arg(long, conflicts_with = "finish")]
    compromised: bool,
}

pub async fn run(command: CaCommand, global: &Global) -> CliResult {
    let client = connect(global).await?;
    match command {
        CaCommand::Bundle => print!("{}", bundle(&client, global).await?),
        CaCommand::Status => show(&client, &status(&client).await?).await?,
        CaCommand::Rotate(args) => rotate(client, args, global).await?,
    }
    Ok(())
}

async fn status(client: &Client) -> CliResult<AuthorityStatus> {
    serde_json::from_value(client.get(PATH).await??).context("the server's response")
}

/// Users who are no administrators read it where pods do.
async fn bundle(client: &Client, global: &Global) -> CliResult<String> {
    match client.get(PATH).await? {
        Err(status) if status.code() == 403 => {
            let namespace = global.namespace.as_deref().unwrap_or(client.namespace());
            let published = client.api::<ConfigMap>(namespace).get("kube-root-ca.crt").await??;
            Ok(text(&published["data"]["ca.crt"]).to_owned())
        }
        answer => Ok(text(&answer?["bundle"]).to_owned()),
    }
}

async fn advance(client: &Client, goal: RotationGoal) -> CliResult<AuthorityStatus> {
    serde_json::from_value(client.post(&format!("{PATH}/rotate"), &json!(goal)).await??)
        .context("the server's response")
}

async fn until_nodes_follow(client: &Client) -> CliResult<AuthorityStatus> {
    let mut wait = Wait::new(client, "the rotation").timeout(NODES_MAX);
    loop {
        let status = wait.poll(status).await?;
        if status.waiting_nodes.is_empty() {
            return Ok(status);
        }
        if wait.is_late() {
            return Err(CliError::new(format!("these nodes have not followed: {}", some(&status.waiting_nodes)))
                .hint("restart their agents or delete the Nodes, and run this command again"));
        }
    }
}

async fn rotate(mut client: Client, args: CaRotateArgs, global: &Global) -> CliResult {
    let before = status(&client).await?;
    // A server that is behind may have missed the last step.
    let is_over = before.phase == RotationPhase::Stable && before.servers_behind.is_empty();
    if args.finish && (is_over || before.phase == RotationPhase::Trusting) {
        return Err(CliError::new("no new CA is ready").hint("run `copepod ca rotate` first"));
    }
    if !args.finish {
        advance(&client, RotationGoal::Start).await?;
        update_lab_kubeconfig(&client).await?;
        client = connect(global).await?;
    }
    let status = until_nodes_follow(&client).await?;
    if !args.finish && !args.compromised {
        show(&client, &status).await?;
        println!("next: give all clients the new CA and new certificates, then run `copepod ca rotate --finish`");
        return Ok(());
    }
    let issuer = client.certificate_pem().and_then(|own| copepod_identity::issuer_in(client.authority_pem(), own));
    if issuer.as_ref() != Some(&status.signer) {
        return Err(CliError::new("this kubeconfig would stop working with the old CA, so that was not retired")
            .hint("copy admin.kubeconfig from a server again, or run this command on a server"));
    }
    if !args.compromised {
        let pods = old_pods(&client, &status).await?;
        if !pods.is_empty() && !args.ignore_old_pods {
            return Err(CliError::new(format!("these pods may know only the old CA: {}", some(&pods)))
                .hint("restart those that call the API, or pass --ignore-old-pods"));
        }
        advance(&client, RotationGoal::Finish).await?;
        update_lab_kubeconfig(&client).await?;
        return show(&client, &until_nodes_follow(&client).await?).await;
    }

    // Nodes fetch new tokens for their pods when the old CA is retired, so the new signing key has to be there by then.
    change_token_keys(&client, replace_signing_key).await?;
    advance(&client, RotationGoal::FinishCompromised).await?;
    let finished = until_nodes_follow(&client).await;
    change_token_keys(&client, |keys| {
        let former = keys.keys().into_iter().filter(|(_, state)| *state != SigningKeyState::Signs);
        former.map(|(name, _)| name).try_for_each(|name| keys.remove(&name))
    })
    .await?;
    let secrets = client.api::<Secret>(JoinTokens::NAMESPACE);
    for token in secrets.list(ListParams::default()).await? {
        let name = text(&token["metadata"]["name"]);
        if token["type"] == JoinTokens::SECRET_TYPE || name.starts_with("join-token-") {
            secrets.delete(name, &DeleteParams::default()).await??;
        }
    }
    update_lab_kubeconfig(&client).await?;
    let finished = finished?;
    show(&client, &finished).await?;
    println!("replaced the token signing keys and deleted all join tokens");
    if !finished.absent_nodes.is_empty() {
        println!(
            "absent nodes cannot follow: on each, delete identity/membership.json in the agent's data directory, and \
             start the agent with a new join token"
        );
    }
    if before.phase != RotationPhase::Stable {
        println!("the new CA is from a rotation that had begun earlier; if it may have leaked too, run this again");
    }
    println!("next: restart pods that call the API, create backup schedules again, and change what Secrets hold");
    Ok(())
}

/// Servers have rewritten their kubeconfigs, of which the local cluster's own and its context are copies.
async fn update_lab_kubeconfig(client: &Client) -> CliResult {
    let is_lab = Client::of(&paths::lab_kubeconfig()).is_ok_and(|lab| lab.authority_pem() == client.authority_pem());
    if !is_lab {
        return Ok(());
    }
    if local_context::is_only_access() {
        eprintln!("warning: only root can read the local cluster's new credentials; run `copepod up` to get them");
        return Ok(());
    }

    local_context::renew().await
}

/// A key that was only published so far has leaked too.
fn replace_signing_key(keys: &mut KeyRotation) -> Result<(), String> {
    if keys.signs_with_rsa() {
        println!("an ES256 key replaces the RSA key of tokens; afterwards, run `copepod keys rotate --key-file FILE`");
    }
    let name = keys.publish().map_err(|error| error.to_string())?;
    keys.activate(&name, Timestamp::now());
    Ok(())
}

async fn change_token_keys(client: &Client, change: impl FnOnce(&mut KeyRotation) -> Result<(), String>) -> CliResult {
    let secrets = client.api::<Secret>(AccountKeys::NAMESPACE);
    let mut keys = KeyRotation::of(secrets.get(AccountKeys::SECRET).await??);
    change(&mut keys).map_err(CliError::new)?;
    secrets.replace(AccountKeys::SECRET, &keys.into_secret()).await??;
    Ok(())
}

/// Many programs read `ca.crt` once. Those with the ServiceAccount `default` usually have no permissions to use.
async fn old_pods(client: &Client, status: &AuthorityStatus) -> CliResult<Vec<String>> {
    let Some(since) = status.since else { return Ok(Vec::new()) };
    let is_old = |pod: &&Value| {
        let containers = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
        let mut starts =
            containers.filter_map(|it| text(&it["state"]["running"]["startedAt"]).parse::<Timestamp>().ok());
        !["", "default"].contains(&text(&pod["spec"]["serviceAccountName"]))
            && starts.any(|start| start.as_second() <= since.as_second())
    };
    let name = |pod: &Value| format!("{}/{}", text(&pod["metadata"]["namespace"]), text(&pod["metadata"]["name"]));
    Ok(client.api::<Pod>(None).all().await?.iter().filter(is_old).map(name).collect())
}

async fn show(client: &Client, status: &AuthorityStatus) -> CliResult {
    for fingerprint in fingerprints(&status.bundle) {
        let role = match (status.phase >= RotationPhase::Signing, fingerprint == status.signer) {
            (false, _) => "CA:",
            (true, true) => "new CA:",
            (true, false) => "old CA:",
        };
        println!("{role:<16}sha256:{fingerprint}");
    }
    let lists = [
        ("servers behind:", &status.servers_behind),
        ("waiting nodes:", &status.waiting_nodes),
        ("absent nodes:", &status.absent_nodes),
        ("older pods:", &old_pods(client, status).await?),
    ];
    for (label, names) in lists.into_iter().filter(|(_, names)| !names.is_empty()) {
        println!("{label:<16}{}", some(names));
    }
    Ok(())
}

fn some(names: &[String]) -> String {
    abridged(names, NAMES_SHOWN_MAX)
}

//! Adds, removes and tests receivers, and says which networks those of namespaces may reach.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf};

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use copepod_api::{
    CollectMap, Gate,
    cidr::{self, IpNet},
    percent_encoding::encode,
    validation::names,
};
use copepod_problems::{ALERTS_NAMESPACE, AlertReceiver, ReceiverFormat};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube_core::params::DeleteParams;
use serde_json::{Map, Value, json};

use super::home;
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, if_found},
    os::limited_input,
    output::{list, say, text},
};

#[derive(Args)]
pub struct ReceiverArgs {
    /// Name of the receiver. An existing receiver with this name is replaced
    name: String,
    /// Destination URL, optionally with USER:PASSWORD@, or - to read it from standard input
    url: String,
    /// Notification format [default: mail for smtp:// and smtps://, slack for hooks.slack.com, ntfy for ntfy.sh,
    /// otherwise webhook]
    #[arg(long, value_parser = ["webhook", "alertmanager", "ntfy", "slack", "mail", "heartbeat"])]
    format: Option<String>,
    /// Read a bearer token from this file
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// CA certificates (PEM) to trust instead of the system's CAs
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Cluster name to show in notifications [default: the API server's address]
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<String>,
    /// Sender address (required for email)
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// Recipient address (required for email); can be repeated
    #[arg(long, value_name = "ADDRESS")]
    to: Vec<String>,
    /// Also send a message for each finished release
    #[arg(long)]
    releases: bool,
}

#[derive(Args)]
pub struct AllowArgs {
    /// IP addresses or CIDR ranges
    #[arg(required = true, value_parser = network, value_name = "CIDR")]
    networks: Vec<IpNet>,
    /// Remove the addresses from the allowlist
    #[arg(long)]
    remove: bool,
}

fn network(text: &str) -> Result<IpNet, String> {
    text.parse::<IpAddr>().map(IpNet::from).or_else(|_| cidr::parse_strict(text))
}

fn secret_name(name: &str) -> String {
    format!("{}{name}", AlertReceiver::SECRET_PREFIX)
}

/// Without `--namespace`, it is the whole cluster for those who may manage its receivers.
async fn home_of<'a>(client: &'a Client, namespace: Option<&'a str>) -> CliResult<&'a str> {
    match namespace {
        Some(namespace) => Ok(namespace),
        None => home::widest(client, "create", "secrets", "", client.namespace()).await,
    }
}

fn no_receiver(home: &str, name: &str) -> CliError {
    let place = if home == ALERTS_NAMESPACE { "of the whole cluster".to_owned() } else { format!("in {home}") };
    CliError::new(["there is no receiver", name, &place].join(" ").replace("  ", " "))
        .hint("`copepod alerts` lists the receivers, and `copepod alerts add-receiver` adds one")
}

fn settings(args: ReceiverArgs, client: &Client) -> CliResult<AlertReceiver> {
    let clean = |text: &str| copepod_api::decode_text_lossy(text.as_bytes()).trim().to_owned();
    let read = |path: Option<PathBuf>| match path {
        None => Ok(String::new()),
        Some(path) => match clean(&limited_input::read_text_file(&path).context(path.display())?) {
            text if text.is_empty() => Err(CliError::new(format!("{} is empty", path.display()))),
            text => Ok(text),
        },
    };
    let mut url = args.url;
    if url == "-" {
        url = limited_input::read_text(std::io::stdin()).context("failed to read the URL")?;
    }
    let url = clean(&url);
    let usual = match url.split('/').nth(2).and_then(|authority| authority.rsplit('@').next()) {
        _ if url.starts_with("smtp") => "mail",
        Some("hooks.slack.com") => "slack",
        Some("ntfy.sh") => "ntfy",
        _ => "webhook",
    };
    let format = args.format.unwrap_or(usual.to_owned());
    let receiver = AlertReceiver {
        format: serde_json::from_value(json!(format)).context("--format")?,
        url,
        token: read(args.token_file)?,
        ca: read(args.ca_file)?,
        cluster: args.cluster_name.unwrap_or(client.address().to_owned()),
        from: args.from.unwrap_or_default(),
        to: args.to.join(", "),
        releases: args.releases,
    };
    match (receiver.format == ReceiverFormat::Mail, receiver.from.is_empty(), receiver.to.is_empty()) {
        (true, false, false) if !receiver.token.is_empty() => {
            Err("mail takes USER:PASSWORD@ in the URL, not --token-file".into())
        }
        (true, false, false) | (false, true, true) => copepod_notifications::check_receiver(&receiver),
        (true, ..) => Err("mail needs --from and --to".into()),
        (false, ..) => Err("--from and --to are only for mail".into()),
    }
    .map_err(CliError::new)?;
    Ok(receiver)
}

pub async fn add(args: ReceiverArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let name = args.name.clone();
    names::dns_label(&name).context(format!("invalid name {name:?}"))?;
    let receiver = settings(args, client)?;
    if receiver.releases
        && let Some(limits) = client.limits().await?
    {
        limits.level.require(Gate::ReleaseMessages, "--releases").map_err(CliError::new)?;
    }

    let home = home_of(client, namespace).await?;
    let id = home::id(home, &name);
    if home != ALERTS_NAMESPACE {
        check_in_namespace(client, home, &id, &receiver).await?;
    }
    let fields = json!(receiver);
    let filled = fields.as_object().into_iter().flatten().filter(|(_, value)| !text(value).is_empty());
    let data: Map<String, Value> =
        filled.map(|(key, it)| (key.clone(), BASE64_STANDARD.encode(text(it)).into())).collect_map();
    let (secrets, secret) = (client.api::<Secret>(home), secret_name(&name));
    let object = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": secret}, "data": data});
    let change = match secrets.create(&object, false).await? {
        Err(status) if status.code() == 409 => secrets.replace(&secret, &object).await?.map(|_| "replaced")?,
        created => created.map(|_| "added")?,
    };
    let scope = match (home, receiver.releases) {
        (ALERTS_NAMESPACE, false) => String::new(),
        (ALERTS_NAMESPACE, true) => " for alerts and releases".to_owned(),
        (_, false) => format!(" for the alerts of {home}"),
        (_, true) => format!(" for the alerts and releases of {home}"),
    };
    say!("receiver {name} {change} ({}){scope}; try it with `copepod alerts test {id}`", text(&fields["format"]));
    Ok(())
}

/// Refuses now what the servers would refuse at the first alert.
async fn check_in_namespace(client: &Client, home: &str, id: &str, receiver: &AlertReceiver) -> CliResult {
    let (host, _) = copepod_notifications::destination(receiver).map_err(CliError::new)?;
    let path = format!("/copepod/v1/alerts/test?namespace={}&host={}", encode(home), encode(&host));
    if let Some(refusal) = client.post(&path, &json!({})).await??["refusal"].as_str() {
        return Err(CliError::new(format!("the receiver was not added: {refusal}")));
    }
    let listed = home::fetch(client, home).await?;
    let ids = list(&listed["receivers"]).iter().map(|receiver| text(&receiver["name"]));
    let n_others = ids.filter(|other| *other != id && home::split(other, None).0 == Some(home)).count();
    if n_others >= AlertReceiver::OF_NAMESPACE_MAX {
        let why = format!("a namespace has at most {} receivers", AlertReceiver::OF_NAMESPACE_MAX);
        return Err(CliError::new(why).hint("remove one with `copepod alerts remove-receiver`"));
    }
    Ok(())
}

pub async fn remove(id: &str, client: &Client, namespace: Option<&str>) -> CliResult {
    let (namespace, name) = home::split(id, namespace);
    let home = home_of(client, namespace).await?;
    let deleted = client.api::<Secret>(home).delete(&secret_name(name), &DeleteParams::default()).await?;
    if_found(deleted)?.ok_or_else(|| no_receiver(home, name))?;
    say!("receiver {} removed", home::id(home, name));
    Ok(())
}

/// An empty `id` stands for all.
pub async fn test(id: &str, client: &Client, namespace: Option<&str>) -> CliResult {
    let (namespace, name) = home::split(id, namespace);
    let home = home_of(client, namespace).await?;
    let path = format!("/copepod/v1/alerts/test?namespace={}&name={}", encode(home), encode(name));
    let answer = client.post(&path, &json!({})).await??;
    let results = list(&answer["results"]);
    for result in results {
        let outcome = result["error"].as_str().map_or("accepted".to_owned(), |error| format!("failed: {error}"));
        say!("{}: {outcome}", text(&result["name"]));
    }
    match results.iter().filter(|result| result["error"].is_string()).count() {
        0 if results.is_empty() => Err(no_receiver(home, name)),
        0 => Ok(()),
        n => Err(CliError::new(format!("{n} of {} receivers did not accept the test", results.len()))),
    }
}

pub async fn allow(args: AllowArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let (maps, name) = (client.api::<ConfigMap>(ALERTS_NAMESPACE), AlertReceiver::NETWORKS_CONFIG_MAP);
    let key = namespace.unwrap_or(AlertReceiver::ALL_NAMESPACES);
    let whose = namespace.unwrap_or("all namespaces");
    let stored = home::config_map(client, ALERTS_NAMESPACE, name).await?;
    let mut networks: BTreeSet<String> = text(&stored["data"][key]).split_whitespace().map(str::to_owned).collect();
    for network in args.networks.iter().map(|network| network.trunc().to_string()) {
        if !args.remove {
            networks.insert(network);
        } else if !networks.remove(&network) {
            let error = CliError::new(format!("{network} is not on the list of {whose}"));
            return Err(error.hint("`copepod alerts` shows the lists"));
        }
    }
    let networks = Some(Vec::from_iter(networks).join(" ")).filter(|list| !list.is_empty());
    // With the version, it fails if somebody has changed the list meanwhile.
    let metadata = json!({"resourceVersion": stored["metadata"]["resourceVersion"]});
    maps.merge(name, &json!({"metadata": metadata, "data": {key: networks}})).await??;
    match networks {
        Some(networks) => say!("the receivers of {whose} may reach public addresses and {networks}"),
        None => say!("the list of {whose} is empty"),
    }
    Ok(())
}

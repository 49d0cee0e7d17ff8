//! `copepod alerts`: lists what fires, and manages receivers and silences.

mod home;
mod receivers;
mod silences;

use clap::{Args, Subcommand};
use copepod_api::time::rfc3339;
use copepod_problems::{Alert, AlertReceiver};
use serde_json::Value;

use crate::{
    connection::Client,
    error::{CliResult, ErrorContext},
    output::{counted, list, say, table, text, time},
};
use receivers::{AllowArgs, ReceiverArgs};
use silences::{SilenceArgs, shorten};

#[derive(Args)]
pub struct AlertsArgs {
    #[command(subcommand)]
    command: Option<AlertsCommand>,
    /// Output format
    #[arg(short, long, value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

#[derive(Subcommand)]
enum AlertsCommand {
    /// Add or replace an alert receiver
    ///
    /// A receiver sends alerts to a webhook, ntfy, Slack, email or Alertmanager, or sends heartbeats to a URL. If you
    /// set --namespace, or have access to only one namespace, the receiver gets only that namespace's alerts.
    #[command(after_help = "Examples:
  copepod alerts add-receiver phone https://ntfy.example.org/alerts --format ntfy
  copepod alerts add-receiver ops smtp://mail.example.org --from copepod@example.org --to ops@example.org
  copepod alerts add-receiver watchdog https://ping.example.org/1234 --format heartbeat
  copepod alerts add-receiver team https://chat.example.org/hooks/1234 -n shop --releases")]
    AddReceiver(Box<ReceiverArgs>),
    /// Remove an alert receiver
    #[command(after_help = "Examples:\n  copepod alerts remove-receiver phone")]
    RemoveReceiver {
        /// Name of the receiver
        name: String,
    },
    /// Send a test alert
    #[command(after_help = "Examples:\n  copepod alerts test\n  copepod alerts test phone")]
    Test {
        /// Name of the receiver [default: all receivers]
        name: Option<String>,
    },
    /// Allow namespace receivers to reach private addresses
    ///
    /// Applies to all namespaces unless you set --namespace.
    #[command(after_help = "Examples:
  copepod alerts allow 10.0.5.7 -n shop
  copepod alerts allow 192.168.20.0/24
  copepod alerts allow 10.0.5.7 -n shop --remove")]
    Allow(AllowArgs),
    /// Temporarily mute notifications for matching alerts
    #[command(after_help = "Examples:
  copepod alerts silence KubeNodeNotReady --object node/n2 --for 8h
  copepod alerts silence -n staging --for 24h --comment 'load test'
  copepod alerts silence --all --for 30m")]
    Silence(SilenceArgs),
    /// Remove a silence
    #[command(after_help = "Examples:\n  copepod alerts unsilence 3f9a1c")]
    Unsilence {
        /// ID of the silence, as shown by `copepod alerts`
        id: String,
    },
}

pub async fn run(args: AlertsArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    match args.command {
        None => print(client, namespace.unwrap_or_default(), args.output.is_some()).await,
        Some(AlertsCommand::AddReceiver(receiver)) => receivers::add(*receiver, client, namespace).await,
        Some(AlertsCommand::RemoveReceiver { name }) => receivers::remove(&name, client, namespace).await,
        Some(AlertsCommand::Test { name }) => receivers::test(&name.unwrap_or_default(), client, namespace).await,
        Some(AlertsCommand::Allow(networks)) => receivers::allow(networks, client, namespace).await,
        Some(AlertsCommand::Silence(silence)) => silences::add(silence, client, namespace).await,
        Some(AlertsCommand::Unsilence { id }) => silences::remove(&id, client, namespace).await,
    }
}

async fn print(client: &Client, namespace: &str, is_json: bool) -> CliResult {
    let answer = home::fetch(client, namespace).await?;
    if is_json {
        println!("{answer:#}");
        return Ok(());
    }
    if answer["namespaceMissing"] == true {
        eprintln!("warning: namespace {namespace} does not exist; `copepod get namespaces` lists them");
    }
    if answer["hasLeader"] == false {
        say!("warning: this server has no leader, so this may be out of date; see `copepod server list`\n");
    }
    for shown in list(&answer["alerts"]) {
        let alert: Alert = serde_json::from_value(shown.clone()).context("invalid alert")?;
        let mut line = format!("{} ({}): {}", alert.name, text(&shown["severity"]), alert.object);
        line.extend((!alert.object.namespace.is_empty()).then(|| format!(" in {}", alert.object.namespace)));
        line += &format!(", since {}", rfc3339(alert.since));
        line.extend(shown.get("silencedUntil").map(|until| format!(", silenced until {}", time(until))));
        say!("{line}\n  {}\n  hint: {}", alert.message, alert.cure);
    }
    if list(&answer["alerts"]).is_empty() {
        say!("no alerts are firing{}", if answer["partial"] == true { " on objects that you may read" } else { "" });
    }
    if let Some(n_pending) = answer["pending"].as_u64().filter(|count| *count > 0) {
        eprintln!("{} will fire if the cause lasts; see `copepod status`", counted(n_pending, "alert"));
    }
    let print_table = |header: &[&str], rows: Vec<Vec<String>>| {
        let header = vec![header.iter().map(|name| (*name).to_owned()).collect()];
        print!("\n{}", table(&[header, rows].concat()));
    };
    let or = |value: &Value, default: &str| Some(text(value)).filter(|it| !it.is_empty()).unwrap_or(default).to_owned();
    if let Some(silences) = answer["silences"].as_object().filter(|all| !all.is_empty()) {
        let rows = silences.iter().map(|(id, it)| {
            let [alert, namespace, object] =
                ["alert", "namespace", "object"].map(|field| shorten(&or(&it[field], "*")));
            vec![id.clone(), alert, namespace, object, time(&it["until"]), shorten(text(&it["comment"]))]
        });
        print_table(&["SILENCE", "ALERT", "NAMESPACE", "OBJECT", "UNTIL", "COMMENT"], rows.collect());
    }
    match answer["receivers"].as_array() {
        Some(all) if all.is_empty() => say!("\nnobody is notified; add a receiver with `copepod alerts add-receiver`"),
        Some(all) => {
            let rows = all.iter().map(|it| {
                let [name, format, error, releases] = ["name", "format", "error", "releases"].map(|field| &it[field]);
                let releases = if *releases == true { ", with releases" } else { "" };
                vec![or(name, "-"), or(format, "-") + releases, or(error, "-")]
            });
            print_table(&["RECEIVER", "FORMAT", "LAST ERROR"], rows.collect());
        }
        None => (),
    }
    if let Some(lists) = answer["allowedNetworks"].as_object().filter(|lists| !lists.is_empty()) {
        let rows = lists.iter().map(|(key, list)| vec![key.replace(AlertReceiver::ALL_NAMESPACES, "*"), or(list, "")]);
        print_table(&["RECEIVERS OF", "MAY ALSO REACH"], rows.collect());
    }
    Ok(())
}

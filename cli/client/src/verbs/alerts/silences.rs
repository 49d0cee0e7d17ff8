//! Begins and ends silences.

use std::time::Duration;

use clap::Args;
use copepod_api::{CollectMap, Timestamp, json, time::rfc3339};
use copepod_problems::{ALERTS_NAMESPACE, Alert, AlertRule, AlertSilence};
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Map, Value, json};

use super::home;
use crate::{
    cluster::targets,
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    flags,
    output::{say, text},
};

/// The size limit for a comment.
const COMMENT_BYTES_MAX: usize = 4 << 10;

/// The length limit for each displayed field of a silence.
const TEXT_CHARS_MAX: usize = 256;

#[derive(Args)]
pub struct SilenceArgs {
    /// Silence only alerts with this name
    alert: Option<String>,
    /// Silence only alerts about this object
    #[arg(long, value_name = "TYPE/NAME")]
    object: Option<String>,
    /// Silence all alerts
    #[arg(long, conflicts_with_all = ["alert", "object"])]
    all: bool,
    /// Duration of the silence
    #[arg(long = "for", value_parser = flags::duration, default_value = "2h", value_name = "DURATION")]
    duration: Duration,
    /// Reason for the silence
    #[arg(long)]
    comment: Option<String>,
}

/// `kube-system` if the user may silence the whole cluster, and otherwise `own`.
async fn home_of<'a>(client: &Client, own: &'a str) -> CliResult<&'a str> {
    home::widest(client, "patch", "configmaps", AlertSilence::CONFIG_MAP, own).await
}

pub async fn add(args: SilenceArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    if args.alert.is_none() && args.object.is_none() && namespace.is_none() && !args.all {
        return Err(CliError::new("say what to silence").hint("name an alert, or pass --object, --namespace or --all"));
    }
    check_comment(args.comment.as_deref().unwrap_or_default())?;

    let names: Vec<&str> = AlertRule::ALL.iter().map(|rule| rule.name).collect();
    if let Some(alert) = args.alert.as_deref().filter(|alert| !names.contains(alert)) {
        return Err(
            CliError::new(format!("there is no alert {alert}")).hint(format!("the alerts are {}", names.join(", ")))
        );
    }
    let (object, namespace) = match args.object {
        None => (String::new(), namespace.unwrap_or_default()),
        Some(server) if server.starts_with("server/") => (server, ""),
        Some(object) => {
            let (kind, name) = targets::one(client, namespace.unwrap_or(client.namespace()), &[object]).await?;
            let namespace = if kind.is_namespaced() { namespace.unwrap_or(client.namespace()) } else { "" };
            client.api_of(kind, namespace).get(&name).await??;
            (format!("{}/{name}", kind.name.to_lowercase()), namespace)
        }
    };
    let until = Timestamp::now().checked_add(args.duration).ok().filter(|_| !args.duration.is_zero());
    let until = until.ok_or_else(|| CliError::new("--for is out of range"))?;
    let home = match (namespace, object.as_str()) {
        ("", "") => home_of(client, client.namespace()).await?,
        // A node or a server.
        ("", _) => ALERTS_NAMESPACE,
        _ => home_of(client, namespace).await?,
    };
    let namespace = if home == ALERTS_NAMESPACE { namespace } else { home };
    let (alert, comment) = (args.alert.unwrap_or_default(), args.comment.unwrap_or_default());
    let silence = AlertSilence { alert, namespace: namespace.to_owned(), object, until, comment };
    let firing = serde_json::from_value::<Vec<Alert>>(json::take(&mut home::fetch(client, "").await?, "alerts"))
        .context("invalid alerts")?;
    let name = format!("{:06x}", Timestamp::now().as_microsecond() & 0xff_ffff);
    edit(client, home, &name, json!(silence).to_string().into()).await?;
    let n_matched = firing.iter().filter(|alert| alert.is_silenced_by(&silence)).count();
    let id = home::id(home, &name);
    say!("silence {id} lasts until {}; it matches {n_matched} of the alerts that fire now", rfc3339(until));
    Ok(())
}

pub async fn remove(id: &str, client: &Client, namespace: Option<&str>) -> CliResult {
    let (home, name) = match home::split(id, None) {
        (Some(home), name) => (home, name),
        (None, name) => (home_of(client, namespace.unwrap_or(client.namespace())).await?, name),
    };
    edit(client, home, name, Value::Null).await?;
    say!("silence {id} ended");
    Ok(())
}

/// Shortens a field for display. Stored silences can have any length, because users can write their ConfigMap directly.
pub fn shorten(field: &str) -> String {
    let mut shown: String = field.chars().take(TEXT_CHARS_MAX).collect();
    if shown.len() < field.len() {
        shown.push_str("...");
    }
    shown
}

fn check_comment(comment: &str) -> CliResult {
    if comment.len() > COMMENT_BYTES_MAX {
        let message = format!("--comment exceeds the limit of {COMMENT_BYTES_MAX} bytes");
        return Err(CliError::new(message).hint("shorten it, or link to the details"));
    }
    Ok(())
}

/// Sets a silence or, with null, removes it. Removes those that have expired as well.
async fn edit(client: &Client, home: &str, name: &str, value: Value) -> CliResult {
    let stored = home::config_map(client, home, AlertSilence::CONFIG_MAP).await?;
    if value.is_null() && stored["data"][name].is_null() {
        let error = CliError::new(format!("there is no silence {}", home::id(home, name)));
        return Err(error.hint("`copepod alerts` lists the silences"));
    }
    let is_over =
        |json: &Value| serde_json::from_str::<AlertSilence>(text(json)).is_ok_and(|it| it.until < Timestamp::now());
    let (expired, others): (Vec<_>, Vec<_>) =
        stored["data"].as_object().into_iter().flatten().partition(|(_, json)| is_over(json));
    if !value.is_null() && home != ALERTS_NAMESPACE && others.len() >= AlertSilence::OF_NAMESPACE_MAX {
        let why = format!("a namespace has at most {} silences", AlertSilence::OF_NAMESPACE_MAX);
        return Err(CliError::new(why).hint("end one with `copepod alerts unsilence`"));
    }
    let mut data: Map<String, Value> = expired.into_iter().map(|(name, _)| (name.clone(), Value::Null)).collect_map();
    data.insert(name.to_owned(), value);
    client.api::<ConfigMap>(home).merge(AlertSilence::CONFIG_MAP, &json!({ "data": data })).await??;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comment_is_limited_in_bytes() {
        let longest = "é".repeat(2048);
        check_comment(&longest).unwrap();
        assert!(check_comment(&format!("{longest}x")).unwrap_err().message.contains("4096 bytes"));
    }

    #[test]
    fn a_long_field_is_shortened_for_display() {
        let longest = "é".repeat(256);
        assert_eq!(shorten(&longest), longest);

        let too_long = "é".repeat(257);
        assert_eq!(shorten(&too_long), format!("{longest}..."));
    }
}

//! Alerts of one name as the message that a receiver takes.

use std::collections::BTreeMap;

use copepod_api::{CollectMap, Timestamp, json::set_field, time::rfc3339};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{Alert, AlertReceiver, AlertSeverity, ReceiverFormat};

/// ntfy turns more than 4096 bytes into an attachment.
const TEXT_BYTES_MAX: usize = 3500;

/// The limit of the Slack format. Discord accepts that format too, up to 2000 characters; Slack recommends at most 4000.
pub(crate) const CHAT_BYTES_MAX: usize = 2000;

/// The limit of a title in a chat or in ntfy, which accepts 1 KB.
pub(crate) const TITLE_BYTES_MAX: usize = 500;

/// The room that is reserved for the line that counts the omitted alerts.
const FOOTER_BYTES: usize = 50;

/// The title is the subject of a mail, and the first line on a phone.
const TITLE_OBJECTS_MAX: usize = 3;

pub struct AlertMessage {
    /// One line.
    pub title: String,
    /// For HTTP, with lowercase names.
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

/// `alerts` have the same name.
pub fn render(name: &str, receiver: &AlertReceiver, alerts: &[Alert], now: Timestamp) -> AlertMessage {
    let (title, cluster) = (title(&receiver.cluster, alerts), receiver.cluster.as_str());
    let firing = alerts.iter().find(|alert| alert.ended.is_none());
    let (headers, body) = match receiver.format {
        ReceiverFormat::Webhook => as_json(&webhook(name, cluster, alerts, &title)),
        ReceiverFormat::Alertmanager => {
            // Like Prometheus, let an alert outlive three missed repetitions.
            let end = now.checked_add(receiver.format.repeat_interval() * 4).unwrap_or(now);
            let posted = alerts.iter().map(|alert| postable(cluster, alert, &rfc3339(alert.ended.unwrap_or(end))));
            as_json(&posted.collect::<Value>())
        }
        ReceiverFormat::Slack => {
            let heading = shorten(&escape_for_chat(&title), TITLE_BYTES_MAX) + "\n";
            let text = text_within(alerts, CHAT_BYTES_MAX - heading.len(), escape_for_chat);
            as_json(&chat_body(&format!("{heading}{text}")))
        }
        ReceiverFormat::Ntfy => {
            let (priority, tag) = match firing.map(|alert| alert.severity) {
                Some(AlertSeverity::Critical) => ("high", "rotating_light"),
                Some(AlertSeverity::Warning) => ("default", "warning"),
                None => ("low", "white_check_mark"),
            };
            (ntfy_headers(&shorten(&title, TITLE_BYTES_MAX), priority, tag), text(alerts))
        }
        ReceiverFormat::Mail | ReceiverFormat::Heartbeat => (Vec::new(), text(alerts)),
    };
    AlertMessage { title, headers, body }
}

/// Returns the headers and the body of a request.
pub(crate) fn as_json(body: &impl Serialize) -> (Vec<(&'static str, String)>, String) {
    (vec![("content-type", "application/json".to_owned())], json!(body).to_string())
}

/// The text must be escaped already.
pub(crate) fn chat_body(text: &str) -> Value {
    json!({"text": text, "mrkdwn": false, "unfurl_links": false})
}

pub(crate) fn ntfy_headers(title: &str, priority: &str, tag: &str) -> Vec<(&'static str, String)> {
    let headers =
        [("content-type", "text/plain; charset=utf-8"), ("title", title), ("priority", priority), ("tags", tag)];
    headers.map(|(name, value)| (name, value.to_owned())).to_vec()
}

fn place(alert: &Alert) -> String {
    match alert.object.namespace.as_str() {
        "" => alert.object.to_string(),
        namespace => format!("{} in {namespace}", alert.object),
    }
}

/// `deployment/web, job/seed in shop; job/sum in bank and 2 more`: those that fire, or else those that have ended.
fn places(alerts: &[Alert]) -> String {
    let is_firing = alerts.iter().any(|alert| alert.ended.is_none());
    let mut named: Vec<&Alert> = alerts.iter().filter(|alert| alert.ended.is_none() == is_firing).collect();
    named.sort_by_key(|alert| std::cmp::Reverse(alert.ended.unwrap_or(alert.since)));
    let n_more = named.len().saturating_sub(TITLE_OBJECTS_MAX);
    let mut by_namespace = BTreeMap::<&str, Vec<String>>::new();
    for alert in named.into_iter().take(TITLE_OBJECTS_MAX) {
        by_namespace.entry(&alert.object.namespace).or_default().push(alert.object.to_string());
    }
    let groups = by_namespace.into_iter().map(|(namespace, objects)| match namespace {
        "" => objects.join(", "),
        _ => format!("{} in {namespace}", objects.join(", ")),
    });
    let places = groups.collect::<Vec<_>>().join("; ");
    if n_more == 0 { places } else { format!("{places} and {n_more} more") }
}

/// `[FIRING:2] KubeNodeNotReady node/n1, node/n2 (prod)`.
fn title(cluster: &str, alerts: &[Alert]) -> String {
    let mut title = match alerts.iter().filter(|alert| alert.ended.is_none()).count() {
        0 => "[RESOLVED]".to_owned(),
        n => format!("[FIRING:{n}]"),
    };
    title.extend(alerts.first().map(|alert| format!(" {} {}", alert.name, places(alerts))));
    title.extend((!cluster.is_empty()).then(|| format!(" ({cluster})")));
    title.replace(char::is_control, "?")
}

/// Escapes Slack's markup, and the plain mentions and Markdown links of Mattermost and Discord.
pub(crate) fn escape_for_chat(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('@', "@\u{200b}").replace("](", "]\u{200b}(")
}

pub(crate) fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(bytes_max - 3)])
}

fn text(alerts: &[Alert]) -> String {
    text_within(alerts, TEXT_BYTES_MAX, str::to_owned)
}

/// Lists the latest changes first, as far as they fit after escaping. The first one is shortened if necessary.
fn text_within(alerts: &[Alert], bytes_max: usize, escape: fn(&str) -> String) -> String {
    let room = bytes_max - FOOTER_BYTES;
    let mut alerts: Vec<&Alert> = alerts.iter().collect();
    alerts.sort_by_key(|alert| std::cmp::Reverse(alert.ended.unwrap_or(alert.since)));
    let mut text = String::new();
    for (n_done, alert) in alerts.iter().enumerate() {
        let paragraph = match alert.ended {
            Some(at) => format!("Resolved at {}: {}\nIt was: {}\n\n", rfc3339(at), place(alert), alert.message),
            None => format!(
                "{}, since {}\n{}\nWhat to do: {}\n\n",
                place(alert),
                rfc3339(alert.since),
                alert.message,
                alert.cure
            ),
        };
        let paragraph = shorten(&escape(paragraph.trim_end()), room - 2) + "\n\n";
        if text.len() + paragraph.len() > room {
            return text + &format!("and {} more; see `copepod alerts`", alerts.len() - n_done);
        }
        text += &paragraph;
    }
    text.trim_end().to_owned()
}

fn labels(cluster: &str, alert: &Alert) -> BTreeMap<String, Value> {
    let (object, kind) = (&alert.object, alert.object.kind.to_lowercase());
    // In Prometheus, `job` is the scrape job.
    let kind = if kind == "job" { "job_name" } else { kind.as_str() };
    let texts =
        [("alertname", &*alert.name), ("cluster", cluster), ("namespace", &*object.namespace), (kind, &*object.name)];
    let texts =
        texts.into_iter().filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.to_owned(), json!(value)));
    texts.chain([("severity".to_owned(), json!(alert.severity))]).collect_map()
}

/// An alert as `POST /api/v2/alerts` of Alertmanager takes it.
fn postable(cluster: &str, alert: &Alert, end: &str) -> Value {
    let summary = format!("{}: {}", alert.name, place(alert));
    json!({
        "labels": labels(cluster, alert), "startsAt": rfc3339(alert.since), "endsAt": end,
        "annotations": {"summary": summary, "description": alert.message, "action": alert.cure},
    })
}

/// Version 4 of what Alertmanager sends to webhooks.
fn webhook(receiver: &str, cluster: &str, alerts: &[Alert], title: &str) -> Value {
    let status = |is_firing: bool| if is_firing { "firing" } else { "resolved" };
    let one = |alert: &Alert| {
        let mut value = postable(cluster, alert, &alert.ended.map_or("0001-01-01T00:00:00Z".to_owned(), rfc3339));
        // FNV-1a, as in Prometheus.
        let hash = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        let fingerprint = value["labels"].to_string().bytes().fold(0xcbf2_9ce4_8422_2325, hash);
        set_field(&mut value, ["fingerprint"], json!(format!("{fingerprint:016x}")));
        set_field(&mut value, ["status"], json!(status(alert.ended.is_none())));
        set_field(&mut value, ["generatorURL"], json!(""));
        value
    };
    let all: Vec<Value> = alerts.iter().map(one).collect();
    let common = |field: &str| {
        let mut pairs = all.first().and_then(|first| first[field].as_object().cloned()).unwrap_or_default();
        pairs.retain(|name, value| all.iter().all(|other| other[field][name] == *value));
        pairs
    };
    let name = alerts.first().map_or("", |alert| alert.name.as_str());
    json!({
        "version": "4", "groupKey": format!("{{}}:{{alertname=\"{name}\"}}"), "truncatedAlerts": 0,
        "status": status(alerts.iter().any(|alert| alert.ended.is_none())), "receiver": receiver,
        "groupLabels": {"alertname": name}, "commonLabels": common("labels"), "commonAnnotations": common("annotations"),
        "externalURL": "", "alerts": all, "title": title,
    })
}

//! `copepod audit`: who asked for what, from the audit logs of all servers.

use std::collections::BTreeMap;

use clap::Args;
use copepod_api::{
    audit::{ANY_RESOURCE, AuditAnswer, AuditEvent, AuditQuery, COUNT_ANNOTATION, GAP_ANNOTATION, REPORTER_ANNOTATION},
    time,
};
use serde_json::{Value, json};

use crate::{
    cluster::targets,
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    flags::moments,
    output,
};

#[derive(Args)]
#[command(after_help = "Examples:
  copepod audit secret/db -n shop
  copepod audit --subresource exec --since 24h
  copepod audit --user developer --refused -o json")]
pub struct AuditArgs {
    /// Resource type or object, such as secrets or secret/db. Without -n, all namespaces are searched [default: all
    /// requests]
    #[arg(value_name = "TYPE[/NAME]")]
    what: Option<String>,
    /// Show only requests for this subresource, such as exec, attach, portforward, log or token
    #[arg(long)]
    subresource: Option<String>,
    /// Show only requests made by this user, including requests that impersonate the user
    #[arg(long)]
    user: Option<String>,
    /// Show only requests with one of these verbs, such as get,list,watch
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Show only requests that were denied with status 401 or 403
    #[arg(long)]
    refused: bool,
    /// Show only events after this time. Accepts a relative duration (10m, 7d), a local time (02:45, "2030-01-31
    /// 02:45") or an RFC 3339 timestamp
    #[arg(long, value_name = "MOMENT", value_parser = moments::bound)]
    since: Option<String>,
    /// Show only events before this time. Accepts the same formats as --since
    #[arg(long, value_name = "MOMENT", value_parser = moments::bound)]
    until: Option<String>,
    /// Maximum number of recent events to show
    #[arg(long, default_value_t = 100)]
    limit: usize,
    /// Output format: one audit.k8s.io/v1 Event per line
    #[arg(long, short, value_parser = ["json"])]
    output: Option<String>,
}

/// Formats a bound of the period as the audit log does. A missing bound is empty.
fn audit_time(bound: Option<String>) -> CliResult<String> {
    let at = bound.as_deref().map(moments::timestamp).transpose().map_err(CliError::new)?;
    Ok(at.map(time::rfc3339_micro).unwrap_or_default())
}

pub async fn run(client: &Client, args: AuditArgs, namespace: Option<&str>) -> CliResult {
    let [since, until] = moments::period(args.since.as_deref(), args.until.as_deref())?;
    let mut query = AuditQuery {
        user: args.user.unwrap_or_default(),
        verbs: args.verb,
        refused: args.refused,
        since: audit_time(since)?,
        until: audit_time(until)?,
        limit: args.limit,
        ..AuditQuery::default()
    };
    query.object.namespace = namespace.unwrap_or_default().to_owned();
    query.object.subresource = args.subresource.unwrap_or_default();
    if let Some(what) = args.what {
        let targets = targets::resolve(client, namespace.unwrap_or(client.namespace()), &[what]).await?;
        let [(kind, name)] = &targets[..] else { return Err(CliError::new("name one type or one object")) };
        targets::check_scope(kind, namespace)?;
        (query.object.api_group, query.object.resource) = (kind.group.to_string(), kind.plural.to_string());
        query.object.name = name.clone().unwrap_or_default();
    }
    let answers = client.post("/copepod/v1/audit", &json!(query)).await?.map_err(|status| match status.code() {
        404 => CliError::new("this server has no audit log"),
        _ => status.into(),
    })?;
    let answers: BTreeMap<String, Value> = serde_json::from_value(answers).context("the server's response")?;

    let (mut events, mut missing, mut has_more) = (Vec::new(), Vec::new(), false);
    for (server, answer) in answers {
        missing.extend(answer["error"].as_str().map(|why| format!("server {server}: {why}")));
        let answer: AuditAnswer = serde_json::from_value(answer).context("the server's response")?;
        answer.problem.iter().for_each(|problem| eprintln!("warning: server {server}: {}", output::plain(problem)));
        answer.begins.iter().for_each(|at| eprintln!("note: server {server} has removed its events from before {at}"));
        note_removals(&server, &answer);
        has_more |= answer.has_more;
        events.extend(answer.events.into_iter().rev().map(|event| (event, server.clone())));
    }
    events.sort_by(|(one, _), (other, _)| one.stage_timestamp.cmp(&other.stage_timestamp));
    // Gaps do not count towards the limit.
    let too_old = events.iter().enumerate().rev().filter(|(_, (event, _))| !event.is_gap()).nth(args.limit);
    let shown = &events[too_old.map_or(0, |(place, _)| place + 1)..];
    if has_more || shown.len() < events.len() {
        eprintln!("note: older events match too; raise --limit or set --until");
    }
    if args.output.is_some() {
        shown.iter().for_each(|(event, _)| println!("{}", json!(event)));
    } else if shown.is_empty() {
        eprintln!("no audit events match");
    } else {
        let head = ["TIME", "SERVER", "USER", "SOURCE", "CODE", "VERB", "REQUEST"].map(str::to_owned);
        let rows: Vec<_> = [head].into_iter().chain(shown.iter().map(|(event, server)| row(event, server))).collect();
        print!("{}", output::table(&rows));
    }
    match missing.is_empty() {
        true => Ok(()),
        false => Err(CliError::new(format!("the answer is incomplete: {}", missing.join("; ")))),
    }
}

/// Names the users whose events end before the log does, the most recent first.
fn note_removals(server: &str, answer: &AuditAnswer) {
    const NAMED_MAX: usize = 5;
    let is_after_start = |(_, until): &(&String, &String)| answer.begins.as_ref().is_none_or(|start| *until > start);
    let mut removed = Vec::from_iter(answer.removed.iter().filter(is_after_start));
    removed.sort_by(|(_, one), (_, other)| other.cmp(one));
    for (user, until) in removed.iter().take(NAMED_MAX) {
        eprintln!("note: server {server} has removed events of {} from up to {until}", output::plain(user));
    }
    if let n_more @ 1.. = removed.len().saturating_sub(NAMED_MAX) {
        eprintln!("note: server {server} has removed older events of {}", output::counted(n_more, "more user"));
    }
}

fn row(event: &AuditEvent, server: &str) -> [String; 7] {
    let mut user = event.user.username.to_string();
    user.extend(event.impersonated_user.as_ref().map(|other| format!(" as {}", other.username)));
    let code = event.response_status["code"].as_u64().map(|code| code.to_string()).unwrap_or_default();
    let (at, source) = (output::time(&json!(event.request_received_timestamp)), event.source_ips.last().cloned());
    [
        at,
        server.to_owned(),
        user,
        source.unwrap_or_default(),
        code,
        event.verb.clone(),
        request(event) + &remarks(event),
    ]
    .map(|cell| if cell.is_empty() { "-".to_owned() } else { cell.replace(char::is_control, " ") })
}

fn remarks(event: &AuditEvent) -> String {
    let count = event.annotations.get(COUNT_ANNOTATION).map(|count| format!(" (requests: {count})"));
    let reporter = event.annotations.get(REPORTER_ANNOTATION).map(|node| format!(" (kubelet API of {node})"));
    count.into_iter().chain(reporter).collect()
}

fn request(event: &AuditEvent) -> String {
    let Some(object) = &event.object_ref else {
        let objects = match event.objects().filter(|object| object.resource != ANY_RESOURCE).count() {
            0 => String::new(),
            count => format!(" (objects: {count})"),
        };
        return event.annotations.get(GAP_ANNOTATION).cloned().unwrap_or(format!("{}{objects}", event.request_uri));
    };
    let parts = [&object.resource, &object.name, &object.subresource].map(String::as_str);
    let mut text = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/");
    if !object.namespace.is_empty() {
        text.push_str(&format!(" -n {}", object.namespace));
    }
    for pod in event.objects().filter(|other| !other.subresource.is_empty()) {
        text.push_str(&format!(" to pods/{}/{} -n {}", pod.name, pod.subresource, pod.namespace));
    }
    let pairs = event.request_uri.split(['?', '&']);
    let words = pairs.filter_map(|pair| pair.strip_prefix("command=").or(pair.strip_prefix("cmd=")));
    let command: Vec<String> =
        words.filter_map(|it| copepod_api::percent_encoding::decode(&it.replace('+', " "))).collect();
    if command.is_empty() { text } else { format!("{text} -- {}", command.join(" ")) }
}

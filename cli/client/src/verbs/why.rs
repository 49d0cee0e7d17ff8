//! `copepod why`: prints the server's diagnosis of an object, with the last log lines of failing containers.

use clap::Args;
use copepod_api::{json, percent_encoding::encode, time::rfc3339};
use copepod_problems::{Cause, ContainerLogChoice, Finding};

use super::node_peers;
use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    log_excerpt,
    output::{list, say, text},
    targets::{self, label},
};

#[derive(Args)]
pub struct Why {
    /// TYPE/NAME, or TYPE followed by a name
    #[arg(required = true)]
    what: Vec<String>,
    /// Print the findings and their cures as JSON
    #[arg(short, long, value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

pub async fn run(why: Why, client: &Client, namespace: &str) -> CliResult {
    let (kind, name) = targets::one(client, &why.what).await?;
    let namespace = if kind.is_namespaced() { namespace } else { "" };
    let query = [("group", &*kind.group), ("plural", &*kind.plural), ("namespace", namespace), ("name", &*name)];
    let query = query.map(|(key, value)| format!("{key}={}", encode(value))).join("&");
    let mut answer = match client.get(&format!("/copepod/v1/diagnosis?{query}")).await? {
        // Only a refusal that concerns the object has its details.
        Err(status) if matches!(status.code(), 403 | 404) && status.details().is_none_or(|it| it.name.is_none()) => {
            return print_reasons_of_old_server(client, &query).await;
        }
        answer => answer?,
    };
    if why.output.is_some() {
        say!("{answer:#}");
        return Ok(());
    }
    let findings: Vec<Finding> =
        serde_json::from_value(json::take(&mut answer, "findings")).context("invalid diagnosis")?;
    if answer["hasLeader"] == false {
        say!("warning: this server has no leader, so this may be out of date; see `copepod server list`");
    }
    let (past, present): (Vec<&Finding>, Vec<&Finding>) = findings.iter().partition(|finding| finding.past.is_some());
    let is_node = kind.group.is_empty() && &*kind.plural == "nodes";
    let peers =
        if is_node { node_peers::fetch(client, &name).await.unwrap_or_default() } else { serde_json::Value::Null };
    if present.iter().all(|finding| finding.cause == Cause::Remark) && peers["problem"].is_null() {
        say!("{} has no known problem now", label(kind, &name));
    }
    let mut heading = String::new();
    for finding in present.into_iter().chain(past) {
        let mut own = format!("{} {}", finding.object.kind.to_lowercase(), finding.object.name);
        own.extend(finding.container.iter().map(|container| format!(", container {container}")));
        own.extend(finding.past.map(|at| format!(", earlier, at {}", rfc3339(at))));
        if own != heading {
            say!("{own}:");
            heading = own;
        }
        say!("  {}{}", if finding.cause == Cause::Remark { "note: " } else { "" }, finding.message);
        finding.details.iter().for_each(|detail| say!("  {detail}"));
        print_log(client, finding).await;
        finding.cures.iter().for_each(|cure| say!("  hint: {cure}"));
    }
    node_peers::print(&peers);
    Ok(())
}

async fn print_log(client: &Client, finding: &Finding) {
    let Some(log) = finding.log else { return };
    let (pod, container) = (&finding.object, finding.container.as_deref());
    let previous = log == ContainerLogChoice::Previous;
    let Some(lines) = log_excerpt::read(client, &pod.namespace, &pod.name, container, previous).await else { return };
    say!("  {}", if lines.is_empty() { "the log is empty" } else { "last log lines:" });
    lines.iter().for_each(|line| say!("    {line}"));
}

/// Version 0.1.0 tells administrators the reasons of its controllers.
async fn print_reasons_of_old_server(client: &Client, query: &str) -> CliResult {
    let answer = client.get(&format!("/copepod/v1/why?{query}")).await?.map_err(|status| {
        CliError::from(status).hint("`copepod why` needs a server of Copepod 0.2.0 or later; try `copepod describe`")
    })?;
    for (who, reasons) in answer["reasons"].as_object().into_iter().flatten() {
        say!("{who}:");
        list(reasons).iter().for_each(|reason| say!("  {}", text(reason)));
    }
    say!("this server is older than 0.2.0 and does not diagnose containers; see `copepod describe`");
    Ok(())
}

//! `copepod why`: prints the server's diagnosis of an object, with the last log lines of the containers that it asks for.

use clap::Args;
use copepod_api::{Kind, json, percent_encoding::encode, time::rfc3339};
use copepod_problems::{ApplicationHealth, ApplicationOverview, Cause, ContainerLogChoice, Finding};

use super::{apply::sites, node_peers, status};
use crate::{
    cluster::{
        log_excerpt,
        targets::{self, label},
    },
    connection::Client,
    error::{CliError, CliResult, ErrorContext, FailureCause, refused_by_endpoint},
    output::say,
};

#[derive(Args)]
pub struct Why {
    /// Object to diagnose: a service, workload or application name, TYPE/NAME or TYPE NAME [default: list all problems]
    what: Vec<String>,
    /// Output format
    #[arg(short, long, value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

pub async fn run(why: Why, client: &Client, namespace: Option<&str>) -> CliResult {
    if why.what.is_empty() {
        return list_problems(client, namespace, why.output.is_some()).await;
    }

    let scope = namespace.unwrap_or(client.namespace());
    match targets::one(client, scope, &why.what).await {
        Ok((kind, name)) => explain_object(&why, client, scope, kind, name, &mut Vec::new()).await,
        Err(error) if error.cause == Some(FailureCause::UnknownName) && why.what.len() == 1 => {
            let application = find_application(client, namespace, &why.what[0]).await?.ok_or(error)?;
            explain_application(&why, client, &application).await
        }
        Err(error) => Err(error),
    }
}

/// Finds an application that `copepod status` lists. One in the default namespace is preferred.
async fn find_application(
    client: &Client,
    namespace: Option<&str>,
    name: &str,
) -> CliResult<Option<ApplicationOverview>> {
    let Ok(overview) = status::fetch(client, namespace).await else { return Ok(None) };
    let mut found = overview.applications;
    found.retain(|application| application.name == name);
    if let Some(index) = found.iter().position(|application| application.namespace == client.namespace()) {
        return Ok(Some(found.remove(index)));
    }

    if found.len() > 1 {
        let namespaces: Vec<&str> = found.iter().map(|application| application.namespace.as_str()).collect();
        return Err(CliError::new(format!("{name} is ambiguous"))
            .hint(format!("pass -n with one of {}", namespaces.join(", "))));
    }
    Ok(found.pop())
}

async fn explain_application(why: &Why, client: &Client, application: &ApplicationOverview) -> CliResult {
    let namespace = &application.namespace;
    if why.output.is_none() {
        say!("application {} in namespace {namespace}: {}", application.shown_name(), status::state(application));
    }

    // Workloads that need each other have findings in common.
    let mut findings = Vec::new();
    let mut printed = Vec::new();
    for workload in &application.workloads {
        let (kind, name) = targets::one(client, namespace, &[workload.to_string()]).await?;
        if why.output.is_some() {
            let answer = client.get(&format!("/copepod/v1/diagnosis?{}", query(kind, namespace, &name))).await??;
            for finding in json::list_at(&answer, "findings") {
                if !findings.contains(finding) {
                    findings.push(finding.clone());
                }
            }
        } else {
            explain_object(why, client, namespace, kind, name, &mut printed).await?;
        }
    }

    if why.output.is_some() {
        println!("{:#}", serde_json::json!({"application": application, "findings": findings}));
    } else if application.state <= ApplicationHealth::Warning {
        say!("`copepod why -n {namespace}` also lists the problems of routes and volumes");
    }
    Ok(())
}

fn query(kind: &Kind, namespace: &str, name: &str) -> String {
    let namespace = if kind.is_namespaced() { namespace } else { "" };
    let terms = [("group", &*kind.group), ("plural", &*kind.plural), ("namespace", namespace), ("name", name)];
    terms.map(|(key, value)| format!("{key}={}", encode(value))).join("&") + "&connect=true"
}

/// Leaves out the findings that are already `printed`, and adds the others to them.
async fn explain_object(
    why: &Why,
    client: &Client,
    namespace: &str,
    kind: &Kind,
    name: String,
    printed: &mut Vec<Finding>,
) -> CliResult {
    let is_namespace = kind.group.is_empty() && &*kind.plural == "namespaces";
    let overview = if is_namespace { Some(status::fetch(client, Some(&name)).await?) } else { None };

    let query = query(kind, namespace, &name);
    let answer = client.get(&format!("/copepod/v1/diagnosis?{query}")).await?;
    let mut answer = answer.map_err(|status| refused_by_endpoint(&status))?;
    if why.output.is_some() {
        if let Some(overview) = &overview {
            json::set_field(&mut answer, ["status"], serde_json::json!(overview));
        }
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
    // The objects of a Compose service have the name of its Ingress.
    let may_be_site = ["ingresses", "services", "deployments", "daemonsets"].contains(&&*kind.plural);
    let loops = if may_be_site { sites::redirect_loops(client, namespace, &name).await } else { Vec::new() };
    let is_healthy =
        present.iter().all(|finding| finding.cause == Cause::Remark) && peers["problem"].is_null() && loops.is_empty();
    match &overview {
        Some(overview) if is_healthy || !overview.problems.is_empty() => status::print_problems(overview),
        None if is_healthy => say!("{} has no known problem now", label(kind, &name)),
        _ => (),
    }

    let mut heading = String::new();
    for finding in present.into_iter().chain(past) {
        if printed.contains(finding) {
            continue;
        }
        printed.push(finding.clone());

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
    if !loops.is_empty() && heading != format!("ingress {name}") {
        say!("ingress {name}:");
    }
    loops.iter().for_each(|problem| say!("  {problem}"));
    node_peers::print(&peers);
    Ok(())
}

async fn list_problems(client: &Client, namespace: Option<&str>, is_json: bool) -> CliResult {
    let overview = status::fetch(client, namespace).await?;
    if is_json {
        println!("{:#}", serde_json::json!(overview));
    } else {
        status::print_problems(&overview);
    }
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

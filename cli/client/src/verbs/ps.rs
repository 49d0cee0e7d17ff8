//! `copepod ps`: one line for each service of a project.

use std::collections::BTreeSet;

use clap::Args;
use copepod_api::{
    compose::pod_template,
    json::{at, find_number, find_text, has, list_at, map_at, text_at},
    pulled_images, stops,
};
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::{
    owned_pods::OwnedPods,
    services::{ServiceSelection, ServiceWorkload},
};
use crate::{
    cluster::{
        targets,
        workloads::{condition, is_ready},
    },
    connection::Client,
    deploy::releases,
    error::CliResult,
    output::{table, unquoted},
};

#[derive(Args)]
pub struct PsArgs {
    #[command(flatten)]
    selection: ServiceSelection,
    /// Accepted for compatibility with Docker Compose. Stopped services are always listed
    #[arg(long = "all", short = 'a')]
    _all: bool,
    /// Output format
    #[arg(short, long, alias = "format", value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

pub async fn run(args: PsArgs, client: &Client, namespace: &str) -> CliResult {
    let PsArgs { selection, output, .. } = args;
    let client = &client.keeping_connections();
    let workloads = if selection.names.is_empty() {
        let project = selection.project(client, namespace).await?;
        let all = ServiceWorkload::all(client, namespace).await?.into_iter();
        all.filter(|workload| project.is_none() || workload.project() == project).collect()
    } else {
        selection.workloads(client, namespace).await?
    };
    if workloads.is_empty() && output.is_none() {
        eprintln!("no services found in namespace {namespace}");
        return Ok(());
    }

    let all_pods = OwnedPods::read(client, namespace).await?;
    let services = client.api::<Service>(namespace).all().await?;

    // A user who may not list releases sees the stored names.
    let histories = releases::histories(client, namespace).await.unwrap_or_default();
    let shown_name = |project: String| histories.get(&project).map_or(project, |it| it.shown_name().to_owned());

    let mut rows = vec![["SERVICE", "PROJECT", "STATE", "READY", "RESTARTS", "IMAGE", "PORTS"].map(str::to_owned)];
    let mut items = Vec::new();
    for workload in &workloads {
        let pods = all_pods.of(&workload.kind.name, workload.name());
        let template = pod_template(&workload.object);
        let restarts: i64 = containers(&pods).iter().filter_map(|status| find_number(status, "restartCount")).sum();
        let images =
            list_at(template, "spec.containers").iter().map(|it| pulled_images::without_pin(text_at(it, "image")));
        let images = Vec::from_iter(images);
        let ports = published_ports(template, &services);

        items.push(json!({
            "service": workload.service(), "workload": workload.label(), "project": workload.project(),
            "state": state(&workload.object, &pods), "ready": ready(&pods), "desired": desired(&workload.object),
            "restarts": restarts, "images": images, "ports": ports,
        }));

        let is_ambiguous = workloads.iter().filter(|other| other.service() == workload.service()).count() > 1;
        let cells = [
            if is_ambiguous { targets::shortened(&workload.label()) } else { workload.service().to_owned() },
            workload.project().map(shown_name).unwrap_or_default(),
            state(&workload.object, &pods).to_owned(),
            desired(&workload.object).map(|desired| format!("{}/{desired}", ready(&pods))).unwrap_or_default(),
            restarts.to_string(),
            images.join(","),
            ports.join(","),
        ];
        rows.push(cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }));
    }

    if output.is_some() {
        println!("{:#}", Value::Array(items));
    } else {
        print!("{}", table(&rows));
    }
    Ok(())
}

fn desired(workload: &Value) -> Option<i64> {
    find_number(workload, "spec.replicas").or(find_number(workload, "status.desiredNumberScheduled"))
}

fn ready(pods: &[&Value]) -> i64 {
    pods.iter().map(|pod| i64::from(is_ready(pod) && !has(pod, "metadata.deletionTimestamp"))).sum()
}

fn containers<'a>(pods: &[&'a Value]) -> Vec<&'a Value> {
    pods.iter().copied().flat_map(|pod| list_at(pod, "status.containerStatuses")).collect()
}

fn state<'a>(workload: &Value, pods: &[&'a Value]) -> &'a str {
    let phases: Vec<&str> = pods.iter().map(|pod| text_at(pod, "status.phase")).collect();
    let is_running = phases.contains(&"Running");

    if has(workload, "metadata.deletionTimestamp") {
        return "Deleting";
    }
    if stops::is_stopped(workload) || *at(workload, "spec.replicas") == 0 || *at(workload, "spec.suspend") == true {
        return if is_running { "Stopping" } else { "Stopped" };
    }
    for (name, state) in [("Complete", "Completed"), ("Failed", "Failed")] {
        if condition(workload, name).is_some_and(|condition| text_at(condition, "status") == "True") {
            return state;
        }
    }
    if let Some(reason) = containers(pods).into_iter().find_map(|status| find_text(status, "state.waiting.reason")) {
        return reason;
    }

    if is_running {
        if ready(pods) < desired(workload).unwrap_or(0) { "NotReady" } else { "Running" }
    } else if phases.contains(&"Pending") {
        "Pending"
    } else if has(workload, "spec.schedule") {
        "Scheduled"
    } else if phases.contains(&"Failed") {
        "Failed"
    } else if phases.contains(&"Succeeded") || find_number(workload, "status.readyReplicas") > Some(0) {
        "Completed"
    } else {
        "NoPods"
    }
}

/// Lists the ports of nodes that lead to a pod, such as `8080->80/tcp`.
fn published_ports(template: &Value, services: &[Value]) -> Vec<String> {
    let labels = at(template, "metadata.labels");
    let mut ports = BTreeSet::new();
    for service in services.iter().filter(|service| has(service, "spec.selector")) {
        if map_at(service, "spec.selector").all(|(key, value)| labels.get(key) == Some(value)) {
            let outer = if text_at(service, "spec.type") == "LoadBalancer" { "port" } else { "nodePort" };
            ports.extend(list_at(service, "spec.ports").iter().filter_map(|port| mapping(port, outer, "targetPort")));
        }
    }

    let own = list_at(template, "spec.containers").iter().flat_map(|container| list_at(container, "ports"));
    ports.extend(own.filter_map(|port| mapping(port, "hostPort", "containerPort")));
    Vec::from_iter(ports)
}

fn mapping(port: &Value, outer: &str, inner: &str) -> Option<String> {
    let protocol = text_at(port, "protocol").to_lowercase();
    Some(format!("{}->{}/{protocol}", find_number(port, outer)?, unquoted(at(port, inner))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_what_the_pods_show() {
        let unready = json!({"status": {"phase": "Running"}});
        let waiting = json!([{"state": {"waiting": {"reason": "CrashLoopBackOff"}}}]);
        let crashing = json!({"status": {"phase": "Running", "containerStatuses": waiting}});
        let done = json!({"status": {"phase": "Succeeded"}});

        for (spec, pod, expected) in [
            (json!({"replicas": 1}), &unready, "NotReady"),
            (json!({"replicas": 1}), &crashing, "CrashLoopBackOff"),
            (json!({"replicas": 1}), &done, "Completed"),
            (json!({"replicas": 0}), &unready, "Stopping"),
            (json!({"schedule": "@daily"}), &done, "Scheduled"),
            (json!({"schedule": "@daily", "suspend": true}), &done, "Stopped"),
        ] {
            assert_eq!(state(&json!({"spec": spec}), &[pod]), expected);
        }
    }
}

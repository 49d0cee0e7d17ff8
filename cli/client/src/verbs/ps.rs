//! `copepod ps`: one line for each service of a project.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use copepod_api::{
    FromJson,
    compose::{
        pod_template,
        published_ports::{PortBinding, PortReach, PublishedPort, selects},
    },
    json::{at, find_number, find_text, has, list_at, set, text_at},
    pod::{
        obstacles::{self, VolumeFailureKind},
        status,
    },
    port_claims::{PORTS_REQUESTED, balanced_ports},
    pulled_images, stops,
};
use k8s_openapi::api::core::v1::{Pod, Service};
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
    output::unquoted,
    width::print_table,
};

#[derive(Args)]
pub struct PsArgs {
    #[command(flatten)]
    selection: ServiceSelection,
    /// Accepted for compatibility with Docker Compose. Stopped services are always listed
    #[arg(long = "all", short = 'a')]
    _all: bool,
    /// List the services of all projects in all namespaces
    #[arg(long, short = 'A', conflicts_with_all = ["names", "project_name"])]
    all_namespaces: bool,
    /// Output format
    #[arg(short, long, alias = "format", value_parser = ["json"], value_name = "FORMAT")]
    output: Option<String>,
}

/// The service of one line.
struct ListedService {
    workload: ServiceWorkload,
    /// Its container, if it shares the workload with other Compose services.
    container: Option<String>,
}

/// The cells of a service in the table, and its item in the JSON output.
type ServiceLine = ([String; 8], Value);

pub async fn run(args: PsArgs, client: &Client, namespace: &str) -> CliResult {
    let PsArgs { selection, all_namespaces, output, .. } = args;
    let client = &client.keeping_connections();

    let mut listed = BTreeMap::<String, Vec<ListedService>>::new();
    let mut if_empty = "no services found in any namespace".to_owned();
    if all_namespaces {
        for workload in ServiceWorkload::all(client, None).await? {
            let namespace = text_at(&workload.object, "metadata.namespace").to_owned();
            listed.entry(namespace).or_default().extend(ListedService::all_of(workload));
        }
    } else {
        let project = selection.project(client, namespace).await?;
        listed.insert(namespace.to_owned(), select(&selection, project.as_deref(), client, namespace).await?);
        if_empty = no_services(project.as_deref(), namespace);
    }

    let mut lines = Vec::new();
    let mut warnings = BTreeSet::new();
    for (namespace, services) in listed.iter().filter(|(_, services)| !services.is_empty()) {
        lines.extend(describe(services, client, namespace, &mut warnings).await?);
    }
    let (rows, items): (Vec<_>, Vec<_>) = lines.into_iter().unzip();

    if output.is_some() {
        println!("{:#}", Value::Array(items));
    } else if rows.is_empty() {
        eprintln!("{if_empty}");
    } else {
        let heading =
            ["NAMESPACE", "SERVICE", "PROJECT", "STATE", "READY", "RESTARTS", "IMAGE", "PORTS"].map(str::to_owned);
        let first_column = usize::from(!all_namespaces);
        print_table(&Vec::from_iter([&heading].into_iter().chain(&rows).map(|row| &row[first_column..])));
    }
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

async fn describe(
    listed: &[ListedService],
    client: &Client,
    namespace: &str,
    warnings: &mut BTreeSet<String>,
) -> CliResult<Vec<ServiceLine>> {
    let all_pods = OwnedPods::read(client, namespace).await?;
    let services = client.api::<Service>(namespace).all().await?;

    // A user who may not list releases sees the stored names.
    let histories = releases::histories(client, namespace).await.unwrap_or_default();
    let shown_name = |project: String| histories.get(&project).map_or(project, |it| it.shown_name().to_owned());

    let mut lines = Vec::new();
    for service in listed {
        let workload = &service.workload;
        let pods = all_pods.of(&workload.kind.name, workload.name());
        let held = pods.iter().find_map(|pod| second_writer(pod));
        let pods: Vec<Value> = pods.into_iter().map(|pod| with_only(pod, service.container.as_deref())).collect();
        let pods = Vec::from_iter(&pods);
        let template = pod_template(&workload.object);
        let restarts: i64 = containers(&pods).iter().filter_map(|status| find_number(status, "restartCount")).sum();
        let own =
            list_at(template, "spec.containers").iter().filter(|it| is_selected(it, service.container.as_deref()));
        let images: Vec<&str> = own.map(|it| pulled_images::without_pin(text_at(it, "image"))).collect();

        // As in Docker, the ports belong to the service whose network the others have joined.
        let ports =
            if service.name() == workload.service() { published_ports(template, &services) } else { BTreeMap::new() };

        for waiting in services.iter().filter(|it| selects(it, template) && condition(it, PORTS_REQUESTED).is_some()) {
            let name = text_at(waiting, "metadata.name");
            warnings.insert(format!(
                "service/{name} is waiting for a port; see `copepod why service/{name} -n {namespace}`"
            ));
        }

        let state = match held {
            Some(why) => {
                warnings.insert(why);
                VolumeFailureKind::SecondWriter.reason()
            }
            None => state(&workload.object, &pods),
        };

        let item = json!({
            "namespace": namespace,
            "service": service.name(), "workload": workload.label(), "project": workload.project(),
            "state": state, "ready": ready(&pods), "desired": desired(&workload.object),
            "restarts": restarts, "images": images, "ports": Vec::from_iter(ports.keys()), "portScopes": ports,
        });

        let is_ambiguous = listed.iter().filter(|other| other.name() == service.name()).count() > 1;
        let cells = [
            namespace.to_owned(),
            if is_ambiguous { targets::shortened(&workload.label()) } else { service.name().to_owned() },
            workload.project().map(shown_name).unwrap_or_default(),
            state.to_owned(),
            desired(&workload.object).map(|desired| format!("{}/{desired}", ready(&pods))).unwrap_or_default(),
            restarts.to_string(),
            images.join(","),
            Vec::from_iter(ports.iter().map(|(port, reach)| format!("{port} ({reach})"))).join(", "),
        ];
        lines.push((cells.map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }), item));
    }
    Ok(lines)
}

impl ListedService {
    fn all_of(workload: ServiceWorkload) -> Vec<ListedService> {
        let shared = targets::names::shared_services(&workload.object);
        if shared.is_empty() {
            return vec![ListedService { workload, container: None }];
        }
        shared
            .iter()
            .map(|name| ListedService { workload: workload.clone(), container: Some((*name).to_owned()) })
            .collect()
    }

    fn name(&self) -> &str {
        self.container.as_deref().unwrap_or(self.workload.service())
    }
}

fn no_services(project: Option<&str>, namespace: &str) -> String {
    match project {
        Some(project) => format!(
            "project {project} has no services in namespace {namespace}; `copepod status -n {namespace}` lists the \
             projects there, and --project-name selects one"
        ),
        None => format!("no services found in namespace {namespace}"),
    }
}

async fn select(
    selection: &ServiceSelection,
    project: Option<&str>,
    client: &Client,
    namespace: &str,
) -> CliResult<Vec<ListedService>> {
    if selection.names.is_empty() {
        let mut all = ServiceWorkload::all(client, namespace).await?;
        all.retain(|workload| project.is_none() || workload.project().as_deref() == project);
        return Ok(all.into_iter().flat_map(ListedService::all_of).collect());
    }

    let mut selected: Vec<ListedService> = Vec::new();
    for name in &selection.names {
        let (kind, object, container) = targets::service(client, namespace, name).await?;
        let workload = ServiceWorkload { kind, object };
        workload.check_project(name, project, namespace)?;

        for service in ListedService::all_of(workload) {
            let is_same = |other: &ListedService| {
                other.workload.label() == service.workload.label() && other.name() == service.name()
            };
            if (container.is_none() || service.container == container) && !selected.iter().any(is_same) {
                selected.push(service);
            }
        }
    }
    Ok(selected)
}

fn is_selected(container: &Value, selected: Option<&str>) -> bool {
    selected.is_none_or(|name| text_at(container, "name") == name)
}

/// Returns a pod as it would be if it had only this container.
fn with_only(pod: &Value, container: Option<&str>) -> Value {
    let mut reduced = pod.clone();
    let mut statuses = list_at(pod, "status.containerStatuses").iter();
    let Some(own) = statuses.find(|status| container.is_some() && is_selected(status, container)) else {
        return reduced;
    };

    let phase = match find_number(own, "state.terminated.exitCode") {
        Some(0) => "Succeeded",
        Some(_) => "Failed",
        None if has(own, "state.running") => "Running",
        None => text_at(pod, "status.phase"),
    };
    let ready = json!({"type": "Ready", "status": if *at(own, "ready") == true { "True" } else { "False" }});
    set(&mut reduced, "status", json!({"phase": phase, "conditions": [ready], "containerStatuses": [own]}));
    reduced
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

/// Describes a pod that its node holds, because another pod of its workload writes to its volume.
fn second_writer(pod: &Value) -> Option<String> {
    if is_ready(pod) || has(pod, "metadata.deletionTimestamp") {
        return None;
    }

    let pod = Pod::from_value(pod).ok().filter(obstacles::is_second_writer)?;
    let why = status::all_containers(&pod).map(obstacles::waiting_message).find(|why| !why.is_empty())?;
    Some(format!("pod {} does not start: {}", pod.metadata.name.as_deref()?, why.replace(char::is_control, " ")))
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

/// Lists the ports of nodes that lead to a pod, such as `8080->80/tcp`, each with who can reach it.
fn published_ports(template: &Value, services: &[Value]) -> BTreeMap<String, &'static str> {
    let mut ports = BTreeMap::new();
    for port in PublishedPort::of_template(template, services) {
        let Some(number) = port.number().filter(|_| is_served(&port, services)) else { continue };
        let mapping = format!("{number}->{}/{}", unquoted(&port.target), port.port.0.to_lowercase());

        // A host port can be at a loopback address and at another one.
        if port.reach() != PortReach::Local || !ports.contains_key(&mapping) {
            ports.insert(mapping, port.reach().word());
        }
    }
    ports
}

/// Returns whether the cluster has given a port to its Service. Until then, the port may lead to another one.
fn is_served(port: &PublishedPort, services: &[Value]) -> bool {
    let own = services.iter().find(|service| text_at(service, "metadata.name") == port.declared_by);
    let Some(service) = own.filter(|_| port.binding == PortBinding::Fixed) else { return true };
    if !list_at(service, "spec.externalIPs").is_empty() {
        return true;
    }

    let has_address = !list_at(service, "status.loadBalancer.ingress").is_empty();
    has_address && Service::from_value(service).is_ok_and(|service| balanced_ports(&service).contains(&port.port))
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

    #[test]
    fn services_that_share_a_pod_have_their_own_states() {
        let pod = json!({"status": {"phase": "Pending", "containerStatuses": [
            {"name": "vpn", "ready": true, "state": {"running": {"startedAt": "2030-01-01T00:00:00Z"}}},
            {"name": "web", "ready": false, "state": {"waiting": {"reason": "ErrImagePull"}}},
            {"name": "setup", "ready": false, "state": {"terminated": {"exitCode": 0}}},
        ]}});
        for (service, expected) in [("vpn", "Running"), ("web", "ErrImagePull"), ("setup", "Completed")] {
            assert_eq!(state(&json!({"spec": {"replicas": 1}}), &[&with_only(&pod, Some(service))]), expected);
        }
    }

    #[test]
    fn a_port_is_listed_only_once_its_service_has_it() {
        let labels = json!({"app": "web"});
        let held = json!({
            "type": "copepod.io/PortsHeld", "status": "True", "reason": "NodeAddresses", "message": "81/TCP",
            "lastTransitionTime": "2030-01-01T00:00:00Z",
        });
        let served = json!({"conditions": [held], "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});

        for (status, expected) in [(json!({}), vec![]), (served, vec!["81->81/tcp"])] {
            let spec = json!({"type": "LoadBalancer", "selector": labels, "ports": [{"port": 81}, {"port": 82}]});
            let service = json!({"metadata": {"name": "web"}, "spec": spec, "status": status});
            let ports = published_ports(&json!({"metadata": {"labels": labels}}), &[service]);
            assert_eq!(Vec::from_iter(ports.into_keys()), expected);
        }
    }

    #[test]
    fn an_empty_list_reports_the_project_that_was_looked_for() {
        assert!(no_services(Some("shop"), "other").starts_with("project shop has no services in namespace other;"));
        assert_eq!(no_services(None, "other"), "no services found in namespace other");
    }
}

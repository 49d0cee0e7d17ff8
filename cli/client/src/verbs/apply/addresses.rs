//! Checks that applied Services and host names have what they ask for, and prints where a Compose project is reached.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use copepod_api::{
    FromJson, Key, json,
    node::ports::NodePortConflict,
    port_claims::{NodeOffer, OfferOutcome, PORTS_HELD, PORTS_REQUESTED, PortClaim},
};
use copepod_problems::{Cause, Finding};
use copepod_project::manifest::ObjectManifest;
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Service};
use serde::Deserialize;
use serde_json::Value;

use super::{ports, reachability::PrintedAddresses};
use crate::{
    cluster::{simulation, workloads},
    connection::Client,
    deploy::gather::IN_FLIGHT_MAX,
    error::{CliError, CliResult},
    follow::{Wait, Watched},
    output::{list, printable, summarized, text},
};

/// How long addresses may take. The cluster gives them within two seconds, unless something else has the port.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How long nodes get to report a taken node port.
const OBJECTION_MAX: Duration = Duration::from_secs(1);

const UNREACHABLE: &str = "not reachable, because the cluster is simulated and runs no containers";

fn address(object: &Value) -> Option<&str> {
    object["status"]["loadBalancer"]["ingress"][0]["ip"].as_str()
}

fn offer_outcome(object: &Value) -> Option<OfferOutcome> {
    Some(NodeOffer::of(&Service::from_json(object.to_string().as_bytes()).ok()?)?.outcome)
}

/// An address may still be that of the ports from before.
fn is_served(object: &Value) -> bool {
    let service = Service::from_json(object.to_string().as_bytes()).ok();
    let held = service.and_then(|service| PortClaim::of(&service, PORTS_HELD));
    let holds =
        |port: &Value| held.as_ref().is_none_or(|held| held.ports.iter().any(|(_, number)| port["port"] == *number));
    let is_confirmed = offer_outcome(object).is_none_or(|outcome| outcome == OfferOutcome::Confirmed);
    address(object).is_some() && list(&object["spec"]["ports"]).iter().all(holds) && is_confirmed
}

/// Whether the cluster has yet to answer: its load balancer, or the nodes that were asked to serve it.
fn is_undecided(object: &Value) -> bool {
    is_unseen(object) || offer_outcome(object) == Some(OfferOutcome::Waiting)
}

/// Whether it is a Service that the cluster's load balancer has not looked at yet. With many Services that takes a while.
fn is_unseen(object: &Value) -> bool {
    let is_ours = object["spec"]["type"] == "LoadBalancer" && object["spec"]["loadBalancerClass"].is_null();
    is_ours && [PORTS_HELD, PORTS_REQUESTED].iter().all(|kind| workloads::condition(object, kind).is_none())
}

/// What keeps an Ingress or a Service from working as it is written. Events would not do: they come late, and outlast their cause.
#[derive(Default)]
struct Obstacles {
    not_served: Option<String>,
    /// A program on some node has one of its ports.
    port_conflict: Option<String>,
    /// The first finding of any kind.
    first: Option<String>,
}

async fn obstacles(client: &Client, manifest: &ObjectManifest) -> Obstacles {
    let ObjectManifest { kind, namespace, name, .. } = manifest;
    let query = format!("group={}&plural={}&namespace={namespace}&name={name}", kind.group, kind.plural);
    let Ok(Ok(answer)) = client.get(&format!("/copepod/v1/diagnosis?{query}")).await else {
        return Obstacles::default();
    };
    let findings = match Vec::<Finding>::deserialize(&answer["findings"]) {
        Ok(findings) => findings,
        Err(error) => {
            eprintln!("warning: cannot read the diagnosis of {}: {error}", manifest.label());
            return Obstacles::default();
        }
    };
    let is_not_served = |finding: &&Finding| finding.cause == Cause::NotServed;
    let is_conflict =
        |finding: &&Finding| finding.cause == Cause::PortConflict && *finding.object.plural == *kind.plural;
    let message = |finding: &Finding| finding.message.replace(char::is_control, " ");
    Obstacles {
        not_served: findings.iter().find(is_not_served).map(message),
        port_conflict: findings.iter().find(is_conflict).map(message),
        first: findings.iter().find(|finding| finding.cause != Cause::Remark).map(message),
    }
}

/// Waits until an Ingress or a Gateway has an address or an obstacle.
async fn await_entry(client: &Client, manifest: &ObjectManifest, began: Instant) -> CliResult<(Value, Obstacles)> {
    let mut wait = Wait::new(client, manifest.label());
    loop {
        let object = wait.poll(async |server| Ok(server.api_for(manifest).get(&manifest.name).await??)).await?;
        let found = obstacles(client, manifest).await;
        // Other nodes may still confirm what one has declined.
        if has_entry_address(&object) || found.not_served.is_some() || began.elapsed() > WAIT_MAX {
            return Ok((object, found));
        }
    }
}

fn has_entry_address(object: &Value) -> bool {
    !object["status"]["loadBalancer"]["ingress"][0].is_null() || !object["status"]["addresses"][0].is_null()
}

/// Checks the Ingresses and Gateways, and returns them. Those of a Compose project must be served.
async fn check_entries(client: &Client, manifests: &[ObjectManifest]) -> CliResult<BTreeMap<Key, Value>> {
    let began = Instant::now();
    let is_entry = |it: &&ObjectManifest| {
        matches!(
            (&*it.kind.group, &*it.kind.name),
            ("networking.k8s.io", "Ingress") | ("gateway.networking.k8s.io", "Gateway")
        )
    };
    let observe = async |manifest| await_entry(client, manifest, began).await.map(|found| (manifest, found));
    let observations = stream::iter(manifests.iter().filter(is_entry)).map(observe);
    let mut observations = std::pin::pin!(observations.buffered(IN_FLIGHT_MAX));

    let mut entries = BTreeMap::new();
    while let Some((manifest, (object, found))) = observations.try_next().await? {
        let label = manifest.label();
        match found.not_served.or_else(|| found.port_conflict.clone().filter(|_| !has_entry_address(&object))) {
            Some(why) if manifest.is_of_compose() => {
                return Err(CliError::new(format!("{label} is not served: {why}")).hint("the manifests are applied"));
            }
            Some(why) => eprintln!("warning: {label} is not served: {why}"),
            None => found.port_conflict.iter().for_each(|why| eprintln!("warning: {label}: {why}")),
        }
        entries.insert(manifest.key(), object);
    }
    Ok(entries)
}

/// Waits until an Ingress or a Service is served, or is not going to be.
async fn await_address(client: &Client, manifest: &ObjectManifest, wait: &mut Wait) -> CliResult<Value> {
    let mut watched = Watched::object(client.api_for(manifest), &manifest.name);
    loop {
        wait.next([&mut watched]).await?;
        let object = watched.get()?;
        let is_overdue = wait.elapsed() > WAIT_MAX && (!is_undecided(object) || address(object).is_some());
        if is_served(object) || offer_outcome(object) == Some(OfferOutcome::Declined) || is_overdue {
            return Ok(object.clone());
        }
        if wait.is_late() {
            let failure = CliError::new(format!("timed out waiting for an address of {}", manifest.label()));
            return Err(failure.hint("the manifests are applied; wait longer with --timeout"));
        }
    }
}

/// Fails if no node can serve a Service because of its programs, and warns if some cannot.
async fn check_node_ports(client: &Client, manifest: &ObjectManifest, object: &Value) -> CliResult {
    let label = manifest.label();
    let is_declined = offer_outcome(object) == Some(OfferOutcome::Declined);
    let mut conflict = obstacles(client, manifest).await.port_conflict;

    // Another controller writes the cause.
    let mut wait = Wait::new(client, &label).timeout(OBJECTION_MAX);
    while is_declined && conflict.is_none() && !wait.is_late() {
        conflict = wait.poll(async |server| Ok(obstacles(server, manifest).await)).await?.port_conflict;
    }
    if is_declined {
        let why = conflict.unwrap_or_else(|| "programs on the nodes listen on its ports".to_owned());
        let hint = format!("the manifests are applied; {}", NodePortConflict::CURE);
        return Err(CliError::new(format!("{label} cannot publish its ports: {why}")).hint(hint));
    }
    conflict.iter().for_each(|why| eprintln!("warning: {label}: {why}"));
    Ok(())
}

pub async fn check(client: &Client, manifests: &[ObjectManifest], timeout: Duration) -> CliResult {
    let objections = Wait::new(client, "the node ports");
    let mut entries = check_entries(client, manifests).await?;

    let is_service = |it: &ObjectManifest| it.kind.plural == "services" && it.kind.group.is_empty();
    let is_public = |it: &&ObjectManifest| match &*it.kind.plural {
        "ingresses" => it.is_of_compose(),
        _ => is_service(it) && it.value()["spec"]["type"] == "LoadBalancer",
    };
    let has_node_ports = |it: &ObjectManifest| {
        let service = it.value();
        json::has(&service, "spec.externalIPs")
            || json::list_at(&service, "spec.ports").iter().any(|port| json::has(port, "nodePort"))
    };
    for manifest in manifests.iter().filter(|it| is_service(it) && !is_public(it) && has_node_ports(it)) {
        // Nodes confirm no such port: they only object.
        objections.until_elapsed(OBJECTION_MAX).await;
        check_node_ports(client, manifest, &Value::Null).await?;
    }

    let mut printed = PrintedAddresses::default();
    let (mut sites, mut simulated) = (Vec::new(), Vec::new());
    let mut wait = Wait::new(client, "the addresses").timeout(timeout.max(WAIT_MAX));
    for manifest in manifests.iter().filter(is_public) {
        if ports::awaits_pod(client, manifest).await {
            continue;
        }
        let object = match entries.remove(&manifest.key()).filter(is_served) {
            Some(object) => object,
            None => await_address(client, manifest, &mut wait).await?,
        };
        let (label, spec) = (manifest.label(), &object["spec"]);
        let why = format!("`copepod why {label}` says more");
        if let Some(ports) = workloads::condition(&object, PORTS_REQUESTED).filter(|_| !is_served(&object)) {
            let cause = obstacles(client, manifest).await.first;
            let cause = cause.as_deref().unwrap_or("a port is taken, or no address is free");
            let message = format!("{label} cannot publish {}: {cause}", printable(&ports["message"]));
            return Err(CliError::new(message).hint(format!("the manifests are applied; {why}")));
        }
        if is_service(manifest) {
            check_node_ports(client, manifest, &object).await?;
        }
        match address(&object) {
            None if manifest.is_of_compose() || spec["type"] == "LoadBalancer" => {
                eprintln!("warning: {label} has no address; {why}")
            }
            None => (),
            Some(_) if !manifest.is_of_compose() => (),
            Some(address) if address.starts_with("127.") && (!simulated.is_empty() || is_simulated(client).await) => {
                simulated.push(format!("{label} is {UNREACHABLE}"));
            }
            Some(_) => {
                for rule in list(&spec["rules"]) {
                    let host = text(&rule["host"]);
                    for path in list(&rule["http"]["paths"]).iter().map(|path| text(&path["path"])) {
                        // A pattern is shown by its literal start.
                        let path = path.split('(').next().unwrap_or_default().trim_end_matches('/');
                        sites.push(format!("{} is at https://{host}{path}", manifest.name));
                    }
                    printed.add_site(host, list(&object["status"]["loadBalancer"]["ingress"]));
                }
            }
        }
    }

    for line in summarized(simulated, |count| format!("{count} objects are {UNREACHABLE}")) {
        eprintln!("{line}");
    }
    for line in summarized(sites, |count| format!("the sites have {count} addresses; `copepod get ingress` lists them"))
    {
        println!("{line}");
    }

    ports::print_all(client, manifests, &mut printed).await;
    printed.check(client).await;
    Ok(())
}

async fn is_simulated(client: &Client) -> bool {
    let nodes = client.api::<Node>(None).all().await.unwrap_or_default();
    nodes.iter().any(|node| simulation::is_simulated_runtime(&node["status"]["nodeInfo"]["containerRuntimeVersion"]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_service_without_a_verdict_is_waited_for() {
        let mut service = json!({"spec": {"type": "LoadBalancer"}});
        assert!(is_unseen(&service) && !is_unseen(&json!({"spec": {"type": "ClusterIP"}})));
        assert!(!is_unseen(&json!({"spec": {"type": "LoadBalancer", "loadBalancerClass": "example.org/other"}})));
        service["status"]["conditions"] = json!([{"type": PORTS_REQUESTED, "status": "True"}]);
        assert!(!is_unseen(&service));
    }
}

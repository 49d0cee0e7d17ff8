//! Checks that applied Services and host names have what they ask for, and prints where a Compose project is reached.

use std::time::{Duration, Instant};

use copepod_api::{
    FromJson, Timestamp,
    compose::SERVICE_LABEL,
    port_claims::{PORTS_HELD, PORTS_REQUESTED, PortClaim},
};
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use crate::{
    client::Client,
    error::{CliError, CliResult},
    manifests::ObjectManifest,
    output::{list, printable, text},
    workloads,
};

/// How long addresses may take. The cluster gives them at once, unless something else has the port.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The controller repeats a warning every minute while it holds.
const REPEAT_SECONDS: i64 = 75;

fn address(object: &Value) -> Option<&str> {
    object["status"]["loadBalancer"]["ingress"][0]["ip"].as_str()
}

/// An address may still be that of the ports from before.
fn is_served(object: &Value) -> bool {
    let service = Service::from_json(object.to_string().as_bytes()).ok();
    let held = service.and_then(|service| PortClaim::of(&service, PORTS_HELD));
    let holds =
        |port: &Value| held.as_ref().is_none_or(|held| held.ports.iter().any(|(_, number)| port["port"] == *number));
    address(object).is_some() && list(&object["spec"]["ports"]).iter().all(holds)
}

/// Whether an event says that others have a host or a port of this Ingress. It may be about a host from before.
fn is_still_taken(event: &Value, ingress: &Value) -> bool {
    let message = text(&event["message"]);
    let is_named = |rule: &Value| message.contains(&format!("the host {} ", text(&rule["host"])));
    event["reason"] == "Taken"
        && workloads::event_time(event)
            .is_some_and(|at| Timestamp::now().duration_since(at).as_secs() <= REPEAT_SECONDS)
        && (!message.contains("the host ") || list(&ingress["rules"]).iter().any(is_named))
}

pub async fn check(client: &Client, manifests: &[ObjectManifest]) -> CliResult {
    let is_public = |it: &&ObjectManifest| match &*it.kind.plural {
        "ingresses" => it.is_of_compose(),
        plural => plural == "services" && it.kind.group.is_empty() && it.json.contains("\"LoadBalancer\""),
    };
    let began = Instant::now();
    for manifest in manifests.iter().filter(is_public) {
        let object = loop {
            match manifest.api(client).get(&manifest.name).await?? {
                object if is_served(&object) || began.elapsed() > WAIT_MAX => break object,
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        let (label, spec) = (manifest.label(), &object["spec"]);
        let why = format!("`copepod why {label}` says more");
        if let Some(ports) = workloads::condition(&object, PORTS_REQUESTED).filter(|_| !is_served(&object)) {
            let message = format!(
                "{label} cannot publish {}: a port is taken, or no address is free",
                printable(&ports["message"])
            );
            return Err(CliError::new(message).hint(format!("the manifests are applied; {why}")));
        }
        // An Ingress whose hosts are all taken has no address, and one that has lost only some has one.
        if manifest.kind.name == "Ingress" {
            let events = workloads::events_of(client, &object).await.unwrap_or_default();
            if let Some(event) = events.iter().find(|event| is_still_taken(event, spec)) {
                return Err(CliError::new(format!("{label} is not served: {}", printable(&event["message"]))));
            }
        }
        match address(&object) {
            _ if !manifest.is_of_compose() => (),
            None => eprintln!("warning: {label} has no address; {why}"),
            Some(address) if manifest.kind.name == "Service" => {
                println!("{} is at {address}:{}", text(&spec["selector"][SERVICE_LABEL]), spec["ports"][0]["port"]);
            }
            Some(_) => {
                list(&spec["rules"])
                    .iter()
                    .for_each(|rule| println!("{} is at https://{}", manifest.name, text(&rule["host"])));
            }
        }
    }
    Ok(())
}

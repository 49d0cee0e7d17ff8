//! Finds where visitors reach workloads: Ingresses, HTTPRoutes and Services of type LoadBalancer.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object,
    compose::{
        port_scopes::is_public,
        published_ports::{PortReach, PublishedPort},
    },
    json::{find_number, find_text, list_at, map_at, text, text_at},
    resource::{INGRESSES, SERVICES},
};
use copepod_diagnosis::diagnose;
use copepod_gateways::{
    ingress_rules::is_served_object,
    objects::{GATEWAYS, HTTP_ROUTES},
};
use copepod_problems::{AlertRule, AlertSeverity, Cause, FindingSubject};
use serde_json::Value;

use super::{
    StatusQuestion,
    workloads::{self, Workload},
};
use crate::{
    open_alerts::{DIAGNOSES_MAX, OpenAlert, PATIENCE_SECONDS},
    rules::Symptom,
};

/// An entrance that is misconfigured. `apply` reports that, so it is listed as a problem, but sends no alert.
const NOT_SERVED: AlertRule = AlertRule { name: "NotServed", severity: AlertSeverity::Warning, wait: 0 };

/// One way from outside to a Service.
pub(super) struct Entrance<'a> {
    pub object: &'a Object,
    pub url: Option<String>,
    /// The workloads that the Service selects.
    pub workloads: Vec<Key>,
    is_published: bool,
    /// Whether it is an Ingress that no controller is known to serve.
    is_unclaimed: bool,
}

/// Returns the entrances, those with host names first.
pub(super) fn all<'a>(question: &StatusQuestion<'a>, workloads: &[Workload<'a>]) -> Vec<Entrance<'a>> {
    let mut selected = BTreeMap::new();
    let mut load_balancers = Vec::new();
    for object in question.objects(&SERVICES) {
        let service = object.to_value();
        let backends = selected_by(&service, workloads::in_namespace(workloads, object.key.namespace()));
        if text_at(&service, "spec.type") == "LoadBalancer" {
            // With a local traffic policy, only the nodes of ready pods are listed. Missing pods have their own alerts.
            let mut own = workloads::in_namespace(workloads, object.key.namespace()).iter();
            let awaits_pod = text_at(&service, "spec.externalTrafficPolicy") == "Local"
                && !own.any(|workload| workload.pods.ready > 0 && backends.contains(&workload.object.key));
            load_balancers.push(Entrance {
                object,
                is_published: address(&service).is_some() || awaits_pod,
                url: balancer_url(&service),
                workloads: backends.clone(),
                is_unclaimed: false,
            });
        }
        selected.insert(object.key.clone(), backends);
    }

    let mut entrances = Vec::new();
    for object in question.objects(&INGRESSES).into_iter().chain(question.objects(&HTTP_ROUTES)) {
        let route = object.to_value();
        let is_ingress = object.key.resource == INGRESSES;
        let is_published = if is_ingress { address(&route).is_some() } else { is_accepted(&route) };
        let links = if is_ingress { of_ingress(&route) } else { of_route(question, &route) };

        let is_unclaimed = is_ingress && !is_published && !is_served_object(question.view, object);

        for (service, url) in links {
            let url = url.filter(|_| !is_unclaimed);
            let workloads = selected.get(&Key::new(SERVICES, object.key.namespace(), service));
            entrances.push(Entrance {
                object,
                url,
                workloads: workloads.cloned().unwrap_or_default(),
                is_published,
                is_unclaimed,
            });
        }
    }

    entrances.extend(load_balancers);
    entrances
}

/// Diagnoses the entrances that have no address or no workload, unless they already have an alert.
pub(super) fn not_served(
    question: &StatusQuestion<'_>,
    entrances: &[Entrance<'_>],
    alerts: &[OpenAlert],
) -> Vec<OpenAlert> {
    let mut seen: BTreeSet<Key> = alerts.iter().map(|open| open.alert.object.key()).collect();
    let suspects = entrances.iter().filter(|entrance| !entrance.is_published || entrance.workloads.is_empty());
    let suspects = suspects.filter(|entrance| seen.insert(entrance.object.key.clone()));

    suspects.take(DIAGNOSES_MAX).filter_map(|entrance| fault(question, entrance)).collect()
}

fn fault(question: &StatusQuestion<'_>, entrance: &Entrance<'_>) -> Option<OpenAlert> {
    let object = entrance.object;
    let created = object.meta.creation_timestamp?;
    if !entrance.is_unclaimed && question.now.duration_since(created).as_secs().abs() < PATIENCE_SECONDS {
        return None;
    }

    let causes = [Cause::NotServed, Cause::SelectorMatchesNothing, Cause::Waiting];
    let findings = diagnose(question.view, &object.key, question.may_read, question.now);
    let finding = findings.into_iter().find(|finding| {
        // Workloads have their own alerts.
        let key = finding.object.key();
        finding.past.is_none() && causes.contains(&finding.cause) && (key == object.key || key.resource == SERVICES)
    })?;

    let subject = FindingSubject::of(object);
    let cure = format!("run `copepod why {subject} -n {}`", subject.namespace);
    let symptom = Symptom::new(NOT_SERVED, subject, finding.message, finding.cures.first().unwrap_or(&cure));
    Some(OpenAlert::waiting(&symptom, created))
}

fn selected_by(service: &Value, workloads: &[Workload<'_>]) -> Vec<Key> {
    let selector: Vec<(&str, &Value)> = map_at(service, "spec.selector").collect();
    if selector.is_empty() {
        return Vec::new();
    }

    let selected = workloads.iter().filter(|workload| {
        selector.iter().all(|(label, value)| workload.pod_labels.get(*label).map(String::as_str) == value.as_str())
    });
    selected.map(|workload| workload.object.key.clone()).collect()
}

/// Returns the first address and port of a load balancer. A private port does not answer at a public address.
fn balancer_url(service: &Value) -> Option<String> {
    let host = address(service)?;
    let is_private_host = host.parse().is_ok_and(|address| !is_public(&address));

    let ports = PublishedPort::of_service(service);
    let port = ports.iter().find(|port| is_private_host || port.reach() != PortReach::Private)?;
    Some(format!("{}:{}", bracketed(host), port.number()?))
}

/// Returns the Services of an Ingress, each with its URL.
fn of_ingress(ingress: &Value) -> Vec<(&str, Option<String>)> {
    let mut links = Vec::new();
    for rule in list_at(ingress, "spec.rules") {
        let host = find_text(rule, "host").or_else(|| address(ingress));
        for path in list_at(rule, "http.paths") {
            let url = host.map(|host| url(has_tls(ingress, host), host, None, text_at(path, "path")));
            links.extend(find_text(path, "backend.service.name").map(|service| (service, url)));
        }
    }

    if let Some(service) = find_text(ingress, "spec.defaultBackend.service.name") {
        links.push((service, address(ingress).map(|host| url(false, host, None, ""))));
    }
    links
}

fn has_tls(ingress: &Value, host: &str) -> bool {
    let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
    list_at(ingress, "spec.tls").iter().any(|tls| {
        let hosts = list_at(tls, "hosts");
        hosts.is_empty() || hosts.iter().any(|covered| [host, wildcard.as_str()].contains(&text(covered)))
    })
}

/// Returns the Services that an HTTPRoute has in its own namespace, each with its URL.
fn of_route<'v>(question: &StatusQuestion<'_>, route: &'v Value) -> Vec<(&'v str, Option<String>)> {
    let namespace = text_at(route, "metadata.namespace");
    let parent = first(route, "spec.parentRefs");
    let key = Key::new(GATEWAYS, find_text(parent, "namespace").unwrap_or(namespace), text_at(parent, "name"));
    let gateway = question.view.object(&key).filter(|_| (question.may_read)(&key));
    let gateway = gateway.map(|gateway| gateway.to_value()).unwrap_or_default();

    let section = find_text(parent, "sectionName");
    let listeners = list_at(&gateway, "spec.listeners").iter();
    let listeners = listeners.filter(|listener| section.is_none_or(|name| name == text_at(listener, "name")));
    let listener = listeners.min_by_key(|listener| text_at(listener, "protocol") != "HTTPS").unwrap_or(&Value::Null);
    let is_secure = text_at(listener, "protocol") == "HTTPS";
    let host = first(route, "spec.hostnames").as_str().or_else(|| find_text(listener, "hostname"));
    let host = host.or_else(|| find_text(first(&gateway, "status.addresses"), "value"));

    let mut links = Vec::new();
    for rule in list_at(route, "spec.rules") {
        let path = text_at(first(rule, "matches"), "path.value");
        let url = host.map(|host| url(is_secure, host, find_number(listener, "port"), path));
        let backends = list_at(rule, "backendRefs").iter();
        let local = backends.filter(|backend| find_text(backend, "namespace").is_none_or(|other| other == namespace));
        links.extend(local.map(|backend| (text_at(backend, "name"), url.clone())));
    }
    links
}

fn is_accepted(route: &Value) -> bool {
    let mut conditions = list_at(route, "status.parents").iter().flat_map(|parent| list_at(parent, "conditions"));
    conditions.any(|condition| text_at(condition, "type") == "Accepted" && text_at(condition, "status") == "True")
}

fn first<'v>(value: &'v Value, path: &str) -> &'v Value {
    list_at(value, path).first().unwrap_or(&Value::Null)
}

fn address(object: &Value) -> Option<&str> {
    let entry = first(object, "status.loadBalancer.ingress");
    find_text(entry, "ip").or_else(|| find_text(entry, "hostname"))
}

fn url(is_secure: bool, host: &str, port: Option<i64>, path: &str) -> String {
    let (scheme, default_port) = if is_secure { ("https", 443) } else { ("http", 80) };
    let port = port.filter(|port| *port != default_port).map(|port| format!(":{port}")).unwrap_or_default();
    let path = if path == "/" { "" } else { path };

    format!("{scheme}://{}{port}{path}", bracketed(host))
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

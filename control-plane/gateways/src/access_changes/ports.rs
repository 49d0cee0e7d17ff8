//! Finds the published ports of a namespace, and those that lead past the access rules of a site.

use std::collections::BTreeMap;

use copepod_api::{
    Key, Object, Resource,
    compose::{
        pod_template,
        port_scopes::PortScopes,
        published_ports::{PortReach, PublishedPort, container_ports, selects, service_target},
    },
    json::{at, list_at, text_at},
    resource::{DAEMON_SETS, DEPLOYMENTS, INGRESSES, JOBS, SERVICES, STATEFUL_SETS},
};
use copepod_store::View;
use serde_json::{Value, json};

use super::{AccessRule, hosts};
use crate::{ingress_annotations::IngressOptions, objects::HTTP_ROUTES};

const PORT_KINDS: [Resource; 5] = [SERVICES, DEPLOYMENTS, DAEMON_SETS, STATEFUL_SETS, JOBS];

/// The objects of one namespace that decide about its published ports.
#[derive(Clone, Default)]
pub struct NamespacePorts {
    services: Vec<Value>,
    workloads: BTreeMap<Key, Value>,
}

/// A port of a Service to which a route with access rules leads.
pub struct GuardedBackend {
    pub route: Key,
    /// `HOST/PATH`.
    pub address: String,
    service: String,
    /// A number or a name.
    port: Value,
}

/// A public or private port that leads to the same container port as a guarded backend.
pub struct SiteBypass<'a> {
    pub backend: &'a GuardedBackend,
    pub port: PublishedPort,
}

/// Returns whether an object or its manifest publishes a port, or declares the scope of one.
pub fn concerns_ports(key: &Key, object: &Value) -> bool {
    if key.resource == SERVICES {
        return !PublishedPort::of_service(object).is_empty() || !PortScopes::of_json(object).0.is_empty();
    }
    may_concern_ports(key) && !PublishedPort::of_template(pod_template(object), &[]).is_empty()
}

/// Returns whether a port of `after` was already open `before` a change.
///
/// Several services can have the same host port, on different nodes. So the port of another service counts only if the
/// number has moved from there.
pub fn was_open(port: &PublishedPort, before: &[PublishedPort], after: &[PublishedPort]) -> bool {
    let continues = |old: &PublishedPort, new: &PublishedPort| old.service == new.service && old.is_same(new);
    if before.iter().any(|old| continues(old, port)) {
        return before.iter().any(|old| continues(old, port) && old.is_open());
    }

    before.iter().any(|old| old.is_same(port) && old.is_open() && !after.iter().any(|new| continues(old, new)))
}

pub fn may_concern_ports(key: &Key) -> bool {
    PORT_KINDS.contains(&key.resource)
}

impl NamespacePorts {
    pub fn of(view: &View, namespace: &str) -> NamespacePorts {
        let mut ports = NamespacePorts::default();
        for resource in &PORT_KINDS {
            for object in view.objects(resource, Some(namespace)).filter(|it| !it.meta.is_terminating()) {
                ports.insert(&object.key, object.to_value());
            }
        }
        ports
    }

    /// Replaces an object with a manifest, or removes it. Objects of other kinds are ignored.
    pub fn write(&mut self, key: &Key, manifest: Option<&Value>) {
        self.services.retain(|service| key.resource != SERVICES || text_at(service, "metadata.name") != key.name());
        self.workloads.remove(key);
        if let Some(manifest) = manifest.filter(|_| may_concern_ports(key)) {
            self.insert(key, manifest.clone());
        }
    }

    pub fn of_compose(&self) -> Vec<PublishedPort> {
        PublishedPort::of_compose(&self.services, self.workloads.values())
    }

    /// Returns the ports that lead past one of the backends' rules, and did not lead to the same pods `before`.
    pub fn new_bypasses<'a>(&self, before: &NamespacePorts, backends: &'a [GuardedBackend]) -> Vec<SiteBypass<'a>> {
        let mut bypasses = Vec::new();
        for backend in backends {
            for (key, workload) in &self.workloads {
                let template = pod_template(workload);
                let Some(target) = self.target_of(backend, template).or_else(|| before.target_of(backend, template))
                else {
                    continue;
                };

                let known = before.workloads.get(key).map(|it| before.direct_ports_to(pod_template(it), target));
                let known = known.unwrap_or_default();
                let is_known = |port: &PublishedPort| {
                    known.iter().any(|old| port.is_same(old) && (old.is_open() || !port.is_open()))
                };
                let added = self.direct_ports_to(template, target).into_iter().filter(|it| !is_known(it));
                bypasses.extend(added.map(|port| SiteBypass { backend, port }));
            }
        }
        bypasses
    }

    fn insert(&mut self, key: &Key, object: Value) {
        if key.resource == SERVICES {
            self.services.push(object);
        } else {
            self.workloads.insert(key.clone(), object);
        }
    }

    /// Returns the container port of a backend, if it selects the pods of this template.
    fn target_of(&self, backend: &GuardedBackend, template: &Value) -> Option<i64> {
        let service = self.services.iter().find(|it| text_at(it, "metadata.name") == backend.service)?;
        let mut entries = list_at(service, "spec.ports").iter();
        let entry = entries.find(|it| *at(it, "port") == backend.port || *at(it, "name") == backend.port)?;
        container_port(template, service_target(entry)).filter(|_| selects(service, template))
    }

    /// Private ports count, because they admit the pods of all namespaces.
    fn direct_ports_to(&self, template: &Value, target: i64) -> Vec<PublishedPort> {
        let mut ports = PublishedPort::of_template(template, &self.services);
        ports.retain(|it| it.is_open() || it.reach() == PortReach::Private);
        ports.retain(|it| it.port.0 == "TCP" && container_port(template, &it.target) == Some(target));
        ports
    }
}

impl GuardedBackend {
    pub fn all(view: &View, namespace: &str) -> Vec<GuardedBackend> {
        let ingresses = view.objects(&INGRESSES, Some(namespace)).flat_map(|it| GuardedBackend::of_ingress(it));
        let routes = view.objects(&HTTP_ROUTES, Some(namespace)).flat_map(|it| GuardedBackend::of_route(it));
        ingresses.chain(routes).collect()
    }

    fn of_ingress(object: &Object) -> Vec<GuardedBackend> {
        if AccessRule::all_of(&IngressOptions::of(object)).is_empty() {
            return Vec::new();
        }

        let ingress = object.to_value();
        let default = json!({"http": {"paths": [{"backend": at(&ingress, "spec.defaultBackend")}]}});
        let mut backends = Vec::new();
        for rule in list_at(&ingress, "spec.rules").iter().chain([&default]) {
            for path in list_at(rule, "http.paths") {
                let port = at(path, "backend.service.port");
                let Some(port) = port.get("number").or(port.get("name")) else { continue };
                let place = (text_at(rule, "host"), text_at(path, "path"));
                backends.push(GuardedBackend::new(object, place, text_at(path, "backend.service.name"), port));
            }
        }
        backends
    }

    fn of_route(object: &Object) -> Vec<GuardedBackend> {
        let route = object.to_value();
        let host = hosts(object).into_iter().next().unwrap_or_default();
        let has_login = |it: &Value| list_at(it, "filters").iter().any(|filter| filter.get("externalAuth").is_some());

        let mut backends = Vec::new();
        for rule in list_at(&route, "spec.rules") {
            let path = list_at(rule, "matches").first().map_or("", |matched| text_at(matched, "path.value"));
            let guarded = list_at(rule, "backendRefs").iter().filter(|it| has_login(rule) || has_login(it));
            backends.extend(
                guarded
                    .map(|it| GuardedBackend::new(object, (host.as_str(), path), text_at(it, "name"), at(it, "port"))),
            );
        }
        backends
    }

    fn new(route: &Object, (host, path): (&str, &str), service: &str, port: &Value) -> GuardedBackend {
        let address = super::address(host, &super::site_path(path, false));
        GuardedBackend { route: route.key.clone(), address, service: service.to_owned(), port: port.clone() }
    }
}

/// Resolves the name of a container's port.
fn container_port(template: &Value, target: &Value) -> Option<i64> {
    let named = || container_ports(template).find(|port| at(port, "name") == target)?.get("containerPort")?.as_i64();
    target.as_i64().or_else(named)
}

#[cfg(test)]
mod tests {
    use copepod_api::compose::{SERVICE_LABEL, port_scopes::PORT_SCOPES_ANNOTATION};

    use super::*;

    /// Gives each service in a text such as `a=public b=private` the host port 9000.
    fn host_ports(text: &str) -> Vec<PublishedPort> {
        let of_service = |(name, scope): (&str, &str)| {
            let annotations = json!({PORT_SCOPES_ANNOTATION: format!("{scope}: 9000/TCP")});
            let service = json!({"metadata": {"name": name, "annotations": annotations}});
            let containers = json!([{"ports": [{"containerPort": 80, "hostPort": 9000}]}]);
            let template = json!({"metadata": {"labels": {SERVICE_LABEL: name}}, "spec": {"containers": containers}});
            PublishedPort::of_template(&template, &[service])
        };
        text.split(' ').filter_map(|word| word.split_once('=')).flat_map(of_service).collect()
    }

    #[test]
    fn the_port_of_another_service_counts_only_if_it_has_moved() {
        for (before, after, expected) in [
            ("a=public b=private", "b=public a=public", false),
            ("a=public b=private", "b=public", false),
            ("a=public", "b=public a=public", false),
            ("a=public", "b=public", true),
            ("a=public b=public", "b=private a=public", true),
        ] {
            let ports = host_ports(after);
            assert_eq!(was_open(&ports[0], &host_ports(before), &ports), expected, "{before} to {after}");
        }
    }
}

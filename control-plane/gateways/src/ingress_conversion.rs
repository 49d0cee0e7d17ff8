//! Ingresses in the form of the Gateway API.
//!
//! They are compiled as for nodes, and the result is written as Gateways and HTTPRoutes. So annotations, canaries and several
//! Ingresses for one host mean the same in both forms.

mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    EncodedObject, Key, Op, Precondition, Timestamp, Txn,
    ingress::GATEWAY_CONTROLLER,
    json::{self, set_field},
    k8s_openapi::api::networking::v1::Ingress,
    resource::{INGRESS_CLASSES, INGRESSES, SERVICES},
};
use copepod_routes::{PathMatch, RouteEntry, RouteMatch, VirtualHost};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{
    RouteTable,
    ingress_annotations::IngressOptions,
    ingress_rules::{covers, pattern_fault},
    listeners::KnownListeners,
    shared_limits,
};

const API_VERSION: &str = "gateway.networking.k8s.io/v1";
const CLASS: &str = "copepod";

/// The API's limits: a Gateway has 64 listeners, and a host takes two.
const HOSTS_OF_GATEWAY_MAX: usize = 32;
const RULES_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct ConvertedIngresses {
    pub objects: Vec<Value>,
    /// What is otherwise than it was.
    pub warnings: BTreeSet<String>,
}

pub fn is_ingress(object: &Value) -> bool {
    object["kind"] == "Ingress" && object["apiVersion"] == "networking.k8s.io/v1"
}

/// Converts the Ingresses among some objects; Services among them give ports their numbers. It fails where the result would let in
/// clients that an Ingress keeps out, or send requests to another place.
pub fn convert(objects: &[Value]) -> Result<ConvertedIngresses, String> {
    let mut namespaces: BTreeMap<Option<&str>, Vec<&Value>> = BTreeMap::new();
    for object in objects.iter().filter(|object| is_ingress(object) || object["kind"] == "Service") {
        namespaces.entry(object["metadata"]["namespace"].as_str()).or_default().push(object);
    }
    let mut converted = ConvertedIngresses::default();
    for (namespace, objects) in namespaces {
        let before = converted.objects.len();
        converted.add_namespace(&view_of(namespace.unwrap_or("default"), &objects)?)?;
        for object in converted.objects[before..].iter_mut().filter(|_| namespace.is_some()) {
            set_field(object, ["metadata", "namespace"], json!(namespace));
        }
    }
    Ok(converted)
}

/// A cluster that has these objects alone, and serves all Ingresses whatever their class.
fn view_of(namespace: &str, objects: &[&Value]) -> Result<View, String> {
    let class = json!({"metadata": {"name": CLASS}, "spec": {"controller": GATEWAY_CONTROLLER}});
    let mut all = BTreeMap::from([(Key::new(INGRESS_CLASSES, "", CLASS), class)]);
    for object in objects {
        let name = object["metadata"]["name"].as_str().filter(|_| object["spec"].is_object());
        let name =
            name.ok_or_else(|| format!("an object of the kind {} lacks metadata.name or spec", object["kind"]))?;
        let (resource, mut object) = (if is_ingress(object) { INGRESSES } else { SERVICES }, (*object).clone());
        set_field(&mut object, ["metadata", "namespace"], json!(namespace));
        if resource == INGRESSES {
            set_field(&mut object, ["spec", "ingressClassName"], json!(CLASS));
            let annotations = json::find_mut(&mut object, "metadata.annotations").and_then(Value::as_object_mut);
            annotations.and_then(|annotations| annotations.remove("kubernetes.io/ingress.class"));
        }
        all.insert(Key::new(resource, namespace, name), object);
    }
    let put = |(key, object)| Op::Put { key, body: EncodedObject::encode(&object), expect: Precondition::Any };
    let applied = View::default().apply(&Txn { ops: all.into_iter().map(put).collect() }, Timestamp::UNIX_EPOCH);
    applied.map(|(view, _)| view).map_err(|error| error.to_string())
}

impl ConvertedIngresses {
    fn add_namespace(&mut self, view: &View) -> Result<(), String> {
        let Some(first) = view.objects(&INGRESSES, None).next() else { return Ok(()) };
        let annotations = self.gateway_annotations(view)?;
        let table = RouteTable::of(view);
        let hosts = table.entries().iter().filter_map(|(key, entry)| match entry {
            RouteEntry::Host(host) => Some((key.rsplit_once(' ')?.1.replace('+', "*"), &**host)),
            _ => None,
        });
        let hosts: Vec<(String, &VirtualHost)> = hosts.collect();
        let served: Vec<_> = hosts.iter().filter(|(_, host)| !host.matches.is_empty()).collect();
        for (place, served) in served.chunks(HOSTS_OF_GATEWAY_MAX).enumerate() {
            let (gateway, before) = (numbered(first.key.name(), place), self.objects.len());
            let mut listeners = Vec::new();
            for (name, host) in served {
                let mut covering = hosts.iter().filter(|(other, _)| covers(other, name));
                let secret =
                    host.certificate.as_ref().or_else(|| covering.find_map(|(_, other)| other.certificate.as_ref()));
                let secret = secret.and_then(|secret| secret.rsplit('/').next());
                listeners.extend(self.add_host(&gateway, name, host, secret)?);
            }
            let gateway = json!({
                "apiVersion": API_VERSION, "kind": "Gateway", "metadata": {"name": gateway, "annotations": annotations},
                "spec": {"gatewayClassName": CLASS, "listeners": listeners},
            });
            self.objects.insert(before, gateway);
        }
        Ok(())
    }

    /// Checks the Ingresses, and returns what their annotations say of who makes certificates.
    fn gateway_annotations(&mut self, view: &View) -> Result<Value, String> {
        const MAKER: &str = "copepod.io/certificates";
        let mut kept = json!({MAKER: "auto"});
        for ingress in view.objects(&INGRESSES, None) {
            let options = IngressOptions::of(ingress);
            let name = &options.action.route;
            ingress.decoded::<Ingress>().map_err(|error| format!("{name}: {error}"))?;
            if let Some(reason) = &options.closure {
                return Err(format!("{name}: {reason}; remove it first"));
            }
            if options.is_guarded() || options.pod_tls.verifies {
                return Err(format!("{name}: an HTTPRoute cannot enforce its access rules; keep it as an Ingress"));
            }
            if options.passes_tls {
                return Err(format!("{name}: ssl-passthrough is not converted; write a TLSRoute for it"));
            }
            if let Some(fault) = shared_limits::left_out(&mut KnownListeners::new(view), ingress)
                .map(|excess| excess.to_string())
                .or_else(|| pattern_fault(ingress))
            {
                return Err(format!("{name}: {fault}"));
            }
            if crate::request_logs::own_choice(ingress) == Some(false) {
                self.warnings
                    .insert(format!("{name}: enable-access-log is not converted; annotate the HTTPRoute with it"));
            }
            let aliases = (!options.aliases.is_empty()).then(|| "server-alias is not converted".to_owned());
            self.warnings.extend(options.notices.iter().cloned().chain(aliases).map(|loss| format!("{name}: {loss}")));
            for (key, value) in
                ingress.meta.annotations.iter().filter(|(key, _)| key.starts_with("cert-manager.io/") || *key == MAKER)
            {
                kept[key] = json!(value);
            }
        }
        Ok(kept)
    }

    /// Adds the routes of a host, and returns its listeners.
    fn add_host(
        &mut self,
        gateway: &str,
        name: &str,
        host: &VirtualHost,
        secret: Option<&str>,
    ) -> Result<Vec<Value>, String> {
        if name.starts_with('*') {
            self.warnings.insert(format!("{name} now also matches names with several labels before the domain"));
        }
        let is_pattern = |wanted: &RouteMatch| matches!(wanted.path, PathMatch::Pattern(_));
        let mut from_prefix = host.matches.iter().skip_while(|wanted| !matches!(wanted.path, PathMatch::Prefix(_)));
        if from_prefix.any(is_pattern) {
            self.warnings.insert(format!(
                "{name}: in HTTPRoutes a regular expression takes precedence over longer prefixes, too"
            ));
        }
        let label = if name.is_empty() { "any-host".to_owned() } else { name.replace('*', "any") };
        let mut listeners = Vec::new();
        for (scheme, port) in [("http", 80)].into_iter().chain(secret.map(|_| ("https", 443))) {
            let section = format!("{label}-{scheme}");
            let tls = secret.filter(|_| port == 443).map(|secret| json!({"certificateRefs": [{"name": secret}]}));
            let rules = rules::of_host(host, tls.is_some(), &mut self.warnings)?;
            for (place, rules) in rules.chunks(RULES_MAX).enumerate() {
                self.objects.push(json!({
                    "apiVersion": API_VERSION, "kind": "HTTPRoute", "metadata": {"name": numbered(&section, place)},
                    "spec": {"parentRefs": [{"name": gateway, "sectionName": section}], "rules": rules},
                }));
            }
            listeners.push(without_empty(json!({
                "name": section, "port": port, "protocol": scheme.to_uppercase(), "tls": tls,
                "hostname": Some(name).filter(|name| !name.is_empty()),
            })));
        }
        Ok(listeners)
    }
}

fn numbered(name: &str, place: usize) -> String {
    if place == 0 { name.to_owned() } else { format!("{name}-{}", place + 1) }
}

/// An object without its fields that are null or an empty list.
fn without_empty(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null() && !value.as_array().is_some_and(Vec::is_empty));
    }
    object
}

//! Keeps a rollback or a change of variables from reopening a port. A restored port that is not public now is private.
//!
//! As with access rules, the record has the manifests from the files, and only the writes differ. So the next apply
//! publishes what its file says.

use std::collections::BTreeMap;

use copepod_api::{
    Gate, Key, Patch, Request, RequestAction,
    compose::{
        port_scopes::{PORT_SCOPES_ANNOTATION, PortScope, PortScopes},
        published_ports::{PublishedPort, PublishedRange},
    },
    json::{self, find_mut, set_field},
    releases::{ReleaseCause, ReleaseSpec},
    resource::{INGRESSES, SERVICES},
};
use copepod_gateways::access_changes::ports::{GuardedBackend, NamespacePorts, concerns_ports, was_open};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{
    CachedHistory,
    kept_access::{applied_manifest, converted_releases, with_ownership},
    snapshot,
};

/// Changes the requests for Services. `apply` makes a request for one that is not among them. Returns the line that
/// reports the ports.
pub fn keep(
    view: &View,
    namespace: &str,
    history: &CachedHistory,
    spec: &ReleaseSpec,
    requests: &mut Vec<Request>,
    apply: impl Fn(Key, Value) -> Request,
) -> Option<String> {
    let has_ports = |it: &Request| applied_manifest(it).is_some_and(|own| concerns_ports(&it.target.key(), own));
    if spec.cause == ReleaseCause::Apply || view.level() < Gate::PrivatePorts.level() || !requests.iter().any(has_ports)
    {
        return None;
    }

    let reopened = reopened_ports(view, namespace, history, spec, requests);
    let mut by_service: BTreeMap<Key, Vec<&PublishedPort>> = BTreeMap::new();
    for port in reopened.iter().filter(|port| !port.declared_by.is_empty()) {
        by_service.entry(Key::new(SERVICES, namespace, port.declared_by.as_str())).or_default().push(port);
    }

    for (key, ports) in &by_service {
        let live = view.object(key).map(|live| &**live);
        let request = requests.iter_mut().find(|request| request.target.key() == *key);
        match (request, live) {
            (Some(request), _) => {
                let Some(restored) = applied_manifest(request) else { continue };
                let manifest = with_ownership(with_private(restored.clone(), ports), Some(restored), live);
                request.action = RequestAction::Patch { patch: Patch::Apply(manifest) };
            }
            (None, Some(live)) => {
                let manifest = with_private(snapshot::take(live, &Value::Null), ports);
                requests.push(apply(key.clone(), manifest));
            }
            (None, None) => (),
        }
    }

    let names = Vec::from_iter(PublishedRange::all(&reopened).map(PublishedRange::describe)).join(", ");
    (!by_service.is_empty())
        .then(|| format!("the Internet still cannot reach {names}; only an apply publishes a port again"))
}

/// Removes the scopes from a Service that a client has converted again, if the recorded one is from before 0.6.0. Its
/// file could not say which ports are public, so the rollback leaves open what is open now.
pub fn forget_scopes(recorded: &Value, converted: &mut Value) {
    if PortScopes::of_json(recorded).0.is_empty()
        && let Some(annotations) = find_mut(converted, "metadata.annotations")
    {
        json::remove(annotations, PORT_SCOPES_ANNOTATION);
    }
}

fn reopened_ports(
    view: &View,
    namespace: &str,
    history: &CachedHistory,
    spec: &ReleaseSpec,
    requests: &[Request],
) -> Vec<PublishedPort> {
    let before = NamespacePorts::of(view, namespace);
    let mut after = before.clone();
    for request in requests {
        if applied_manifest(request).is_some() || matches!(request.action, RequestAction::Delete { .. }) {
            after.write(&request.target.key(), applied_manifest(request));
        }
    }

    // A project that returns from the gateway to its own web server only takes over the ports of open sites.
    let guarded = GuardedBackend::all(view, namespace);
    let has_only_open_sites = guarded.is_empty() && view.objects(&INGRESSES, Some(namespace)).next().is_some();
    let running = before.of_compose();
    let replaces_gateway =
        |port: &PublishedPort| has_only_open_sites && port.is_web() && !running.iter().any(|it| it.is_same(port));

    let restored = after.of_compose();
    let mut reopened = restored.clone();
    reopened.retain(|port| port.is_open() && !was_open(port, &running, &restored) && !replaces_gateway(port));

    // A variable can publish a port that the files did not publish with its previous value.
    if spec.cause == ReleaseCause::Variables && !reopened.is_empty() {
        let mut released = NamespacePorts::default();
        for (object, manifest) in converted_releases(history).flat_map(|it| history.members(view, it)).rev() {
            released.write(&object.key(namespace), Some(manifest));
        }
        let released = released.of_compose();
        reopened.retain(|port| was_open(port, &released, &restored));
    }

    // Nobody reviews an automatic rollback, so it must not restore a manifest's way past the access rules either.
    if spec.cause == ReleaseCause::AutomaticRollback {
        for bypass in after.new_bypasses(&before, &guarded) {
            if !reopened.contains(&bypass.port) {
                reopened.push(bypass.port);
            }
        }
    }
    reopened
}

fn with_private(mut service: Value, ports: &[&PublishedPort]) -> Value {
    let mut scopes = PortScopes::of_json(&service);
    scopes.0.extend(ports.iter().map(|port| (port.port, PortScope::Private)));
    set_field(&mut service, ["metadata", "annotations", PORT_SCOPES_ANNOTATION], json!(scopes.to_annotation()));
    service
}

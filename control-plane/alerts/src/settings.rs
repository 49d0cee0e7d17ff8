//! Reads receivers and silences. Those in `kube-system` are the cluster's, and those elsewhere are their namespace's.
//!
//! The id of one of a namespace is `NAMESPACE/NAME`.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, NamespacedName, Object, Timestamp,
    k8s_openapi::api::core::v1::{ConfigMap, Secret},
    resource::{NAMESPACES, SECRETS},
};
use copepod_problems::{ALERTS_NAMESPACE, AlertReceiver, AlertSilence};
use copepod_store::View;
use serde_json::json;

/// The name of a receiver is stored with each alert that it knows of.
const NAME_BYTES_MAX: usize = 63;

/// The namespace of a receiver or a silence; `None` for one of the whole cluster.
pub fn namespace_of(id: &str) -> Option<&str> {
    id.split_once('/').map(|(namespace, _)| namespace)
}

fn id_of(namespace: &str, name: &str) -> String {
    if namespace == ALERTS_NAMESPACE { name.to_owned() } else { format!("{namespace}/{name}") }
}

/// The namespaces whose receivers and silences count. A preview must not make the servers send anything.
fn homes(view: &View) -> impl Iterator<Item = &str> {
    let others = view.objects(&NAMESPACES, None).map(|namespace| namespace.key.name());
    [ALERTS_NAMESPACE]
        .into_iter()
        .chain(others.filter(|name| *name != ALERTS_NAMESPACE && view.preview(name).is_none()))
}

/// By id. A Secret that is no valid receiver is an error.
pub fn receivers(view: &View) -> BTreeMap<String, Result<AlertReceiver, String>> {
    let mut found = BTreeMap::new();
    for namespace in homes(view) {
        let n_max = if namespace == ALERTS_NAMESPACE { usize::MAX } else { AlertReceiver::OF_NAMESPACE_MAX };
        let start = NamespacedName::new(namespace, AlertReceiver::SECRET_PREFIX);
        let secrets = view.objects_after(&SECRETS, Some(namespace), &start);
        let named = secrets.map_while(|it| Some((it.key.name().strip_prefix(AlertReceiver::SECRET_PREFIX)?, it)));
        for (n_before, (name, secret)) in named.enumerate() {
            let receiver = if n_before >= n_max {
                Err(format!("not used: a namespace has at most {n_max} receivers"))
            } else if name.len() > NAME_BYTES_MAX && namespace != ALERTS_NAMESPACE {
                Err(format!("not used: a name has at most {NAME_BYTES_MAX} characters"))
            } else {
                receiver(secret)
            };
            found.insert(id_of(namespace, name), receiver);
        }
    }
    found
}

fn receiver(secret: &Object) -> Result<AlertReceiver, String> {
    let data = secret.decoded::<Secret>().map_err(|error| format!("invalid Secret: {error}"))?.data.unwrap_or_default();
    let text = |bytes: &[u8]| copepod_api::decode_text_lossy(bytes).trim().to_owned();
    let fields: BTreeMap<&String, String> = data.iter().map(|(key, value)| (key, text(&value.0))).collect_map();
    let receiver: AlertReceiver =
        serde_json::from_value(json!(fields)).map_err(|error| format!("invalid Secret: {error}"))?;
    receiver.check_releases()?;
    Ok(receiver)
}

/// The silences in force, by id.
pub fn silences(view: &View, now: Timestamp) -> BTreeMap<String, AlertSilence> {
    let mut found = BTreeMap::new();
    for namespace in homes(view) {
        let Some(map) = view.get::<ConfigMap>(namespace, AlertSilence::CONFIG_MAP) else { continue };
        let entries = map.data.iter().flatten();
        let all = entries.filter_map(|(id, json)| Some((id_of(namespace, id), serde_json::from_str(json).ok()?)));
        let in_force = all.filter(|(_, silence): &(String, AlertSilence)| silence.until > now);
        if namespace == ALERTS_NAMESPACE {
            found.extend(in_force);
        } else {
            let confined = in_force.map(|(id, it)| (id, AlertSilence { namespace: namespace.to_owned(), ..it }));
            found.extend(confined.take(AlertSilence::OF_NAMESPACE_MAX));
        }
    }
    found
}

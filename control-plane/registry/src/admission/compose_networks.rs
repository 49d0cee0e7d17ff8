//! Records on a Service which of its Compose networks its namespace may join. Whatever a client writes there is replaced.

use copepod_api::{
    StatusResult,
    compose::networks::{JOINED_NETWORKS_ANNOTATION, NETWORKS_ANNOTATION, NetworkMembership, NetworkOrigin, may_join},
    json::set_field,
    resource::{NAMESPACES, SERVICES},
};
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{self, at, find_mut},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, service: &mut Value) -> StatusResult<()> {
    if !write.is_of(&SERVICES) {
        return Ok(());
    }

    let Some(annotations) = find_mut(service, "metadata.annotations") else { return Ok(()) };
    json::remove(annotations, JOINED_NETWORKS_ANNOTATION);

    let Some(requested) = annotations.get(NETWORKS_ANNOTATION).and_then(Value::as_str) else { return Ok(()) };
    let Some(namespace) = txn.get(&NAMESPACES, "", write.namespace()) else { return Ok(()) };
    let labels = at(namespace.value(), "metadata.labels");
    let (joined, denied): (Vec<_>, Vec<_>) =
        NetworkMembership::parse_list(requested).into_iter().partition(|membership| may_join(labels, membership));

    if let Some(joined) = NetworkMembership::format_list(&joined) {
        set_field(annotations, [JOINED_NETWORKS_ANNOTATION], json!(joined));
    }

    for membership in denied.iter().filter(|membership| membership.origin == NetworkOrigin::External) {
        let namespace = write.namespace();
        let label = membership.label();
        txn.warn(format!(
            "these services cannot use the network {} with other namespaces, because the namespace {namespace} has the \
             Pod Security level baseline or restricted; an administrator can allow it: copepod label \
             namespace/{namespace} {label}=true --overwrite",
            membership.network
        ));
    }
    Ok(())
}

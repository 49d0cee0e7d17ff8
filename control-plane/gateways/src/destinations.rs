//! Servers that an Ingress names by host: in `auth-url`, or by a Service of the type ExternalName.
//!
//! The gateway connects from a node, which NetworkPolicies do not restrict. So a name is accepted only where the pods of the
//! Ingress's namespace could certainly reach it too.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{
    Key,
    cidr::IpNet,
    k8s_openapi::api::networking::v1::NetworkPolicy,
    resource::{NETWORK_POLICIES, SERVICE_CIDRS, SERVICES},
};
use copepod_routes::{BackendTarget, ExternalHost};
use copepod_store::View;

use crate::{
    backends::{BackendContext, NamedTarget},
    objects::BackendReference,
    references::{self, Referrer},
};

/// Stands for all NetworkPolicies of a namespace.
pub fn policies_of(namespace: &str) -> Key {
    Key::new(NETWORK_POLICIES, namespace, "")
}

/// Stands for all ServiceCIDRs.
pub fn all_service_cidrs() -> Key {
    Key::new(SERVICE_CIDRS, "", "")
}

fn has_policy(view: &View, namespace: &str, direction: &str) -> bool {
    view.list::<NetworkPolicy>(Some(namespace)).any(|policy| {
        let types = policy.spec.as_ref().and_then(|spec| spec.policy_types.as_ref());
        types.is_none_or(|types| types.iter().any(|it| it == direction))
    })
}

/// `reads` gets the objects that decide.
pub fn resolve(
    context: &BackendContext<'_>,
    host: &str,
    port: u16,
    reads: &mut BTreeSet<Key>,
) -> Result<NamedTarget, String> {
    let (view, own, network) = (context.view, context.from.namespace, context.view.network());
    if view.preview(own).is_some() {
        return Err(format!("a preview cannot send requests to {host}"));
    }
    reads.insert(policies_of(own));
    let short = host.strip_suffix(&format!(".{}", network.domain)).unwrap_or(host);
    if let Some((name, namespace)) = short.strip_suffix(".svc").and_then(|service| service.split_once('.')) {
        reads.extend([Key::new(SERVICES, namespace, name), policies_of(namespace)]);
        if view.preview(namespace).is_some() {
            return Err(format!("{namespace} is a preview, which only its own routes reach"));
        }
        let is_isolated = has_policy(view, own, "Egress") || has_policy(view, namespace, "Ingress");
        if is_isolated && !references::is_permitted(view, context.from, "", "Service", namespace, name) {
            return Err(format!(
                "NetworkPolicies may separate the namespaces {own} and {namespace}; add a ReferenceGrant in {namespace} from \
                 the Ingresses of {own} to the Service {name}"
            ));
        }
        let context = BackendContext { from: Referrer { namespace, ..context.from }, ..*context };
        let reference = BackendReference { name: name.to_owned(), port: Some(port), ..BackendReference::default() };
        return context.resolve(&reference).map_err(|fault| fault.message);
    }
    reads.insert(all_service_cidrs());
    let created = network.internal_ranges().into_iter().map(IpNet::from);
    let excluded: Vec<IpNet> = created.chain(view.added_ranges().services).collect();
    let is_excluded = |address: IpAddr| excluded.iter().any(|range| range.contains(&address));
    if short != host || !host.contains('.') || host.parse().is_ok_and(is_excluded) {
        return Err(format!(
            "{host} is not outside the cluster; name a Service as NAME.NAMESPACE.svc.{}",
            network.domain
        ));
    }
    if (network.node_ports.0..=network.node_ports.1).contains(&port.into()) {
        return Err(format!("{port} is a node port; name its Service as NAME.NAMESPACE.svc.{}", network.domain));
    }
    if view.is_rehearsal() {
        return Err(format!("{host} is outside the cluster, which is a rehearsal"));
    }
    if has_policy(view, own, "Egress") {
        return Err(format!(
            "{host} is outside the cluster, and a NetworkPolicy restricts egress from the namespace {own}"
        ));
    }
    let external =
        ExternalHost { host: host.to_owned(), port, excluded: excluded.iter().map(ToString::to_string).collect() };
    let target = BackendTarget { namespace: own.to_owned(), external: Some(external), ..BackendTarget::default() };
    Ok(NamedTarget { name: format!("{own}/{host}:{port}+external"), target })
}

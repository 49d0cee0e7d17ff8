//! Writes what was decided about a Service: its addresses together with the ports that it holds there.

use copepod_api::{
    Request, TypedObject, User,
    address_pools::ANNOUNCED_BY,
    json::set_field,
    k8s_openapi::api::core::v1::{LoadBalancerIngress, Service},
    port_claims::{ClaimScope, NODES_OFFERED, NodeOffer, PORTS_HELD, PORTS_REQUESTED, PortClaim},
};
use serde_json::json;

use super::{USER, ingress};
use crate::requests;

#[derive(Default)]
pub struct BalancerStatus<'a> {
    /// `None` leaves the addresses to the controller that wrote them.
    pub addresses: Option<Vec<String>>,
    /// The node that announces addresses from a pool; empty if none may.
    pub announcer: Option<&'a str>,
    pub held: Option<PortClaim>,
    pub requested: Option<PortClaim>,
    pub offer: Option<NodeOffer>,
}

impl BalancerStatus<'_> {
    /// `None` if the Service has this status already.
    pub fn write(self, service: &TypedObject<Service>) -> Option<Request> {
        // Nodes' gateways listen at their own addresses, so nothing has to be forwarded.
        let is_proxy = self.held.as_ref().is_some_and(|held| held.scope == ClaimScope::Gateways);
        let ip_mode = Some(if is_proxy { "Proxy" } else { "VIP" }.to_owned());
        let entry = |ip| LoadBalancerIngress { ip: Some(ip), ip_mode: ip_mode.clone(), ..Default::default() };
        let entries = self.addresses.map(|addresses| addresses.into_iter().map(entry).collect::<Vec<_>>());
        let mut patch = json!({});
        if let Some(entries) = entries.filter(|entries| entries != ingress(service)) {
            set_field(
                &mut patch,
                ["status", "loadBalancer", "ingress"],
                json!((!entries.is_empty()).then_some(entries)),
            );
        }
        let claims = [(PORTS_HELD, self.held), (PORTS_REQUESTED, self.requested)];
        if claims.iter().any(|(type_, claim)| PortClaim::of(service, type_) != *claim)
            || NodeOffer::of(service) != self.offer
        {
            let all = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
            let others = all.filter(|it| ![PORTS_HELD, PORTS_REQUESTED, NODES_OFFERED].contains(&&*it.type_)).cloned();
            let own = claims.iter().filter_map(|(type_, claim)| Some(claim.as_ref()?.condition(type_)));
            let conditions: Vec<_> = others.chain(own).chain(self.offer.map(|offer| offer.condition())).collect();
            set_field(&mut patch, ["status", "conditions"], json!((!conditions.is_empty()).then_some(conditions)));
        }
        if service.meta().annotations.get(ANNOUNCED_BY) != self.announcer {
            set_field(&mut patch, ["metadata", "annotations", ANNOUNCED_BY], json!(self.announcer));
        }
        (patch != json!({})).then(|| requests::patch_status(&User::system(USER), service.object(), patch))
    }
}

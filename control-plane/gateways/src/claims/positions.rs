//! The positions of an object's claims: how they are recorded, and which ones a write gets.

use copepod_api::{Key, resource::INGRESSES};
use copepod_store::View;

use super::{HostClaim, HostClaims, NamedClaims, claims_of, wildcards_above};
use crate::{
    claim_order::{ClaimOrder, port_claim},
    entry_points::{self, INGRESS_PORTS},
    index::routes_naming,
    listeners::{GatewayListener, KnownListeners},
    objects::{GATEWAYS, LISTENER_SETS},
};

/// The record for an object that a write takes from one view to the other. Claims that it had keep their positions.
pub fn order_after(before: &View, after: &View, key: &Key) -> ClaimOrder {
    let (mut before, mut after) = (KnownListeners::new(before), KnownListeners::new(after));
    let mut order = ClaimOrder::default();
    let mut had = HostClaims::default();
    had.add(claims_through(&mut before, key));
    let mut new = Vec::new();
    for (name, claim) in claims_through(&mut after, key) {
        match had.queue(&name).find(|former| former.party == claim.party) {
            Some(former) => order.raise(&name, former.position),
            None => new.push((name, claim)),
        }
    }
    if !new.is_empty() && has_several_parties(after.view) {
        let claims = HostClaims::around(&mut before, new.iter().map(|(name, _)| name.as_str()));
        let below = claims.names_below();
        for (name, claim) in &new {
            order.raise(name, claims.position_of_new(name, claim, below.get(name).map_or(&[], Vec::as_slice)));
        }
    }
    if key.resource == INGRESSES {
        place_ingress_ports(&mut order, &mut before, key);
    } else if key.resource == GATEWAYS || key.resource == LISTENER_SETS {
        place_listeners(&mut order, &mut before, &mut after, key);
    }
    order
}

fn has_several_parties(view: &View) -> bool {
    let is_in_one_namespace = |resource| {
        let first = view.objects(&resource, None).next();
        first.is_none_or(|first| view.count_in(&resource, Some(first.key.namespace())) == view.count(&resource))
    };
    view.count(&INGRESSES) > 0 && view.count(&GATEWAYS) > 0
        || ![INGRESSES, GATEWAYS].into_iter().all(is_in_one_namespace)
}

/// The claims of an object and of all that is attached to it: a change of a listener may let in a route that has long been waiting.
fn claims_through(known: &mut KnownListeners<'_>, key: &Key) -> NamedClaims {
    let (view, mut keys) = (known.view, vec![key.clone()]);
    if key.resource == GATEWAYS {
        keys.extend(known.of(key).iter().flat_map(|gateway| &gateway.sets).map(|(set, _)| set.clone()));
    }
    if key.resource == GATEWAYS || key.resource == LISTENER_SETS {
        keys.extend(keys.iter().flat_map(|parent| routes_naming(view, parent)).collect::<Vec<_>>());
    }
    keys.iter().filter_map(|key| view.object(key)).flat_map(|object| claims_of(known, object)).collect()
}

impl HostClaims {
    fn position_of_new(&self, name: &str, new: &HostClaim, below: &[&str]) -> u32 {
        // A party keeps its place while any of its objects names the host, also when it moves from Ingresses to a Gateway.
        let is_own =
            |claim: &&HostClaim| claim.party.namespace == new.party.namespace && (new.is_gateway || !claim.is_gateway);
        let waiting = || self.queue(name).filter(is_own).find(|claim| claim.position > 0);
        if let Some(own) = self.holder(name, new.scope).filter(is_own).or_else(waiting) {
            return own.position;
        }
        let names = [name.to_owned()].into_iter().chain(wildcards_above(name));
        let names = names.chain(below.iter().map(|name| (*name).to_owned()));
        let rivals = names.flat_map(|name| self.queue(&name)).filter(|claim| claim.party != new.party);
        behind(rivals.map(|claim| claim.position))
    }
}

fn behind(positions: impl Iterator<Item = u32>) -> u32 {
    positions.max().map_or(0, |last| last.saturating_add(1))
}

/// All Ingresses share ports 80 and 443, and the first one claims them.
fn place_ingress_ports(order: &mut ClaimOrder, before: &mut KnownListeners<'_>, key: &Key) {
    let view = before.view;
    for (port, wire) in INGRESS_PORTS.map(|(port, _, wire)| (port, wire)) {
        let name = port_claim(port, wire);
        let other = view.object(key).or_else(|| view.objects(&INGRESSES, None).next());
        let position = match other {
            Some(other) => ClaimOrder::of(other).position(&name),
            None => behind(port_rivals(before, key, port, wire).into_iter()),
        };
        order.raise(&name, position);
    }
}

/// The positions of the others with whom a listener cannot share a port.
fn port_rivals(known: &mut KnownListeners<'_>, own: &Key, port: u16, wire: &str) -> Vec<u32> {
    let others = known.gateways().into_iter().filter(|gateway| gateway.gateway != *own).collect::<Vec<_>>();
    let users = entry_points::port_users(known.view, &others);
    users.iter().filter(|user| user.excludes(port, wire)).map(|user| user.position).collect()
}

fn place_listeners(order: &mut ClaimOrder, before: &mut KnownListeners<'_>, after: &mut KnownListeners<'_>, key: &Key) {
    let Some(gateway) = after.of(key) else { return };
    let is_new = before.view.object(key).is_none();
    let former = before.of(&gateway.gateway);
    let former: &[GatewayListener] = former.as_ref().map_or(&[], |former| &former.listeners);
    let written =
        gateway.listeners.iter().filter(|it| it.accepted.is_ok() && (it.owner == *key || gateway.gateway == *key));
    for listener in written {
        let (port, wire) = (listener.spec.port, listener.wire());
        let kept = former.iter().filter(|it| it.works() && (it.spec.port, it.wire()) == (port, wire));
        let position = match kept.map(|it| it.port_position).min() {
            Some(position) => position,
            None => behind(port_rivals(before, &gateway.gateway, port, wire).into_iter()),
        };
        order.raise(&port_claim(port, wire), position);
        if key.resource == LISTENER_SETS {
            let name = listener.claim();
            let position = |it: &GatewayListener| it.order.position(&it.claim());
            let rivals = former.iter().filter(|it| it.owner != *key && it.conflicts_with(listener)).map(position);
            let position = match former.iter().find(|it| it.owner == *key && it.claim() == name) {
                Some(kept) => position(kept),
                // The Gateway API orders new ListenerSets by age and name.
                None if is_new && rivals.clone().all(|position| position == 0) => 0,
                None => behind(rivals),
            };
            order.raise(&name, position);
        }
    }
}

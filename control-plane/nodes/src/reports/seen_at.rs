//! Records from which of its own addresses an agent connects. A node can report any address, but connect only from its own.

use std::net::IpAddr;

use copepod_api::{
    Key, Request, User,
    k8s_openapi::api::core::v1::Node,
    node::restriction::{NODE_SERVICE_USER, SEEN_AT_ANNOTATION},
    resource::NODES,
};
use copepod_store::View;
use serde_json::{Value, json};

/// The request that corrects the record; `None` if it is right.
pub fn record(view: &View, name: &str, caller: Option<IpAddr>, reported_node: &Value) -> Option<Request> {
    let seen = own_address(caller, reported_node).map(|address| address.to_string());
    let stored = view.object(&Key::new(NODES, "", name)).and_then(|node| node.meta.annotations.get(SEEN_AT_ANNOTATION));
    let patch = json!({"metadata": {"annotations": {SEEN_AT_ANNOTATION: seen}}});
    (stored != seen.as_deref()).then(|| Request::merge::<Node>(&User::system(NODE_SERVICE_USER), "", name, patch))
}

/// `None` behind NAT, whose address other machines share. An agent on loopback is on this server's machine, and is believed.
fn own_address(caller: Option<IpAddr>, reported_node: &Value) -> Option<IpAddr> {
    let caller = caller?.to_canonical();
    let listed = reported_node.pointer("/status/addresses")?.as_array()?;
    let mut own = listed.iter().filter_map(|entry| entry.get("address")?.as_str()?.parse::<IpAddr>().ok());
    own.find(|address| *address == caller || caller.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_counts_only_if_it_is_both_reported_and_seen() {
        let node =
            json!({"status": {"addresses": [{"address": "10.0.0.1"}, {"address": "fd00::1"}, {"address": "n1"}]}});
        let seen = |caller: &str| own_address(caller.parse().ok(), &node).map(|address| address.to_string());
        for (caller, expected) in [
            ("::ffff:10.0.0.1", Some("10.0.0.1")),
            ("fd00::1", Some("fd00::1")),
            ("127.0.0.1", Some("10.0.0.1")),
            ("10.0.0.2", None),
            ("unknown", None),
        ] {
            assert_eq!(seen(caller).as_deref(), expected, "{caller}");
        }
    }
}

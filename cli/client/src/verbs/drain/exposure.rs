//! Warns of what a drain does not move, but what matters when the machine is switched off: its server's vote, and the
//! addresses under which sites are published.

use k8s_openapi::api::{core::v1::Service, networking::v1::Ingress};
use serde_json::Value;

use super::preview::named;
use crate::{
    cluster::quorum::{self, VoterState},
    connection::Client,
    output::{abridged, list, text},
};

/// How many Ingresses and Services a warning lists.
const SITES_SHOWN_MAX: usize = 3;

/// The label that the cluster puts on a node whose machine is also a server.
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

const DRAIN_ADVICE: &str =
    "it keeps serving, but remove it from DNS or from your load balancer before you switch the machine off";

/// Returns the warnings about these nodes. What the user may not read causes none.
pub async fn warnings(client: &Client, nodes: &[Value]) -> Vec<String> {
    let mut warnings = Vec::new();

    if let Ok(members) = quorum::voting_members(client).await
        && members.iter().any(|member| nodes.iter().any(|node| runs_on(member, node)))
    {
        let statuses = quorum::ask_members(client, &members).await;
        let states: Vec<VoterState> = statuses.iter().map(|status| VoterState::of(status.as_ref())).collect();
        warnings.extend(quorum_warning(nodes, &members, &states));
    } else if let Some(node) = nodes.iter().find(|node| node["metadata"]["labels"][CONTROL_PLANE_LABEL].is_string()) {
        let name = text(&node["metadata"]["name"]);
        warnings.push(format!("{name} is also a server; check `copepod server list` before you switch it off"));
    }

    warnings.extend(address_warnings(client, nodes, DRAIN_ADVICE).await);
    warnings
}

/// Returns a warning for each of these nodes whose address is published for a site. It ends with `advice`.
pub async fn address_warnings(client: &Client, nodes: &[Value], advice: &str) -> Vec<String> {
    let mut sites = Vec::new();
    for ingress in client.api::<Ingress>(None).all().await.unwrap_or_default() {
        sites.push((format!("ingress {}", named(&ingress)), ingress));
    }
    for service in client.api::<Service>(None).all().await.unwrap_or_default() {
        sites.push((format!("service {}", named(&service)), service));
    }
    nodes.iter().filter_map(|node| address_warning(node, &sites, advice)).collect()
}

/// Warns if the quorum would be lost or fragile without the servers on these nodes' machines.
fn quorum_warning(nodes: &[Value], members: &[Value], states: &[VoterState]) -> Option<String> {
    let mut names = Vec::new();
    let mut without = states.to_vec();
    for (member, state) in members.iter().zip(&mut without) {
        if nodes.iter().any(|node| runs_on(member, node)) {
            names.push(text(&member["name"]));
            *state = VoterState::Unreachable;
        }
    }
    if names.is_empty() || !quorum::is_fragile(&without) {
        return None;
    }

    let subject = match names[..] {
        [name] => format!("the machine also runs the server {name}. While it is off"),
        _ => format!("the machines also run the servers {}. While they are off", names.join(", ")),
    };
    Some(format!("{subject}, {}", quorum::describe(&without)))
}

/// Whether a server is on a node's machine. `install both` gives both the same name.
fn runs_on(member: &Value, node: &Value) -> bool {
    let host = text(&member["address"]).rsplit_once(':').map_or("", |(host, _)| host).trim_matches(['[', ']']);
    member["name"] == node["metadata"]["name"] || addresses(node).any(|address| address == host)
}

/// Warns if the status of an Ingress or Service lists an address of the node. DNS records may then lead to it.
fn address_warning(node: &Value, sites: &[(String, Value)], advice: &str) -> Option<String> {
    let mut published = None;
    let mut names = Vec::new();
    for (name, site) in sites {
        let entries = list(&site["status"]["loadBalancer"]["ingress"]);
        let is_listed = |address: &&str| entries.iter().any(|it| it["ip"] == *address || it["hostname"] == *address);
        if let Some(address) = addresses(node).find(is_listed) {
            published.get_or_insert(address);
            names.push(name.as_str());
        }
    }

    let address = published?;
    let names = abridged(names, SITES_SHOWN_MAX);
    Some(format!("the address {address} of {} is published for {names}; {advice}", text(&node["metadata"]["name"])))
}

fn addresses(node: &Value) -> impl Iterator<Item = &str> {
    list(&node["status"]["addresses"]).iter().map(|entry| text(&entry["address"]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{VoterState::*, *};

    fn node(number: u8) -> Value {
        json!({"metadata": {"name": format!("n{number}")}, "status": {"addresses": [{"address": format!("10.0.0.{number}")}]}})
    }

    fn warning(drained: &[u8], states: &[VoterState]) -> String {
        let nodes: Vec<Value> = drained.iter().copied().map(node).collect();
        let members: Vec<Value> = (1..=states.len())
            .map(|n| json!({"name": format!("s{n}"), "address": format!("10.0.0.{n}:6443")}))
            .collect();
        quorum_warning(&nodes, &members, states).unwrap_or_default()
    }

    #[test]
    fn a_server_is_reported_if_the_quorum_needs_it_or_has_no_spare_without_it() {
        assert!(warning(&[1], &[Ready]).contains("server s1. While it is off, 0 of 1 voting servers"));
        assert!(warning(&[2], &[Ready; 3]).ends_with("one more failure loses quorum"));
        assert!(warning(&[2], &[Unreachable, Ready, Ready]).contains("quorum is lost"));
        assert!(warning(&[1, 3], &[Ready; 3]).contains("servers s1, s3. While they are off, 1 of 3"));

        assert_eq!(warning(&[1], &[Ready; 5]), "");
        assert_eq!(warning(&[4], &[Ready; 3]), "");
    }

    #[test]
    fn only_an_address_that_a_site_lists_is_reported() {
        let site = json!({"status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}]}}});
        let mut sites: Vec<(String, Value)> = (1..=5).map(|n| (format!("ingress shop/{n}"), site.clone())).collect();
        sites.push(("service shop/internal".to_owned(), json!({})));

        let warning = address_warning(&node(2), &sites, "requests fail").unwrap();
        let expected =
            "10.0.0.2 of n2 is published for ingress shop/1, ingress shop/2, ingress shop/3 and 2 more; requests fail";
        assert!(warning.contains(expected), "{warning}");
        assert_eq!(address_warning(&node(3), &sites, "requests fail"), None);
    }
}

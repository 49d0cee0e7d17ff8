//! Counts the voting servers that are left without a node's machine.

use copepod_api::json::{list_at, text_at};
use copepod_problems::QuorumAfterLoss;
use copepod_replica::{RaftHealth, RaftMember};
use serde_json::Value;

/// Returns `None` if the machine runs no voting server. Only the leader's `health` shows servers that are already down.
pub fn without(node: &Value, members: &[RaftMember], health: &RaftHealth) -> Option<QuorumAfterLoss> {
    let voters = members.iter().filter(|member| !member.learner);
    let (lost, others): (Vec<&RaftMember>, Vec<&RaftMember>) = voters.partition(|member| runs_on(member, node));
    if lost.is_empty() {
        return None;
    }

    let remaining = others.iter().filter(|member| health.peers.get(&member.id).is_none_or(|peer| !peer.is_down));
    Some(QuorumAfterLoss { voters: lost.len() + others.len(), remaining: remaining.count() })
}

/// Says what to run instead of rehearsing a server. Returns `None` if no server has this name.
pub fn explain_server(name: &str, members: &[RaftMember], mut nodes: impl Iterator<Item = Value>) -> Option<String> {
    let server = members.iter().find(|member| member.name == name)?;
    let Some(node) = nodes.find(|node| runs_on(server, node)) else {
        return Some(format!(
            "{name} is a server without a node, so no pod stops with it; `copepod status` shows whether a server may fail"
        ));
    };

    let node = text_at(&node, "metadata.name");
    Some(format!("{name} is the server on the machine of node {node}; run `copepod plan --lose {node}`"))
}

/// A server shares a machine with a node if it has the node's name or one of its addresses.
fn runs_on(member: &RaftMember, node: &Value) -> bool {
    let host = member.address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']));

    member.name == text_at(node, "metadata.name")
        || list_at(node, "status.addresses").iter().any(|entry| Some(text_at(entry, "address")) == host)
}

#[cfg(test)]
mod tests {
    use copepod_replica::RaftPeerHealth;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_name_of_a_server_leads_to_its_node_if_it_has_one() {
        let members =
            [RaftMember { id: 1, name: "s1".to_owned(), address: "10.0.0.1:6443".to_owned(), learner: false }];
        for (address, expected) in [("10.0.0.1", "--lose n1"), ("10.0.0.2", "without a node")] {
            let node = json!({"metadata": {"name": "n1"}, "status": {"addresses": [{"address": address}]}});
            assert!(explain_server("s1", &members, std::iter::once(node)).unwrap().contains(expected));
        }
        assert_eq!(explain_server("s2", &members, std::iter::empty()), None);
    }

    #[test]
    fn learners_and_servers_that_are_down_do_not_count() {
        let members = [1, 2, 3, 4].map(|id| RaftMember {
            id,
            name: format!("s{id}"),
            address: format!("10.0.0.{id}:6443"),
            learner: id == 4,
        });
        let mut health = RaftHealth::default();
        health.peers.insert(3, RaftPeerHealth { is_down: true, is_silent: true, matched: 1, slow_sync: None });

        for (name, address, remaining) in
            [("n1", "10.0.0.1", Some(1)), ("s3", "10.1.0.3", Some(2)), ("s4", "10.0.0.4", None)]
        {
            let node = json!({"metadata": {"name": name}, "status": {"addresses": [{"address": address}]}});
            let expected = remaining.map(|remaining| QuorumAfterLoss { voters: 3, remaining });
            assert_eq!(without(&node, &members, &health), expected, "{name}");
        }
    }
}

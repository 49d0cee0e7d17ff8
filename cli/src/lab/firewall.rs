//! Accept rules for the lab in other programs' firewall chains that may drop traffic of its bridge.
//!
//! With the module br_netfilter, which Docker loads, a firewall even sees packets between members on the bridge. The
//! rules accept packets from the lab and the replies to them.

use copepod_node_agent::firewall::{AcceptRule, AcceptRules, FirewallChain, FirewallHook};

pub fn accept_rules(bridge: &str) -> AcceptRules {
    let from = AcceptRule { iptables: format!("-i {bridge}"), nft: format!("iifname \"{bridge}\"") };
    let answers = AcceptRule {
        iptables: format!("-o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED"),
        nft: format!("oifname \"{bridge}\" ct state established,related"),
    };
    AcceptRules {
        family: copepod_api::cidr::IpFamily::V4,
        hook: FirewallHook::Forward,
        comment: format!("copepod up: {bridge}"),
        rules: vec![from, answers],
    }
}

/// A hint for members that cannot reach each other.
pub fn hint(bridge: &str) -> Option<String> {
    let closed: Vec<String> = accept_rules(bridge).closed().iter().map(FirewallChain::to_string).collect();
    (!closed.is_empty()).then(|| {
        format!(
            "{} may drop traffic on {bridge}: allow it in the firewall, or run `copepod up` again",
            closed.join(", ")
        )
    })
}

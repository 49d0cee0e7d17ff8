//! The commands with which an administrator opens this machine's firewall.
//!
//! Nothing here says whether a port is closed. Only a connection from another machine can show that.

use std::{fmt, str::FromStr};

use copepod_primitives::cidr::IpFamily;

use super::{AcceptRule, AcceptRules, FirewallChain, FirewallHook, run_program};

/// Ends a command whose rules are lost at the next boot. Where a machine saves its rules is not known.
const NOT_SAVED: &str = "  # also add this to the rules that are loaded at boot";

/// A port, written as `80/tcp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirewallPort {
    protocol: &'static str,
    number: u16,
}

impl FirewallPort {
    pub const OF_INGRESSES: [FirewallPort; 2] = [FirewallPort::tcp(80), FirewallPort::tcp(443)];

    pub const fn tcp(number: u16) -> FirewallPort {
        FirewallPort { protocol: "tcp", number }
    }

    pub const fn udp(number: u16) -> FirewallPort {
        FirewallPort { protocol: "udp", number }
    }
}

impl fmt::Display for FirewallPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)
    }
}

impl FromStr for FirewallPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<FirewallPort, &'static str> {
        match text.split_once('/').map(|(number, protocol)| (number.parse(), protocol)) {
            Some((Ok(number), "tcp")) => Ok(FirewallPort::tcp(number)),
            Some((Ok(number), "udp")) => Ok(FirewallPort::udp(number)),
            _ => Err("expected PORT/tcp or PORT/udp"),
        }
    }
}

/// The program that manages the rules which may drop connections to this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostFirewall {
    Firewalld,
    Ufw,
    /// Rules that were written with iptables or nft directly.
    Plain(FirewallChain),
}

impl HostFirewall {
    /// Returns `None` if no chain drops incoming packets. It may start programs, and so blocks.
    pub fn of_this_machine() -> Option<HostFirewall> {
        let chains = dropping_chains(FirewallHook::Input);
        // ufw creates this chain when it is enabled, and deletes it when it is disabled.
        let is_of_ufw = |chain: &FirewallChain| {
            chain.keeper != "nft" && run_program(&chain.keeper, &["-w", "-S", "ufw-user-input"], "").is_ok()
        };

        if chains.iter().any(FirewallChain::is_of_firewalld) {
            Some(HostFirewall::Firewalld)
        } else if chains.iter().any(is_of_ufw) {
            Some(HostFirewall::Ufw)
        } else {
            chains.into_iter().next().map(HostFirewall::Plain)
        }
    }

    /// Returns the shell command that accepts connections to these ports.
    pub fn command_to_open(&self, ports: &[FirewallPort]) -> String {
        let each = |command: &dyn Fn(&FirewallPort) -> String| Vec::from_iter(ports.iter().map(command)).join(" && ");

        match self {
            HostFirewall::Firewalld => firewalld_command(ports.iter().map(|port| format!("--add-port={port}"))),
            HostFirewall::Ufw => each(&|port| format!("ufw allow {port}")),
            HostFirewall::Plain(FirewallChain { keeper, chain }) if keeper == "nft" => {
                each(&|port| format!("nft insert rule {chain} {} dport {} accept", port.protocol, port.number))
                    + NOT_SAVED
            }
            HostFirewall::Plain(FirewallChain { keeper, chain }) => {
                let program = keeper.trim_end_matches("-nft");
                each(&|port| format!("{program} -I {chain} -p {} --dport {} -j ACCEPT", port.protocol, port.number))
                    + NOT_SAVED
            }
        }
    }
}

impl fmt::Display for HostFirewall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostFirewall::Firewalld => f.write_str("firewalld"),
            HostFirewall::Ufw => f.write_str("ufw"),
            HostFirewall::Plain(chain) => chain.fmt(f),
        }
    }
}

impl FirewallChain {
    pub fn is_of_firewalld(&self) -> bool {
        self.chain.starts_with("inet firewalld ")
    }

    /// Whether rules cannot be added to the chain because the program `nft` is not installed.
    pub fn is_missing_nft(&self) -> bool {
        self.keeper == "nft" && run_program("nft", &["--version"], "").is_err()
    }
}

/// Returns the chains of other programs that may drop IPv4 packets.
pub fn dropping_chains(hook: FirewallHook) -> Vec<FirewallChain> {
    // No chain has this rule, so none counts as opened.
    let rules = vec![AcceptRule { iptables: "-m comment --comment copepod-check".into(), nft: String::new() }];
    AcceptRules { family: IpFamily::V4, hook, comment: "copepod-check".into(), rules }.closed()
}

/// Returns the shell command with which firewalld accepts all traffic from these CIDRs.
pub fn command_to_trust(cidrs: &[String]) -> String {
    let sources = cidrs.iter().map(|cidr| format!("--add-source={cidr}"));
    firewalld_command(std::iter::once("--zone=trusted".to_owned()).chain(sources))
}

fn firewalld_command(options: impl Iterator<Item = String>) -> String {
    format!("firewall-cmd --permanent {} && firewall-cmd --reload", Vec::from_iter(options).join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_opened_with_the_program_that_manages_the_rules() {
        let ports = ["443/tcp", "8473/udp"].map(|port| port.parse().unwrap());
        let plain = |keeper: &str, chain: &str| {
            HostFirewall::Plain(FirewallChain { keeper: keeper.into(), chain: chain.into() })
        };

        for (firewall, expected) in [
            (HostFirewall::Ufw, "ufw allow 443/tcp && ufw allow 8473/udp"),
            (
                HostFirewall::Firewalld,
                "firewall-cmd --permanent --add-port=443/tcp --add-port=8473/udp && firewall-cmd --reload",
            ),
            (
                plain("iptables-nft", "INPUT"),
                "iptables -I INPUT -p tcp --dport 443 -j ACCEPT && iptables -I INPUT -p udp --dport 8473 -j ACCEPT",
            ),
            (
                plain("nft", "inet own in"),
                "nft insert rule inet own in tcp dport 443 accept && nft insert rule inet own in udp dport 8473 accept",
            ),
        ] {
            let reminder = if matches!(firewall, HostFirewall::Plain(_)) { NOT_SAVED } else { "" };
            assert_eq!(firewall.command_to_open(&ports), format!("{expected}{reminder}"));
        }
        assert!(["443", "443/sctp", "x/tcp"].iter().all(|text| text.parse::<FirewallPort>().is_err()));
    }
}

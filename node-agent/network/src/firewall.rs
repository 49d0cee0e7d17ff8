//! Firewall chains of other programs that may drop traffic which has to pass this machine.
//!
//! Docker, ufw and firewalld drop traffic that they do not know. Accepting it in a table of our own does not help,
//! since a packet has to pass every chain. So our rules are inserted at the front of every chain that may drop it.
//! Agents do so for pods, and `copepod up` for its bridge.

mod commands;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    io::{self, Write},
    process::{Command, Stdio},
};

use copepod_primitives::cidr::IpFamily;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::commands::{FirewallPort, HostFirewall, command_to_trust, dropping_chains};
use crate::netfilter::{
    nfnetlink::{NFTABLES, NetfilterSocket, find, generation_on, nfproto},
    uapi::*,
};

/// A chain of another program that has our rules, or needs them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FirewallChain {
    /// The program that manages it: `nft`, or one of the variants of iptables, which read only their own rules.
    keeper: String,
    /// Family, table and chain for nft, the chain alone for iptables.
    chain: String,
}

impl fmt::Display for FirewallChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the chain {} ({})", self.chain, self.keeper)
    }
}

/// The hook at which a chain is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallHook {
    /// Packets to this machine.
    Input = NF_INET_LOCAL_IN,
    /// Packets that this machine forwards.
    Forward = NF_INET_FORWARD,
}

impl FirewallHook {
    fn iptables(self) -> &'static str {
        match self {
            FirewallHook::Input => "INPUT",
            FirewallHook::Forward => "FORWARD",
        }
    }

    fn nft(self) -> &'static str {
        match self {
            FirewallHook::Input => "input",
            FirewallHook::Forward => "forward",
        }
    }
}

/// The traffic that the chains at a hook must accept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptRules {
    pub family: IpFamily,
    pub hook: FirewallHook,
    /// The comment that marks our rules in nftables, and in iptables if the rules contain it.
    pub comment: String,
    pub rules: Vec<AcceptRule>,
}

/// One rule, in the syntax of both programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptRule {
    /// The rule as iptables prints it, by which it is found again.
    pub iptables: String,
    /// The match without the verdict, which is `accept`.
    pub nft: String,
}

/// The family as nft names it. The variants of iptables begin with the same word.
pub fn family_word(family: IpFamily) -> &'static str {
    if family == IpFamily::V4 { "ip" } else { "ip6" }
}

impl AcceptRules {
    /// Returns the chains that may drop this traffic and lack some of our rules.
    pub fn closed(&self) -> Vec<FirewallChain> {
        let mut gates = Vec::new();
        let mut others = foreign_base_chains(self.family, self.hook);
        let usual = format!("{} filter {}", family_word(self.family), self.hook.iptables());
        if others.contains(&usual)
            && let Some(keeper) = iptables(self.family, true)
            && let Ok(rules) = run_program(keeper, &["-w", "-S"], "")
        {
            others.remove(&usual);
            gates.extend(self.closed_in_iptables(&rules).then(|| self.gate(keeper)));
        }
        if !others.is_empty() {
            let nft = |chain: &String| FirewallChain { keeper: "nft".to_owned(), chain: chain.clone() };
            // `--terse` leaves out the elements of sets, which may be many and say nothing about verdicts.
            match run_program("nft", &["--json", "--terse", "list", "ruleset"], "")
                .map(|rules| serde_json::from_str(&rules))
            {
                Ok(Ok(rules)) => gates.extend(self.closed_in_nftables(&rules)),
                // The rules cannot be read, so every chain may drop something.
                _ => gates.extend(others.iter().map(nft)),
            }
            gates.retain(|gate| gate.keeper != "nft" || others.contains(&gate.chain));
        }
        if has_legacy_tables(self.family)
            && let Some(keeper) = iptables(self.family, false)
            && run_program(keeper, &["-w", "-S"], "").is_ok_and(|rules| self.closed_in_iptables(&rules))
        {
            gates.push(self.gate(keeper));
        }
        gates
    }

    fn gate(&self, keeper: &str) -> FirewallChain {
        FirewallChain { keeper: keeper.to_owned(), chain: self.hook.iptables().to_owned() }
    }

    fn closed_in_iptables(&self, rules: &str) -> bool {
        let has = |pass: &AcceptRule| {
            let ours = format!("-A {} {} -j ACCEPT", self.hook.iptables(), pass.iptables);
            rules.lines().any(|line| line == ours)
        };
        iptables_may_drop(rules, self.hook.iptables()) && !self.rules.iter().all(has)
    }

    fn closed_in_nftables(&self, ruleset: &Value) -> Vec<FirewallChain> {
        let all = || ruleset["nftables"].as_array().into_iter().flatten();
        let chains = all().map(|item| &item["chain"]).filter(|chain| {
            let is_ours = chain["table"].as_str().is_some_and(|table| table.starts_with("copepod"));
            chain["hook"] == self.hook.nft()
                && (chain["family"] == family_word(self.family) || chain["family"] == "inet")
                && !is_ours
        });
        let is_closed = |chain: &&Value| {
            let rules_of = |name: &str| {
                let rules = all().map(|item| &item["rule"]);
                let of = |rule: &&Value| {
                    rule["chain"] == name && rule["table"] == chain["table"] && rule["family"] == chain["family"]
                };
                rules.filter(of).collect::<Vec<_>>()
            };
            let name = chain["name"].as_str().unwrap_or_default();
            let n_ours = rules_of(name).iter().filter(|rule| rule["comment"] == *self.comment).count();
            if n_ours >= self.rules.len() {
                return false;
            }
            let (mut led_to, mut next) = (BTreeSet::new(), vec![name.to_owned()]);
            while let Some(name) = next.pop() {
                if rules_of(&name).iter().any(|rule| drops(&rule["expr"], &mut next)) {
                    return true;
                }
                led_to.insert(name);
                next.retain(|name| !led_to.contains(name));
            }
            chain["policy"] == "drop"
        };
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let gate = |chain: &Value| FirewallChain {
            keeper: "nft".to_owned(),
            chain: ["family", "table", "name"].map(|field| text(&chain[field])).join(" "),
        };
        chains.filter(is_closed).map(gate).collect()
    }

    /// Inserts our rules at the front of the chain, once.
    pub fn open(&self, gate: &FirewallChain) -> Result<(), String> {
        self.close(gate);
        if gate.keeper == "nft" {
            let (chain, comment) = (&gate.chain, &self.comment);
            let rules = self.rules.iter().rev();
            let rules = rules.map(|pass| format!("insert rule {chain} {} accept comment \"{comment}\"\n", pass.nft));
            return run_program("nft", &["-f", "-"], &rules.collect::<String>()).map(drop);
        }
        for pass in self.rules.iter().rev() {
            let words: Vec<&str> = pass.iptables.split(' ').collect();
            let arguments = [&["-w", "-I", gate.chain.as_str()][..], &words, &["-j", "ACCEPT"]].concat();
            run_program(&gate.keeper, &arguments, "")?;
        }
        Ok(())
    }

    /// Removes our rules from the chain. If the chain or the program is gone, so are the rules.
    pub fn close(&self, gate: &FirewallChain) {
        if gate.keeper == "nft" {
            let arguments = [&["--json", "--handle", "list", "chain"][..], &gate.chain.split(' ').collect::<Vec<_>>()];
            let rules = run_program("nft", &arguments.concat(), "").unwrap_or_default();
            let Ok(rules) = serde_json::from_str::<Value>(&rules) else { return };
            let rules = rules["nftables"].as_array().into_iter().flatten().map(|item| &item["rule"]);
            for rule in rules.filter(|rule| rule["comment"] == *self.comment) {
                let _ = run_program(
                    "nft",
                    &["-f", "-"],
                    &format!("delete rule {} handle {}\n", gate.chain, rule["handle"]),
                );
            }
            return;
        }
        let rules = run_program(&gate.keeper, &["-w", "-S", &gate.chain], "").unwrap_or_default();
        for rule in rules.lines().filter_map(|line| line.strip_prefix("-A ")).filter(|rule| self.has_made(rule)) {
            let arguments = ["-w", "-D"].into_iter().chain(rule.split(' ')).collect::<Vec<_>>();
            let _ = run_program(&gate.keeper, &arguments, "");
        }
    }

    /// Whether a rule of iptables, which begins with its chain, is one of ours.
    fn has_made(&self, rule: &str) -> bool {
        let rule = rule.split_once(' ').and_then(|(_, rule)| rule.strip_suffix(" -j ACCEPT")).unwrap_or_default();
        let is_marked = format!("{rule} ").contains(&format!(" --comment {} ", self.comment));
        is_marked || self.rules.iter().any(|pass| pass.iptables == rule)
    }

    /// Removes our rules from all chains at the hook.
    pub fn close_all(&self) {
        let usual = format!("{} filter {}", family_word(self.family), self.hook.iptables());
        for chain in foreign_base_chains(self.family, self.hook) {
            if chain == usual
                && let Some(keeper) = iptables(self.family, true)
            {
                self.close(&self.gate(keeper));
            }
            // Also for the chain of iptables, which does not touch chains that others have written to.
            self.close(&FirewallChain { keeper: "nft".to_owned(), chain });
        }
        if has_legacy_tables(self.family)
            && let Some(keeper) = iptables(self.family, false)
        {
            self.close(&self.gate(keeper));
        }
    }
}

/// The legacy tables of iptables are separate from nftables. The file exists only once they have been used.
pub fn has_legacy_tables(family: IpFamily) -> bool {
    fs::read_to_string(format!("/proc/thread-self/net/{}_tables_names", family_word(family)))
        .is_ok_and(|names| names.lines().any(|name| name == "filter"))
}

/// The generation of nftables, which changes with every transaction.
pub fn generation() -> Option<u32> {
    generation_on(&mut NetfilterSocket::open().ok()?)
}

/// The base chains of other programs at this hook, by family, table and name. The kernel is asked, since most machines
/// have none and then no program has to be started.
fn foreign_base_chains(family: IpFamily, hook: FirewallHook) -> BTreeSet<String> {
    let mut chains = BTreeSet::new();
    for (family, name_of_family) in [(nfproto(family), family_word(family)), (NFPROTO_INET, "inet")] {
        let word = |bytes: &[u8]| String::from_utf8_lossy(bytes.strip_suffix(&[0]).unwrap_or(bytes)).into_owned();
        let each = |message: &[u8]| {
            let number = find(message, NFTA_CHAIN_HOOK).and_then(|place| find(place, NFTA_HOOK_HOOKNUM));
            let number = number.and_then(|number| number.try_into().ok());
            if let (Some(table), Some(name)) =
                (find(message, NFTA_CHAIN_TABLE).map(word), find(message, NFTA_CHAIN_NAME).map(word))
                && number.map(u32::from_be_bytes) == Some(hook as u32)
                && !table.starts_with("copepod")
            {
                chains.insert(format!("{name_of_family} {table} {name}"));
            }
        };
        let listed =
            NetfilterSocket::open().and_then(|mut socket| socket.dump(family, NFTABLES | NFT_MSG_GETCHAIN, &[], each));
        if let Err(error) = listed {
            tracing::debug!(%error, "cannot list firewall chains");
        }
    }
    chains
}

/// The variant of iptables for nftables, or the legacy one. Which of them is called just `iptables` depends on the
/// machine.
fn iptables(family: IpFamily, in_nftables: bool) -> Option<&'static str> {
    let [usual, nft, legacy] = match family {
        IpFamily::V4 => ["iptables", "iptables-nft", "iptables-legacy"],
        IpFamily::V6 => ["ip6tables", "ip6tables-nft", "ip6tables-legacy"],
    };
    [if in_nftables { nft } else { legacy }, usual].into_iter().find(|program| {
        run_program(program, &["--version"], "").is_ok_and(|version| version.contains("nf_tables") == in_nftables)
    })
}

/// Whether a packet that enters this chain may be dropped, by its policy or in a chain that it jumps to.
fn iptables_may_drop(rules: &str, chain: &str) -> bool {
    let mut targets: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for line in rules.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["-P", chain, policy] => targets.entry(chain).or_default().push(policy),
            ["-A", chain, ..] => {
                let led = words.windows(2).filter(|pair| pair[0] == "-j" || pair[0] == "-g").map(|pair| pair[1]);
                targets.entry(chain).or_default().extend(led);
            }
            _ => {}
        }
    }
    let (mut led_to, mut next) = (BTreeSet::new(), vec![chain]);
    while let Some(chain) = next.pop() {
        if chain == "DROP" || chain == "REJECT" {
            return true;
        }
        if led_to.insert(chain) {
            next.extend(targets.get(chain).into_iter().flatten());
        }
    }
    false
}

/// Whether a part of an nftables rule may drop a packet. Adds the chains that it jumps to.
fn drops(part: &Value, leads_to: &mut Vec<String>) -> bool {
    match part {
        Value::Array(parts) => parts.iter().any(|part| drops(part, leads_to)),
        Value::Object(fields) => fields.iter().any(|(name, value)| match name.as_str() {
            "drop" | "reject" => true,
            "jump" | "goto" => {
                leads_to.extend(value["target"].as_str().map(str::to_owned));
                false
            }
            "xt" => value["name"] == "REJECT",
            // The elements of a named map are not listed.
            "vmap" if value["data"].is_string() => true,
            _ => drops(value, leads_to),
        }),
        _ => false,
    }
}

/// Runs a program with `input` on its stdin. Returns its stdout, or the reason why it failed.
fn run_program(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let said = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => format!("{program} is not installed"),
        _ => format!("{program}: {error}"),
    };
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(said)?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that does not read its input reports an error itself.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(said)?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => {
            // The lines after the first one show the place in the input.
            let said = String::from_utf8_lossy(&output.stderr);
            Err(format!("{program}: {}", said.trim().lines().next().unwrap_or_default()))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn passage() -> AcceptRules {
        let pass = |iptables: &str, nft: &str| AcceptRule { iptables: iptables.into(), nft: nft.into() };
        let rules = vec![pass("-i cpd-lab", "iifname \"cpd-lab\""), pass("-s 10.0.0.0/8", "ip saddr 10.0.0.0/8")];
        AcceptRules { family: IpFamily::V4, hook: FirewallHook::Forward, comment: "ours".into(), rules }
    }

    #[test]
    fn a_policy_or_a_rule_of_iptables_may_drop() {
        let is_closed = |rules: &str| passage().closed_in_iptables(rules);
        assert!(is_closed("-P INPUT ACCEPT\n-P FORWARD DROP\n-P OUTPUT ACCEPT"));
        let own =
            "-N OWN\n-N UNUSED\n-A UNUSED -j DROP\n-A OWN -j OWN\n-A OWN -j REJECT --reject-with icmp-port-unreachable";
        assert!(is_closed(&format!("-P FORWARD ACCEPT\n-A FORWARD -i eth0 -j OWN\n{own}")));
        assert!(!is_closed(&format!("-P INPUT DROP\n-P FORWARD ACCEPT\n-A INPUT -j OWN\n{own}")), "another way");
        let one = "-P FORWARD DROP\n-A FORWARD -i cpd-lab -j ACCEPT";
        assert!(is_closed(one), "one rule of two");
        assert!(!is_closed(&format!("{one}\n-A FORWARD -s 10.0.0.0/8 -j ACCEPT")));
    }

    #[test]
    fn rules_of_ours_are_known_by_their_words_or_their_comment() {
        let passage = passage();
        assert!(passage.has_made("FORWARD -i cpd-lab -j ACCEPT"));
        assert!(passage.has_made("FORWARD -s 10.9.0.0/16 -m comment --comment ours -j ACCEPT"), "of another life");
        for other in ["FORWARD -i cpd-lab2 -j ACCEPT", "FORWARD -m comment --comment ours2 -j ACCEPT", "FORWARD -j X"] {
            assert!(!passage.has_made(other), "{other}");
        }
    }

    #[test]
    fn chains_of_nftables_are_followed_to_where_they_drop() {
        let chain = |table: &str, name: &str, hook: &str, policy: &str| json!({"chain": {"family": "inet", "table": table, "name": name, "hook": hook, "policy": policy}});
        let rule =
            |chain: &str, expr: Value| json!({"rule": {"family": "inet", "table": "t", "chain": chain, "expr": expr}});
        let closed = |items: &[Value]| {
            let gates = passage().closed_in_nftables(&json!({"nftables": items}));
            gates.into_iter().map(|gate| gate.chain).collect::<Vec<_>>()
        };
        let own = chain("copepod_lab", "f", "forward", "drop");
        assert_eq!(closed(&[chain("t", "f", "forward", "drop"), chain("t", "i", "input", "drop"), own]), ["inet t f"]);
        let accepting = chain("t", "f", "forward", "accept");
        assert!(closed(&[accepting.clone(), rule("i", json!([{"drop": null}]))]).is_empty());
        // In a circle, as chains that lead to each other may stand in a list.
        let jumps = [
            accepting,
            rule("f", json!([{"jump": {"target": "a"}}])),
            rule(
                "a",
                json!([{"vmap": {"data": {"set": [["eth0", {"goto": {"target": "b"}}], ["e", {"jump": {"target": "a"}}]]}}}]),
            ),
        ];
        assert!(closed(&jumps).is_empty());
        let refuses = rule("b", json!([{"reject": {"type": "icmpx"}}]));
        assert_eq!(closed(&[&jumps[..], std::slice::from_ref(&refuses)].concat()), ["inet t f"]);
        let mut ours = rule("f", json!([{"accept": null}]));
        ours["rule"]["comment"] = "ours".into();
        assert_eq!(closed(&[&jumps[..], &[refuses.clone(), ours.clone()]].concat()), ["inet t f"], "one rule of two");
        assert!(closed(&[&jumps[..], &[refuses, ours.clone(), ours]].concat()).is_empty());
    }
}

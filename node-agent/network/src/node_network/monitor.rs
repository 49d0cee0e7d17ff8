//! Watches the node's network for what others do to it, and repairs it: firewalls that drop all unknown traffic,
//! networks that drop packets with pod addresses, and changed kernel settings (`repairs.rs`).

use std::{
    net::IpAddr,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use copepod_base::{lock, task};
use copepod_primitives::{Backoff, cidr::IpFamily};

use crate::{
    NetworkCondition, NodeNetwork,
    error::NetworkError,
    firewall::{self, AcceptRule, AcceptRules, FirewallChain, FirewallHook},
    layout::FamilyLayout,
    netfilter::conntrack_limits,
    node_network::{connectivity_check, reachability::RouteProbeOutcome},
    routing::{events, probe},
};

/// The interval between full checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Firewalls that restart remove the rules of others. The kernel's generation of nftables shows that, and costs nothing
/// to query.
const GENERATION_INTERVAL: Duration = Duration::from_secs(3);

/// The interval at which neighbours are probed until one has answered.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How many probes may fail before the tunnel is tried: agents that start together do not answer at once.
const SILENT_PROBES_MAX: u32 = 3;

/// After so many more, with the tunnel, the choice counts as made: neither works.
const TUNNEL_PROBES_MAX: u32 = 3;

/// The pauses while the DNS server cannot be started.
const DNS_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

/// How long the result of a successful probe is valid.
const ROUTE_VALID_FOR: Duration = Duration::from_secs(600);

/// The comment that marks our rules in the chains of others. A chain of nftables may have those of both families.
fn comment(family: IpFamily) -> &'static str {
    if family == IpFamily::V4 { "copepod" } else { "copepod-ipv6" }
}

/// The results of the last check.
#[derive(Default)]
struct MonitorState {
    /// The generation of nftables before its chains were checked.
    generation: Option<u32>,
    /// Chains to which our rules cannot be added, and why.
    closed_chains: Vec<(FirewallChain, String)>,
    n_silent_probes: u32,
    route_found: Option<Instant>,
    /// What could not be repaired.
    fault: Option<NetworkCondition>,
}

impl NodeNetwork {
    /// Monitors the network until the future is dropped.
    pub async fn keep(&self) {
        tokio::join!(self.keep_kernel(), self.keep_dns());
    }

    /// Calls `on_change` whenever another program may have damaged routes, rules, addresses or links, until the future
    /// is dropped. The caller should then call `restore_routing`, and set the nodes again.
    pub async fn watch_routing(&self, on_change: impl Fn()) {
        loop {
            let error = events::watch(self.netlink_port, &on_change).await;
            tracing::warn!(%error, "cannot follow changes of routes, so repairs may be late; will retry");
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Restores what `set_nodes` does not check: the node's own addresses, the routes to its pods, and direct routes
    /// to nodes whose link has come back.
    pub async fn restore_routing(&self) -> Result<(), NetworkError> {
        let local = if self.connects_pods { self.restore_links().await } else { Ok(()) };
        self.end_detours().await.and(local)
    }

    async fn keep_dns(&self) {
        let mut pause = DNS_RETRY.first;
        let mut dead_nameservers = Vec::new();
        loop {
            let is_due = self.dns.lock().await.check_is_due();
            is_due.await;
            let checked = self.dns.lock().await.check().await;
            let now_dead = self.dns.lock().await.dead_nameservers().to_vec();
            if now_dead != dead_nameservers {
                dead_nameservers = now_dead;
                self.routes_changed.notify_one();
            }
            let mut desired = self.desired.lock().await;
            let has_new_port = self.follow_dns_port(&mut desired).await;
            let checked = checked.and(if has_new_port { desired.apply_to_kernel().await } else { Ok(()) });
            drop(desired);
            pause = match checked {
                Ok(()) => DNS_RETRY.first,
                Err(error) => {
                    tracing::warn!(%error, "pods of this node have no DNS; will retry");
                    DNS_RETRY.after(pause)
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn keep_kernel(&self) {
        let mut seen = MonitorState::default();
        loop {
            let had_range = self.range().is_some();
            self.look(&mut seen).await;
            let pause = match seen.n_silent_probes {
                // What a closed chain does can be tried as soon as the node has addresses for pods.
                _ if !had_range && self.connects_pods && !seen.closed_chains.is_empty() => PROBE_INTERVAL,
                0 => CHECK_INTERVAL,
                silences => {
                    Backoff::new(PROBE_INTERVAL, CHECK_INTERVAL).delay((silences + 1).saturating_sub(SILENT_PROBES_MAX))
                }
            };
            let again = Instant::now() + pause;
            while Instant::now() < again {
                tokio::select! {
                    () = tokio::time::sleep(GENERATION_INTERVAL.min(pause)) => (),
                    () = self.routes_changed.notified() => break,
                    () = self.routes_doubted.notified() => {
                        seen.route_found = None;
                        seen.n_silent_probes = seen.n_silent_probes.min(SILENT_PROBES_MAX);
                        break;
                    }
                    // One answer is enough for all neighbours.
                    () = self.new_neighbours.notified(), if seen.route_found.is_none() => break,
                }
                // Whoever turned forwarding off may have changed more.
                if self.restore_forwarding().unwrap_or(false) || self.is_touched().await {
                    break;
                }
            }
        }
    }

    /// Returns the condition for what stays broken.
    async fn repair_all(&self) -> Option<NetworkCondition> {
        if let Err(error) = self.restore_forwarding() {
            let message = format!("IP forwarding is off, so pods reach nothing beyond this node: {error}");
            return Some(NetworkCondition { is_available: false, reason: "ForwardingDisabled", message });
        }
        if !self.connects_pods {
            return None;
        }
        let checked = async {
            self.restore_links().await?;
            let desired = self.desired.lock().await;
            self.keep_routing_rules(&desired).await?;
            let of_nodes = desired.route_fault.clone();
            drop(desired);
            Ok::<_, NetworkError>(self.foreign_routing().await?.or(of_nodes))
        };
        let cause = checked.await.unwrap_or_else(|error| Some(error.to_string()))?;
        let message = format!("some pods cannot be reached from this node: {cause}");
        Some(NetworkCondition { is_available: true, reason: NetworkCondition::ROUTES_BROKEN, message })
    }

    /// Whether another program has changed nftables. If it has removed our rules, they are created again.
    async fn is_touched(&self) -> bool {
        let mut desired = self.desired.lock().await;
        let generation = firewall::generation();
        if generation == desired.generation() {
            return false;
        }
        desired.has_seen(generation);
        if let Err(error) = desired.apply_to_kernel().await {
            tracing::warn!(%error, "cannot restore the nftables rules after another process changed them");
        }
        true
    }

    /// Checks and repairs once. If neighbours do not answer directly, the tunnel is tried at once.
    pub async fn check_now(&self) {
        self.look(&mut MonitorState { n_silent_probes: SILENT_PROBES_MAX, ..MonitorState::default() }).await;
    }

    async fn look(&self, seen: &mut MonitorState) {
        conntrack_limits::apply();
        seen.fault = self.repair_all().await;
        self.open_firewalls(seen).await;
        if seen.route_found.is_none_or(|found| found.elapsed() >= ROUTE_VALID_FOR) {
            match self.choose_route(seen.n_silent_probes >= SILENT_PROBES_MAX).await {
                Ok(RouteProbeOutcome::Found) => (seen.route_found, seen.n_silent_probes) = (Some(Instant::now()), 0),
                Ok(RouteProbeOutcome::Given) => (seen.route_found, seen.n_silent_probes) = (None, 0),
                Ok(RouteProbeOutcome::Unknown) => seen.n_silent_probes = seen.n_silent_probes.saturating_add(1),
                Err(error) => {
                    tracing::warn!(%error, "cannot probe the routes to other nodes; keeping the current ones")
                }
            }
        }
        let is_choosing = (1..SILENT_PROBES_MAX + TUNNEL_PROBES_MAX).contains(&seen.n_silent_probes);
        self.is_choosing.store(is_choosing, Ordering::Relaxed);
        let condition = self.current_condition(seen).await;
        self.condition.send_if_modified(|before| {
            let is_new = *before != condition;
            if is_new && condition.is_fault() {
                tracing::warn!("{}", condition.message);
            } else if is_new {
                tracing::info!("{}", condition.message);
            }
            *before = condition;
            is_new
        });
    }

    async fn open_firewalls(&self, seen: &mut MonitorState) {
        let generation = firewall::generation();
        // The older tables of iptables have no generation.
        let has_legacy = self.layout.families().any(|it| firewall::has_legacy_tables(it.family));
        let is_same = generation.is_some() && generation == seen.generation && !has_legacy;
        if is_same && seen.closed_chains.is_empty() {
            return;
        }
        let rule_sets: Vec<_> = self.layout.families().flat_map(|it| accept_rules(&it, self.names_port())).collect();
        let opened = task::blocking("network check", move || {
            let closed =
                rule_sets.iter().flat_map(|rule_set| rule_set.closed().into_iter().map(move |chain| (rule_set, chain)));
            let mut closed_chains = Vec::new();
            for (rule_set, chain) in closed {
                match rule_set.open(&chain) {
                    Ok(()) => tracing::info!("added accept rules for pod traffic to {chain}"),
                    Err(why) => closed_chains.push((chain, why)),
                }
            }
            closed_chains
        });
        if let Ok(closed_chains) = opened.await {
            (seen.closed_chains, seen.generation) = (closed_chains, generation);
        }
    }

    async fn current_condition(&self, seen: &MonitorState) -> NetworkCondition {
        let is_tunnelled = self.desired.lock().await.reach.all_by_tunnel();
        let mut open = NetworkCondition::default();
        if seen.route_found.is_some() {
            open.reason = "PodsAreConnected";
            open.message = "a neighbouring node answered the last probe between pod addresses".to_owned();
        } else {
            open.message = "no fault is known, and no other node has answered a recent probe".to_owned();
        }
        let mut open = lock(&self.peer_condition).clone().unwrap_or(open);
        if is_tunnelled && !open.is_fault() {
            open.message.push_str("; traffic between nodes goes through a tunnel (VXLAN)");
        }
        let open = with_dead_nameservers(seen.fault.clone().unwrap_or(open), self.dns.lock().await.dead_nameservers());
        if seen.closed_chains.is_empty() || !self.connects_pods || !open.is_available {
            return open;
        }
        // Only a test shows what such a chain does: its owner may have allowed the pods' traffic.
        let missing = match connectivity_check::run(self).await {
            Ok(missing) if missing.is_empty() => return open,
            Ok(missing) => missing.join(" and "),
            Err(error) => {
                tracing::debug!(%error, "cannot run the pod connectivity check");
                return self.condition.borrow().clone();
            }
        };
        let closed_chains: Vec<String> =
            seen.closed_chains.iter().map(|(chain, why)| format!("{chain}: {why}")).collect();
        let pods: Vec<String> = self.layout.families().flat_map(|it| it.pods).map(|it| it.to_string()).collect();
        let fix = if seen.closed_chains.iter().any(|(chain, _)| chain.is_of_firewalld()) {
            format!("run `{}` on the node", firewall::command_to_trust(&pods))
        } else {
            format!("allow {} in it ({})", pods.join(" and "), closed_chains.join("; "))
        };
        let message = format!(
            "pods of this node cannot reach {missing}: a firewall drops their traffic and rejects added rules; {fix}"
        );
        NetworkCondition { is_available: false, reason: "FirewallDropsPods", message }
    }
}

/// Adds name servers that are down to the condition. Another fault keeps its reason.
fn with_dead_nameservers(condition: NetworkCondition, dead: &[IpAddr]) -> NetworkCondition {
    if dead.is_empty() {
        return condition;
    }

    let addresses: Vec<String> = dead.iter().map(IpAddr::to_string).collect();
    let message = format!(
        "DNS lookups of names outside the cluster fail, because no name server of the machine resolves them ({}); \
         cached names get their last known answer",
        addresses.join(", ")
    );
    if condition.is_fault() {
        return NetworkCondition { message: format!("{}; {message}", condition.message), ..condition };
    }
    NetworkCondition { is_available: true, reason: NetworkCondition::NAME_SERVERS_DOWN, message }
}

/// The traffic that pods need: through the machine from and to everywhere, and to the machine itself for services, DNS
/// and answers.
fn accept_rules(layout: &FamilyLayout, names_port: u16) -> [AcceptRules; 2] {
    let (family, comment, ip) = (layout.family, comment(layout.family), firewall::family_word(layout.family));
    let pass = |iptables: String, nft: String| AcceptRule {
        iptables: format!("{iptables} -m comment --comment {comment}"),
        nft,
    };
    let (mut through, mut to) = (Vec::new(), Vec::new());
    for pods in &layout.pods {
        through.push(pass(format!("-s {pods}"), format!("{ip} saddr {pods}")));
        through.push(pass(format!("-d {pods}"), format!("{ip} daddr {pods}")));
        for (iptables, nft) in [("RELATED,ESTABLISHED", "state established,related"), ("DNAT", "status dnat")] {
            let iptables = format!("-s {pods} -m conntrack --ctstate {iptables}");
            to.push(pass(iptables, format!("{ip} saddr {pods} ct {nft}")));
        }
        let port = probe::PORT;
        to.push(pass(format!("-s {pods} -p udp -m udp --dport {port}"), format!("{ip} saddr {pods} udp dport {port}")));
        let Some(dns) = layout.dns else { continue };
        for protocol in ["udp", "tcp"] {
            let iptables = format!("-s {pods} -d {dns}/32 -p {protocol} -m {protocol} --dport {names_port}");
            to.push(pass(iptables, format!("{ip} saddr {pods} ip daddr {dns} {protocol} dport {names_port}")));
        }
    }
    let rule_set = |hook, rules| AcceptRules { family, hook, comment: comment.to_owned(), rules };
    [rule_set(FirewallHook::Forward, through), rule_set(FirewallHook::Input, to)]
}

/// Removes our rules from the chains of others.
pub async fn remove_accept_rules() {
    let left = task::blocking("network check", || {
        for hook in [FirewallHook::Forward, FirewallHook::Input] {
            for family in IpFamily::ALL {
                AcceptRules { family, hook, comment: comment(family).to_owned(), rules: Vec::new() }.close_all();
            }
        }
    });
    if let Err(error) = left.await {
        tracing::warn!(%error, "cannot remove the accept rules from firewall chains");
    }
}

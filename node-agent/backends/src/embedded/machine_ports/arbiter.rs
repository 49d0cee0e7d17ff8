//! Decides who gets a port that both the cluster and a program of the machine want: whoever had it first.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    node::ports::{NodePortConflict, NodePortReport},
    port_claims::{PortSet, ProtocolPort},
};

use super::{
    listeners::{ListenerOwner, MachineListener},
    requests::ServicePortRequests,
};

/// How long a port has to be free before the cluster takes it: its program may only be restarting.
pub const RESTART_MAX: Duration = Duration::from_secs(10);

/// The same after the agent has started. After a reboot, the program may start later than the agent.
pub const BOOT_MAX: Duration = Duration::from_secs(120);

/// The key of a Service, or `None` for the gateway.
pub type PortClaimant = Option<Arc<str>>;

type Claim = (PortClaimant, ProtocolPort);

pub struct PortArbiter {
    /// What Services have. `None` before the first decision, whose requests are those that the agent before has served.
    granted: Option<BTreeSet<Claim>>,
    /// What programs keep: the name of each, and when it counts as gone unless it is seen again.
    yielded: BTreeMap<Claim, (String, Instant)>,
}

#[derive(Debug, Default, PartialEq)]
pub struct PortDecision {
    pub yielded: BTreeMap<PortClaimant, PortSet>,
    /// The ports that Services want at 127.0.0.1, and that programs use there.
    pub taken_on_loopback: PortSet,
    /// The programs at the ports that Services want at private addresses.
    pub private_listeners: Vec<MachineListener>,
    pub report: NodePortReport,
}

/// A port that somebody asks for, and what is there.
struct Contest<'a> {
    claim: Claim,
    is_held: bool,
    program: Option<&'a str>,
}

impl PortArbiter {
    /// `yielded` are the conflicts in which the agent before has left the ports to programs.
    pub fn new(yielded: &[NodePortConflict], now: Instant) -> PortArbiter {
        let mut arbiter = PortArbiter { granted: None, yielded: BTreeMap::new() };
        for conflict in yielded {
            let claimant: PortClaimant = conflict.service.as_deref().map(Arc::from);
            let kept = |port: &ProtocolPort| ((claimant.clone(), *port), (conflict.program.clone(), now + BOOT_MAX));
            arbiter.yielded.extend(conflict.ports.iter().map(kept));
        }
        arbiter
    }

    pub fn decide(
        &mut self,
        services: &ServicePortRequests,
        gateway: &PortSet,
        listeners: &[MachineListener],
        now: Instant,
    ) -> PortDecision {
        let contests = self.contests(services, gateway, listeners);
        let mut before = std::mem::take(&mut self.yielded);
        let granted = self.granted.insert(BTreeSet::new());
        let mut decision = PortDecision::default();
        let mut conflicts: BTreeMap<(PortClaimant, String, bool), PortSet> = BTreeMap::new();
        for Contest { claim, is_held, program } in contests {
            let keeper = match program {
                _ if is_held => None,
                Some(program) => Some((program.to_owned(), now + RESTART_MAX)),
                None => before.remove(&claim).filter(|(_, gone_at)| now < *gone_at),
            };
            let (claimant, port) = claim.clone();
            if let Some(program) = keeper.as_ref().map(|(program, _)| program.as_str()).or(program) {
                conflicts.entry((claimant.clone(), program.to_owned(), is_held)).or_default().insert(port);
            }
            if let Some(keeper) = keeper {
                decision.yielded.entry(claimant).or_default().insert(port);
                self.yielded.insert(claim, keeper);
            } else if claimant.is_some() {
                granted.insert(claim);
            } else if is_held {
                decision.report.gateway.insert(port);
            }
        }
        for (key, request) in services.iter().filter(|(_, request)| !request.offered.is_empty()) {
            let is_served = |port: &&ProtocolPort| !self.yielded.contains_key(&(Some(key.clone()), **port));
            decision.report.forwarded.extend(request.offered.iter().filter(is_served));
        }
        let conflict = |((claimant, program, is_kept), ports): ((PortClaimant, String, bool), PortSet)| {
            NodePortConflict { service: claimant.map(|key| key.to_string()), ports, program, is_kept }
        };
        decision.report.conflicts = conflicts.into_iter().map(conflict).collect();
        decision
    }

    fn contests<'a>(
        &self,
        services: &ServicePortRequests,
        gateway: &PortSet,
        listeners: &'a [MachineListener],
    ) -> Vec<Contest<'a>> {
        let at = |port: ProtocolPort| listeners.iter().filter(move |listener| listener.port == port);
        let mut contests = Vec::new();
        for port in gateway {
            // Its socket for IPv6 may be open while a program has the port for IPv4.
            let is_held = at(*port).any(|it| it.owner == ListenerOwner::Gateway && it.address.is_ipv4());
            contests.push(Contest { claim: (None, *port), is_held, program: at(*port).find_map(|it| it.program()) });
        }
        for (key, request) in services {
            for port in request.ports.union(&request.node_ports) {
                let is_in_the_way = |listener: &&MachineListener| match request.node_ports.contains(port) {
                    true => listener.is_behind_node_port(),
                    false => request.addresses.iter().any(|address| listener.answers_at(*address)),
                };
                let claim = (Some(key.clone()), *port);
                let is_held = match &self.granted {
                    Some(granted) => granted.contains(&claim),
                    None => !self.yielded.contains_key(&claim),
                };
                let program = at(*port).filter(is_in_the_way).find_map(|listener| listener.program());
                contests.push(Contest { claim, is_held, program });
            }
        }
        contests
    }
}

#[cfg(test)]
mod tests {
    use super::{super::requests::ServicePortRequest, *};

    const PORT: ProtocolPort = ("TCP", 5432);

    fn listener(address: &str, owner: ListenerOwner) -> MachineListener {
        MachineListener { port: PORT, address: address.parse().unwrap(), owner }
    }

    fn postgres(address: &str) -> MachineListener {
        listener(address, ListenerOwner::Program("postgres".into()))
    }

    fn balanced() -> ServicePortRequests {
        let addresses = ["192.0.2.1".parse().unwrap()].into();
        let request =
            ServicePortRequest { addresses, ports: [PORT].into(), offered: [PORT].into(), ..Default::default() };
        [("d/db".into(), request)].into()
    }

    /// One that has decided once, with nothing to serve.
    fn running(now: Instant) -> PortArbiter {
        let mut arbiter = PortArbiter::new(&[], now);
        arbiter.decide(&BTreeMap::new(), &PortSet::new(), &[], now);
        arbiter
    }

    fn report(arbiter: &mut PortArbiter, listeners: &[MachineListener], now: Instant) -> String {
        arbiter.decide(&balanced(), &PortSet::new(), listeners, now).report.to_annotation()
    }

    const SERVED: &str = r#"{"forwarded":"5432/TCP"}"#;
    const YIELDED: &str = r#"{"conflicts":[{"service":"d/db","ports":"5432/TCP","program":"postgres"}]}"#;

    #[test]
    fn a_program_keeps_its_port_through_a_restart_and_loses_it_when_it_stays_away() {
        let now = Instant::now();
        let mut arbiter = running(now);
        assert_eq!(report(&mut arbiter, &[postgres("0.0.0.0")], now), YIELDED);
        assert_eq!(report(&mut arbiter, &[], now + RESTART_MAX / 2), YIELDED);
        assert_eq!(report(&mut arbiter, &[], now + RESTART_MAX), SERVED);
        let hidden = report(&mut arbiter, &[postgres("::")], now + RESTART_MAX);
        assert!(hidden.starts_with(r#"{"forwarded":"5432/TCP""#) && hidden.contains(r#""isKept":true"#), "{hidden}");
    }

    #[test]
    fn a_new_agent_leaves_each_port_where_it_was() {
        let now = Instant::now();
        let upgraded = report(&mut PortArbiter::new(&[], now), &[postgres("0.0.0.0")], now);
        assert!(upgraded.contains("forwarded") && upgraded.contains("isKept"), "{upgraded}");
        let before: NodePortReport = serde_json::from_str(YIELDED).unwrap();
        let mut rebooted = PortArbiter::new(&before.conflicts, now);
        assert_eq!(report(&mut rebooted, &[], now + BOOT_MAX / 2), YIELDED);
        assert_eq!(report(&mut rebooted, &[postgres("0.0.0.0")], now + BOOT_MAX), YIELDED);
    }

    #[test]
    fn only_a_listener_that_would_lose_clients_is_in_the_way() {
        let now = Instant::now();
        let node_port = ServicePortRequest { node_ports: [PORT].into(), ..Default::default() };
        let node_port: ServicePortRequests = [("d/db".into(), node_port)].into();
        for (address, expected) in [
            ("::", [true, true]),
            ("192.0.2.1", [true, true]),
            ("192.0.2.9", [false, true]),
            ("127.0.0.1", [false, true]),
            ("127.0.0.53", [false, false]),
        ] {
            let yields = |requests| {
                !running(now).decide(requests, &PortSet::new(), &[postgres(address)], now).yielded.is_empty()
            };
            assert_eq!([&balanced(), &node_port].map(yields), expected, "{address}");
        }
    }

    #[test]
    fn a_port_of_the_gateway_is_confirmed_only_by_its_socket() {
        let now = Instant::now();
        let decide =
            |listeners: &[MachineListener]| running(now).decide(&BTreeMap::new(), &[PORT].into(), listeners, now);
        assert_eq!(decide(&[]), PortDecision::default());
        assert_eq!(decide(&[listener("0.0.0.0", ListenerOwner::Gateway)]).report.gateway, PortSet::from([PORT]));
        let taken = decide(&[listener("::", ListenerOwner::Gateway), postgres("127.0.0.1")]);
        assert!(taken.report.gateway.is_empty() && taken.yielded[&None].contains(&PORT));
    }
}

//! Puts measurements of the paths to other nodes into words, with what to do about each fault.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::join_first;
use copepod_network::{PathMeasurement, PathProbeResult, PodPathKind, TUNNEL_PORT, wireguard};

/// The nodes that a message names.
const NAMED_MAX: usize = 5;

/// `n1, n2 and 7 more`; `None` without any.
pub fn named(names: &[&str]) -> Option<String> {
    (!names.is_empty()).then(|| join_first(names, NAMED_MAX))
}

/// The results by family, each with the path that it takes.
fn results(measured: PathMeasurement) -> impl Iterator<Item = (&'static str, PodPathKind, PathProbeResult)> {
    let ipv6 = measured.ipv6.map(|result| ("IPv6", measured.kind.for_ipv6(), result));
    [("IPv4", measured.kind, measured.ipv4)].into_iter().chain(ipv6)
}

fn word(result: PathProbeResult) -> &'static str {
    match result {
        PathProbeResult::Answered => "ok",
        PathProbeResult::LosesLargePackets => "loses large packets",
        PathProbeResult::Silent => "gets no answer",
    }
}

/// `IPv4 ok, IPv6 gets no answer`.
pub fn summary(measured: PathMeasurement) -> String {
    results(measured).map(|(family, _, result)| format!("{family} {}", word(result))).collect::<Vec<_>>().join(", ")
}

fn cure(kind: PodPathKind, result: PathProbeResult) -> String {
    match (kind, result) {
        (_, PathProbeResult::LosesLargePackets) => {
            "let the network between the nodes pass fragments, and give their interfaces an MTU that it carries"
                .to_owned()
        }
        (PodPathKind::Routed, _) => format!(
            "let the network carry packets with pod addresses, or open UDP port {TUNNEL_PORT} between the nodes"
        ),
        (PodPathKind::Vxlan, _) => format!("open UDP port {TUNNEL_PORT} between the nodes"),
        (PodPathKind::Wireguard, _) => {
            format!("open UDP port {} between the nodes, and let both reach the servers' port", wireguard::PORT)
        }
    }
}

/// What is wrong with the paths to these peers, which are alive; `None` if all work.
pub fn describe(peers: &[(&str, PathMeasurement)]) -> Option<String> {
    Some(format!("pods of running nodes cannot be reached: {}", faults_and_cures(peers)?))
}

/// The same for plain paths that are on standby.
pub fn describe_standby(peers: &[(&str, PathMeasurement)]) -> Option<String> {
    Some(format!("WireGuard stands in for plain paths that fail: {}", faults_and_cures(peers)?))
}

fn faults_and_cures(peers: &[(&str, PathMeasurement)]) -> Option<String> {
    let mut faults: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (name, measured) in peers {
        for fault in results(*measured).filter(|(.., result)| *result != PathProbeResult::Answered) {
            faults.entry(fault).or_default().push(name);
        }
    }
    let cures: BTreeSet<String> = faults.keys().map(|(_, kind, result)| cure(*kind, *result)).collect();
    let faults = faults.iter().filter_map(|((family, kind, result), names)| {
        Some(format!("{family} to {} ({kind}) {}", named(names)?, word(*result)))
    });
    let parts: Vec<String> = faults.chain(cures).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_names_its_family_its_path_and_its_cure() {
        let routed = |ipv6| PathMeasurement { kind: PodPathKind::Routed, ipv4: PathProbeResult::Answered, ipv6 };
        let closed = routed(Some(PathProbeResult::Silent));
        assert_eq!(summary(closed), "IPv4 ok, IPv6 gets no answer");
        assert_eq!(describe(&[("n1", routed(None))]), None);
        assert_eq!(
            describe(&[("n1", routed(None)), ("n2", closed), ("n3", closed)]).unwrap(),
            "pods of running nodes cannot be reached: IPv6 to n2, n3 (VXLAN) gets no answer; open UDP port 8472 between \
             the nodes"
        );
    }
}

//! Policies, held by the nodes of the pods that they are about.

use std::{collections::BTreeSet, sync::Arc};

use copepod_network::{
    AllowedTraffic, DataPathChanges, PeerSetName, PodIsolation, PolicyPeers, PolicyPorts, PolicyRules, Protocol,
};
use copepod_primitives::cidr::{self, IpNet};

use crate::{
    traffic::{WEB, service, two_nodes},
    world::{NetnsNode, NetnsPod, again},
};

fn allowed(peers: PolicyPeers, ports: Option<(u16, u16)>) -> AllowedTraffic {
    let ports = ports.map(|(first, last)| BTreeSet::from([PolicyPorts { protocol: Protocol::Tcp, first, last }]));
    AllowedTraffic { peers: vec![peers], ports }
}

/// A set whose name lists its members.
fn pods(pods: &[&NetnsPod]) -> PolicyPeers {
    PolicyPeers::Pods(PeerSetName(pods.iter().map(|pod| format!("{} ", pod.address)).collect::<String>().into()))
}

type Allowed<'a> = Option<&'a [AllowedTraffic]>;

/// Pods with what may come in and go out.
fn isolated(pods: &[(&NetnsPod, Allowed<'_>, Allowed<'_>)]) -> DataPathChanges {
    let mut changes = DataPathChanges::default();
    for (pod, ingress, egress) in pods {
        for allowance in [ingress, egress].into_iter().flatten().copied().flatten() {
            let PolicyPeers::Pods(name) = &allowance.peers[0] else { continue };
            let members = name.0.split_whitespace().map(|address| (address.parse().unwrap(), true));
            changes.peers.insert(name.clone(), members.collect());
        }
        let [ingress, egress] = [(ingress, true), (egress, false)].map(|(all, is_ingress)| {
            all.map(|all| [Arc::new(PolicyRules::new("d/p".into(), is_ingress, all.to_vec()))].into())
        });
        changes.isolated.insert(pod.address.into(), Some(PodIsolation { ingress, egress, boundary: None }));
    }
    changes
}

fn ingress(node: &NetnsNode, pod: &NetnsPod, allowances: &[AllowedTraffic]) {
    node.services_and_policies(&[], isolated(&[(pod, Some(allowances), None)]));
}

/// Whether the first pod reaches the other one at port 8080.
fn reaches(from: &NetnsPod, to: &NetnsPod) -> bool {
    from.space.tcp_soon(&format!("{}:8080", to.address)).contains(" to ")
}

#[test]
#[ignore = "needs root, ip, nft"]
fn an_isolated_pod_is_reached_by_whom_a_policy_names() {
    let (one, two, outside) = two_nodes();
    let (web, near, far, other) = (one.pod("web"), one.pod("near"), two.pod("far"), two.pod("other"));
    web.space.serve("web", 8080);
    let all = || [&near, &far, &other].map(|pod| reaches(pod, &web));
    one.services(&[]);
    assert_eq!(all(), [true; 3], "without policies everybody");
    let mut open = far.space.connect(&format!("{}:8080", web.address)).unwrap();
    ingress(&one, &web, &[]);
    assert_eq!(all(), [false; 3]);
    assert!(again(&mut open).contains("web to"), "what was open stays so");
    assert!(one.space.tcp(&format!("{}:8080", web.address)).contains("web to"), "probes of the own machine");
    ingress(&one, &web, &[allowed(pods(&[&near, &far]), None)]);
    assert_eq!(all(), [true, true, false]);
    ingress(&one, &web, &[allowed(PolicyPeers::Everybody, Some((8000, 8079)))]);
    assert_eq!(all(), [false; 3], "another port");
    ingress(&one, &web, &[allowed(pods(&[&other]), Some((8000, 9000))), allowed(pods(&[&near]), Some((8080, 8080)))]);
    assert_eq!(all(), [true, false, true]);
    let block = PolicyPeers::Block {
        range: cidr::parse_range("10.244.2.0/24").unwrap(),
        except: vec![cidr::parse_range(&format!("{}/32", far.address)).unwrap()],
    };
    ingress(&one, &web, &[allowed(block, None)]);
    assert_eq!(all(), [false, false, true]);
    one.services(&[]);
    assert_eq!(all(), [true; 3]);
    let rules = one.space.sh("nft list ruleset");
    assert!(!rules.contains("peers-") && !rules.contains("chain in-"), "nothing is left of them: {rules}");
    drop(outside);
}

#[test]
#[ignore = "needs root, ip, nft"]
fn an_isolated_pod_speaks_to_whom_a_policy_names_also_through_services() {
    let (one, two, outside) = two_nodes();
    let (client, web, far) = (one.pod("client"), one.pod("web"), two.pod("far"));
    web.space.serve("web", 8080);
    far.space.serve("far", 8080);
    outside.serve("outside", 8080);
    let services = [service(&[&far], 1, Protocol::Tcp)];
    let egress = |allowances: &[AllowedTraffic]| {
        one.services_and_policies(&services, isolated(&[(&client, None, Some(allowances))]));
        let out = client.space.tcp_soon("192.0.2.3:8080").contains(" to ");
        let by_name = client.space.tcp_soon(WEB).contains(" to ");
        [reaches(&client, &web), reaches(&client, &far), by_name, out]
    };
    assert_eq!(egress(&[]), [false; 4]);
    assert_eq!(egress(&[allowed(pods(&[&far]), Some((8080, 8080)))]), [false, true, true, false]);
    let world = PolicyPeers::Block { range: cidr::parse_range("192.0.2.0/24").unwrap(), except: Vec::new() };
    assert_eq!(egress(&[allowed(world, None)]), [false, false, false, true]);
    // Allowed to send is not yet allowed to get.
    let both = isolated(&[(&web, Some(&[]), None), (&client, None, Some(&[allowed(pods(&[&web]), None)]))]);
    one.services_and_policies(&services, both);
    assert!(!reaches(&client, &web));
    assert!(web.space.tcp_soon(&format!("{}:8080", web.address)).contains("web"), "nobody is kept from himself");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn thousands_of_exceptions_and_ports_are_enforced_also_after_a_restart() {
    let (mut one, _two, _outside) = two_nodes();
    let (web, a, b) = (one.pod("web"), one.pod("a"), one.pod("b"));
    [8080, 8081, 65535].into_iter().for_each(|port| web.space.serve("web", port));
    let others = (0..3000_u32).map(|number| IpNet::new_assert((0xac10_0000 + (number << 9)).to_be_bytes().into(), 24));
    let except = others.chain([IpNet::new_assert(b.address.into(), 32)]).collect();
    let peers = vec![PolicyPeers::Block { range: cidr::parse_range("0.0.0.0/0").unwrap(), except }];
    let ports = (3000..6000).map(|half| 2 * half).chain([65535]);
    let ports = Some(ports.map(|port| PolicyPorts { protocol: Protocol::Tcp, first: port, last: port }).collect());
    let allowed = [AllowedTraffic { peers, ports }];
    for _ in 0..2 {
        ingress(&one, &web, &allowed);
        let at = |port: u16| format!("{}:{port}", web.address);
        assert!(a.space.tcp(&at(8080)).contains("web to") && a.space.tcp(&at(65535)).contains("web to"));
        assert_eq!([a.space.tcp_soon(&at(8081)), b.space.tcp_soon(&at(8080))], ["TimedOut"; 2]);
        one = one.restart();
    }
    one.services(&[]);
    let rules = one.space.sh("nft list ruleset");
    assert!(["cidrs-", "ports-", "policy-"].iter().all(|name| !rules.contains(name)), "{rules}");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn an_agent_that_starts_again_keeps_pods_isolated() {
    let (one, _two, _outside) = two_nodes();
    let (web, near) = (one.pod("web"), one.pod("near"));
    web.space.serve("web", 8080);
    ingress(&one, &web, &[allowed(pods(&[&near]), Some((9, 9)))]);
    assert!(!reaches(&near, &web));
    let one = one.restart();
    assert!(!reaches(&near, &web));
    ingress(&one, &web, &[]);
    assert!(!reaches(&near, &web));
    assert!(!one.space.sh("nft list ruleset").contains("peers-"), "nothing is left of the life before");
    one.services(&[]);
    assert!(reaches(&near, &web));
}

#[test]
#[ignore = "needs root, ip, nft"]
fn peers_come_and_go_and_those_that_left_during_a_restart_are_gone() {
    let (one, _two, _outside) = two_nodes();
    let (web, a, b) = (one.pod("web"), one.pod("a"), one.pod("b"));
    web.space.serve("web", 8080);
    let name = PeerSetName("".into());
    let members =
        |a_is: bool, b_is: bool| [(name.clone(), [(a.address.into(), a_is), (b.address.into(), b_is)].into())].into();
    let whole = |a_is, b_is| {
        let allowance = allowed(PolicyPeers::Pods(name.clone()), None);
        DataPathChanges { peers: members(a_is, b_is), ..isolated(&[(&web, Some(&[allowance]), None)]) }
    };
    let both = || [&a, &b].map(|pod| reaches(pod, &web));
    one.change(whole(true, false));
    assert_eq!(both(), [true, false]);
    one.change(DataPathChanges { peers: members(false, true), ..DataPathChanges::default() });
    assert_eq!(both(), [false, true]);
    let one = one.restart();
    one.change(whole(true, false));
    assert_eq!(both(), [true, false]);

    let verify = |whole| one.with(async move |network| network.verify(whole).await).unwrap();
    assert!(verify(whole(true, false)));
    assert!(!verify(whole(true, true)), "a change was lost");
    assert_eq!(both(), [true, true]);
}

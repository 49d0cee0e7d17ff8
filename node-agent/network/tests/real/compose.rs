//! What the pods of Compose projects get: cluster IPs with all ports, and Docker's DNS address.

use std::{net::Ipv4Addr, sync::Arc};

use copepod_network::{
    DNS_ADDRESS, DataPathChanges, PodIsolation, PodNetworkSettings, PolicyRules, Protocol, Service, add_docker_resolver,
};

use crate::{
    traffic::{service, two_nodes},
    world::{NetnsLan, NetnsPod, search},
};

fn with_all_ports(pods: &[&NetnsPod], node: u8) -> [Service; 1] {
    let mut service = service(pods, node, Protocol::Tcp);
    service.all_ports = std::mem::take(&mut service.ports).remove(0).endpoints;
    service.all_ports.iter_mut().for_each(|endpoint| endpoint.port = 0);
    [service]
}

#[test]
#[ignore = "needs root, ip, nft"]
fn one_address_leads_to_each_new_pod_on_all_ports_and_through_its_policies() {
    let (one, two, _outside) = two_nodes();
    let (client, old, new) = (one.pod("client"), one.pod("old"), two.pod("new"));
    old.space.serve("old", 7777);
    new.space.serve("new", 7777);
    let (address, answer) = ("10.96.0.5:7777", |name: &str| format!("{name} to {}", client.address));
    let mut datagram = client.space.asker(address);

    one.services(&with_all_ports(&[&old], 1));
    assert_eq!([client.space.tcp(address), datagram()], [answer("old"), answer("old")]);
    assert!(old.space.tcp(address).starts_with("old to "), "a pod reaches itself");
    client.space.sh("busybox ping -c 1 10.96.0.5");

    one.services(&with_all_ports(&[&new], 1));
    assert_eq!([client.space.tcp(address), datagram()], [answer("new"), answer("new")]);

    let nobody = [Arc::new(PolicyRules::new("d/p".into(), true, Vec::new()))];
    let isolation = PodIsolation { ingress: Some(nobody.into()), ..PodIsolation::default() };
    let isolated = [(new.address.into(), Some(isolation))].into();
    two.services_and_policies(&[], DataPathChanges { isolated, ..DataPathChanges::default() });
    assert!(!client.space.tcp_soon(address).contains(" to "));

    one.services(&with_all_ports(&[], 1));
    assert_eq!(client.space.tcp(address), "ConnectionRefused");
}

#[test]
#[ignore = "needs root, ip, nft"]
fn the_dns_address_of_docker_answers_names_without_a_suffix() {
    let node = NetnsLan::new().node();
    node.peers(&[]);
    node.services(&with_all_ports(&[], 1));
    let settings = PodNetworkSettings { search: search().with_bare_names(true), ..PodNetworkSettings::default() };
    let pod = node.pod_with("a", settings);
    for _ in 0..2 {
        let netns = pod.space.path();
        node.with(async move |_| add_docker_resolver(&netns, DNS_ADDRESS).await).unwrap();
    }
    let answer = pod.space.sh("busybox nslookup -type=a web. 127.0.0.11");
    assert!(answer.contains(&Ipv4Addr::new(10, 96, 0, 5).to_string()), "{answer}");
    assert!(pod.space.connect("127.0.0.11:53").is_ok());
}

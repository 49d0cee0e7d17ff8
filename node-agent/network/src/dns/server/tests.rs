//! Questions of a pod, and the name server outside counted.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
};

use hickory_proto::rr::rdata::A;

use super::*;
use crate::{ServiceHost, dns::cluster_zone::tests::names};

const POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 244, 0, 9));

/// A name server that knows one name, and how often it was asked.
async fn outside() -> (SocketAddr, Arc<AtomicUsize>) {
    let socket = UdpSocket::bind(("127.0.0.1", 0)).await.unwrap();
    let (address, asked) = (socket.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let count = asked.clone();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            count.fetch_add(1, Ordering::Relaxed);
            let question = Message::from_vec(&buffer[..length]).unwrap();
            let mut answer = Message::response(question.metadata.id, OpCode::Query);
            let query = question.queries[0].clone();
            match query.name().to_string().as_str() {
                "example.org." if query.query_type() == RecordType::A => {
                    let data = RData::A(A::new(192, 0, 2, 1));
                    answer.add_answer(Record::from_rdata(query.name().clone(), 60, data));
                }
                "example.org." => {}
                name if name.ends_with(".wild.org.") => {
                    let data = RData::A(A::new(192, 0, 2, 9));
                    answer.add_answer(Record::from_rdata(query.name().clone(), 60, data));
                }
                name if name.ends_with(".dead.org.") => continue,
                "broken.org." => answer.metadata.response_code = ResponseCode::ServFail,
                _ => answer.metadata.response_code = ResponseCode::NXDomain,
            }
            answer.add_query(query);
            socket.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
        }
    });
    (address, asked)
}

async fn server() -> (DnsServer, Arc<AtomicUsize>) {
    let (address, asked) = outside().await;
    let server = DnsServer::new(&NetworkLayout::default(), HostNameservers::with(vec![address]));
    let IpAddr::V4(pod) = POD else { unreachable!() };
    let conf = "search d.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n";
    let searches = [(pod, Some(DnsSearchPath::of(conf)))].into();
    server.update(DnsUpdate { is_whole: true, searches, ..DnsUpdate::default() });
    *server.zone() = names();
    (server, asked)
}

fn question(name: &str, kind: RecordType) -> Message {
    let mut question = Message::query();
    question.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    question
}

async fn asked(server: &DnsServer, question: &Message, from: IpAddr) -> Message {
    let answer = server.answer(&question.to_vec().unwrap(), from, true).await.unwrap();
    Message::from_vec(&answer).unwrap()
}

/// `NoError: web. 10.96.0.7`, and `+SOA` where the answer says for how long there is nothing.
async fn ask(server: &DnsServer, name: &str, kind: RecordType) -> String {
    let answer = asked(server, &question(name, kind), POD).await;
    let mut text = format!("{:?}:", answer.metadata.response_code);
    for record in &answer.answers {
        text.push_str(&format!(" {}={}", record.name, record.data));
    }
    if answer.authorities.iter().any(|record| matches!(record.data, RData::SOA(_))) {
        text.push_str(" +SOA");
    }
    text
}

#[tokio::test]
async fn the_first_question_of_a_search_path_is_answered_with_its_outcome() {
    let (server, asked) = server().await;
    let outside = "example.org.d.svc.cluster.local.";
    assert_eq!(
        ask(&server, outside, RecordType::A).await,
        format!("NoError: {outside}=example.org. example.org.=192.0.2.1")
    );
    assert_eq!(ask(&server, outside, RecordType::AAAA).await, "NoError: +SOA");
    let web = "web.d.d.svc.cluster.local.";
    let target = "web.d.svc.cluster.local.";
    assert_eq!(ask(&server, web, RecordType::A).await, format!("NoError: {web}={target} {target}=10.96.0.7"));
    assert_eq!(ask(&server, web, RecordType::AAAA).await, "NoError: +SOA");
    assert_eq!(asked.load(Ordering::Relaxed), 2, "one question for each kind of address");
}

#[tokio::test]
async fn what_exists_is_answered_as_it_is_and_what_nothing_matches_does_not_exist() {
    let (server, asked) = server().await;
    for (name, expected) in [
        ("web.d.svc.cluster.local.", "NoError: web.d.svc.cluster.local.=10.96.0.7"),
        ("idle.d.svc.cluster.local.", "NoError: +SOA"),
        ("typo.d.svc.cluster.local.", "NXDomain: +SOA"),
        // A namespace, which is no host.
        ("d.d.svc.cluster.local.", "NXDomain: +SOA"),
        ("example.org.svc.cluster.local.", "NXDomain: +SOA"),
    ] {
        assert_eq!(ask(&server, name, RecordType::A).await, expected);
    }
    assert_eq!(asked.load(Ordering::Relaxed), 0, "nothing of that is anybody's business outside");
}

#[tokio::test]
async fn what_does_not_exist_outside_either_is_asked_once() {
    let (server, asked) = server().await;
    for suffix in ["d.svc.cluster.local.", "svc.cluster.local.", "cluster.local.", ""] {
        let answer = ask(&server, &format!("no.such.host.{suffix}"), RecordType::A).await;
        assert!(answer.starts_with("NXDomain:"), "{answer}");
    }
    assert_eq!(asked.load(Ordering::Relaxed), 1);
    assert!(ask(&server, "broken.org.d.svc.cluster.local.", RecordType::A).await.starts_with("NXDomain:"));
    assert_eq!(ask(&server, "broken.org.", RecordType::A).await, "ServFail:");
}

#[tokio::test]
async fn the_full_name_of_a_missing_service_or_host_leads_to_no_other_host() {
    let (server, _) = server().await;
    let search = DnsSearchPath::of("search d.svc.cluster.local wild.org\noptions ndots:5\n");
    server
        .update(DnsUpdate { searches: [(Ipv4Addr::new(10, 244, 0, 9), Some(search))].into(), ..DnsUpdate::default() });
    for name in ["typo.d.svc.cluster.local.", "db-1.db.d.svc.cluster.local."] {
        assert_eq!(ask(&server, name, RecordType::A).await, "NXDomain: +SOA", "{name}");
    }
    assert!(ask(&server, "a.b.d.svc.cluster.local.", RecordType::A).await.ends_with("192.0.2.9"));
}

#[tokio::test]
async fn a_pod_that_waits_for_dead_names_takes_nothing_from_another() {
    let (server, _) = server().await;
    let names: Vec<String> = (0..600).map(|number| format!("n{number}.dead.org.")).collect();
    let mut waiting: Vec<_> = names.iter().map(|name| Box::pin(ask(&server, name, RecordType::A))).collect();
    let mut n_refused = 0;
    for question in &mut waiting {
        n_refused += usize::from(futures::poll!(tokio::task::unconstrained(question)).is_ready());
        // The name server has to read meanwhile, or its socket overflows.
        tokio::task::yield_now().await;
    }
    assert_eq!(n_refused, 600 - 256);
    let other = [10, 244, 0, 8].into();
    let answer = asked(&server, &question("example.org.", RecordType::A), other).await;
    assert_eq!(answer.answers.len(), 1);
}

#[tokio::test]
async fn the_same_question_of_two_clients_is_forwarded_once() {
    let (server, asked) = server().await;
    let (one, two) =
        tokio::join!(ask(&server, "example.org.", RecordType::A), ask(&server, "example.org.", RecordType::A));
    assert_eq!(one, two);
    assert_eq!(asked.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn whoever_is_no_pod_of_this_node_is_answered_word_by_word() {
    let (server, _) = server().await;
    let question = question("example.org.d.svc.cluster.local.", RecordType::A);
    let answer = asked(&server, &question, [10, 244, 0, 1].into()).await;
    assert_eq!(answer.metadata.response_code, ResponseCode::NXDomain);
}

#[tokio::test]
async fn names_elsewhere_are_followed() {
    let (server, _) = server().await;
    let out = "out.d.svc.cluster.local.";
    assert_eq!(ask(&server, out, RecordType::A).await, format!("NoError: {out}=example.org. example.org.=192.0.2.1"));
    assert_eq!(ask(&server, out, RecordType::CNAME).await, format!("NoError: {out}=example.org."));
    let inside = "inside.d.svc.cluster.local.";
    let web = "web.d.svc.cluster.local.";
    assert_eq!(ask(&server, inside, RecordType::A).await, format!("NoError: {inside}={web} {web}=10.96.0.7"));
}

#[tokio::test]
async fn a_circle_of_names_ends() {
    let (server, _) = server().await;
    let circle = |name: &str, to: &str| crate::Service {
        namespace: "d".into(),
        name: name.into(),
        external_name: Some(format!("{to}.d.svc.cluster.local")),
        ..crate::Service::default()
    };
    *server.zone() = ClusterZone::of(&[circle("a", "b"), circle("b", "a")], &NetworkLayout::default());
    let answer = asked(&server, &question("a.d.svc.cluster.local.", RecordType::A), POD).await;
    assert_eq!(answer.answers.len(), ALIASES_MAX + 1);
}

#[tokio::test]
async fn who_speaks_edns_is_answered_in_edns() {
    let (server, _) = server().await;
    let mut question = question("Web.d.svc.cluster.local.", RecordType::A);
    assert!(asked(&server, &question, POD).await.edns.is_none());
    question.set_edns(Edns::new());
    let answer = asked(&server, &question, POD).await;
    assert_eq!(answer.edns.as_ref().map(Edns::max_payload), Some(UDP_BYTES_MAX));
    assert_eq!(answer.answers[0].name.to_string(), "Web.d.svc.cluster.local.", "as it was asked");
    question.edns.as_mut().unwrap().set_version(1);
    // BADVERS; the same number means BADSIG elsewhere.
    assert_eq!(u16::from(asked(&server, &question, POD).await.metadata.response_code), 16);
}

#[tokio::test]
async fn of_too_many_records_as_many_are_said_as_fit() {
    let (server, _) = server().await;
    let hosts =
        (0..40).map(|last| ServiceHost { address: Ipv4Addr::new(10, 244, 1, last).into(), hostname: None }).collect();
    let many = crate::Service { namespace: "d".into(), name: "many".into(), hosts, ..crate::Service::default() };
    *server.zone() = ClusterZone::of(&[many], &NetworkLayout::default());
    let mut question = question("many.d.svc.cluster.local.", RecordType::A);
    let told = async |question: &Message, datagram| {
        let answer = server.answer(&question.to_vec().unwrap(), POD, datagram).await.unwrap();
        let (length, answer) = (answer.len(), Message::from_vec(&answer).unwrap());
        (length, answer.answers.len(), answer.metadata.truncation)
    };
    let (length, n_answers, is_cut) = told(&question, true).await;
    // One more would be sixteen bytes.
    assert!(length <= 512 && length + 16 > 512 && is_cut, "{length}");
    assert!((25..40).contains(&n_answers), "{n_answers}");
    assert_eq!(told(&question, false).await.1, 40);
    question.set_edns(Edns::new());
    question.edns.as_mut().unwrap().set_max_payload(1232);
    let (_, n_answers, is_cut) = told(&question, true).await;
    assert_eq!((n_answers, is_cut), (40, false));
}

#[tokio::test]
async fn a_name_server_that_is_away_holds_up_one_question() {
    let (address, asked) = outside().await;
    // Nobody is there, and the kernel says so.
    let away = UdpSocket::bind(("127.0.0.1", 0)).await.unwrap().local_addr().unwrap();
    let machine = HostNameservers::with(vec![away, address]);
    assert_eq!(machine.servers(), [away, address]);
    let server = DnsServer::new(&NetworkLayout::default(), machine);
    server.update(DnsUpdate { is_whole: true, ..DnsUpdate::default() });
    assert_eq!(ask(&server, "example.org.", RecordType::A).await, "NoError: example.org.=192.0.2.1");
    assert_eq!(server.upstream.servers(), [address, away]);
    assert_eq!(asked.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn nonsense_is_refused_or_left() {
    let (server, _) = server().await;
    assert_eq!(server.answer(b"hello", POD, true).await, None);
    let mut none = Message::query();
    assert_eq!(asked(&server, &none, POD).await.metadata.response_code, ResponseCode::FormErr);
    none.metadata.message_type = MessageType::Response;
    assert_eq!(server.answer(&none.to_vec().unwrap(), POD, true).await, None);
    let mut chaos = question("version.bind.", RecordType::TXT);
    chaos.queries[0].set_query_class(DNSClass::CH);
    assert_eq!(asked(&server, &chaos, POD).await.metadata.response_code, ResponseCode::Refused);
}

#[tokio::test]
async fn no_name_of_a_pod_without_egress_leaves_the_node() {
    let (server, n_asked) = server().await;
    server.update(DnsUpdate { confined: [(POD, true)].into(), ..DnsUpdate::default() });
    for name in ["example.org.", "example.org.d.svc.cluster.local."] {
        assert!(ask(&server, name, RecordType::A).await.starts_with("NXDomain"), "{name}");
    }
    let mut unchecked = question("example.org.", RecordType::A);
    unchecked.metadata.checking_disabled = true;
    assert_eq!(asked(&server, &unchecked, POD).await.metadata.response_code, ResponseCode::NXDomain);
    assert!(ask(&server, "web.d.svc.cluster.local.", RecordType::A).await.starts_with("NoError"));
    assert_eq!(n_asked.load(Ordering::Relaxed), 0);
    server.update(DnsUpdate { confined: [(POD, false)].into(), ..DnsUpdate::default() });
    assert!(ask(&server, "example.org.", RecordType::A).await.contains("192.0.2.1"));
}

#[tokio::test]
async fn the_refusal_of_many_questions_fits_into_a_datagram() {
    let (server, _) = server().await;
    let mut many = question("a.", RecordType::A);
    many.queries = vec![many.queries[0].clone(); 100];
    let answer = server.answer(&many.to_vec().unwrap(), POD, true).await.unwrap();
    assert!(answer.len() <= 512, "{} bytes", answer.len());
    assert_eq!(Message::from_vec(&answer).unwrap().metadata.response_code, ResponseCode::FormErr);
}

#[tokio::test]
async fn members_of_a_compose_network_resolve_across_namespaces() {
    let members = [
        (9, "d", "db", "edge", true),
        (2, "d", "tool", "blog-default", true),
        (3, "wiki", "db", "edge", true),
        (4, "wiki", "site", "edge", true),
        (5, "a-later-one", "site", "edge", true),
        (6, "blog", "blog", "blog-default", false),
        (7, "production", "cache", "shop-default", false),
        (8, "wiki", "private", "back", true),
        (10, "production", "queue", "edge", true),
    ];
    let services = members.map(|(number, namespace, name, network, is_explicit)| crate::Service {
        namespace: namespace.into(),
        name: name.into(),
        address: Some(Ipv4Addr::new(10, 96, 1, number).into()),
        aliases: if number == 4 {
            ["my_site", "example.org", "localhost"].map(String::from).into()
        } else {
            Vec::new()
        },
        networks: vec![crate::ServiceNetwork {
            name: network.into(),
            is_explicit,
            created: i64::from(number),
            project: namespace.replace("production", "shop"),
            is_isolated: number == 10,
        }],
        ..Default::default()
    });

    let (server, _) = server().await;
    *server.zone() = ClusterZone::of(&services, &NetworkLayout::default());
    assert_eq!(ask(&server, "site.", RecordType::A).await, "NXDomain:", "the pod is in no network yet");

    let networks = ["edge", "blog-default", "shop-default"].map(String::from).into();
    let search = DnsSearchPath::of("search d.svc.cluster.local").with_bare_names(true).with_networks(networks, "shop");
    let searches = [(Ipv4Addr::new(10, 244, 0, 9), Some(search))].into();
    server.update(DnsUpdate { searches, ..DnsUpdate::default() });

    for (name, address) in [
        ("db.", "10.96.1.9"),
        ("site.", "10.96.1.4"),
        ("site.d.svc.cluster.local.", "10.96.1.4"),
        ("my_site.", "10.96.1.4"),
        ("blog.", "10.96.1.6"),
        ("example.org.", "192.0.2.1"),
    ] {
        assert_eq!(ask(&server, name, RecordType::A).await, format!("NoError: {name}={address}"));
    }
    for name in ["cache.", "queue.", "private.", "localhost.", "site.blog.svc.cluster.local."] {
        assert!(ask(&server, name, RecordType::A).await.starts_with("NXDomain"), "{name}");
    }
}

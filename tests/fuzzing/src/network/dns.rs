//! Queries of a pod. A response is a valid message, belongs to its query, and fits into the client's datagram.

use std::sync::LazyLock;

use copepod_network::{DnsSearchPath, OfflineDns, Service, ServiceHost, ServicePort};
use hickory_proto::op::{Message, MessageType};

use super::block_on;
use crate::{FuzzInput, FuzzTarget};

pub const TARGET: FuzzTarget = FuzzTarget {
    name: "dns",
    run,
    examples: &[
        b"id\x01\0\0\x01\0\0\0\0\0\0\x03web\x01d\x01d\x03svc\x07cluster\x05local\0\0\x01\0\x01",
        b"id\x01\0\0\x01\0\0\0\0\0\0\x05_http\x04_tcp\x03web\x01d\x03svc\x07cluster\x05local\0\0\x21\0\x01",
        b"id\x01\0\0\x01\0\0\0\0\0\0\x04loop\x01d\x03svc\x07cluster\x05local\0\0\x1c\0\x01",
        b"id\x01\0\0\x01\0\0\0\0\0\0\x0810-0-0-1\x01d\x03pod\x07cluster\x05local\0\0\x01\0\x01",
        b"id\x01\0\0\x01\0\0\0\0\0\0\x017\x010\x0296\x0210\x07in-addr\x04arpa\0\0\x0c\0\x01",
        b"id\x01\0\0\x01\0\0\0\0\0\x01\x04many\0\0\x01\0\x01\0\0\x29\x02\x20\0\0\x80\0\0\0",
    ],
};

static SERVER: LazyLock<OfflineDns> = LazyLock::new(|| {
    let ports = vec![ServicePort { name: "http".into(), port: 80, ..ServicePort::default() }];
    let hosts = (1..40).map(|last| ServiceHost { address: [10, 244, 1, last].into(), hostname: None }).collect();
    let services = [
        Service { address: Some([10, 96, 0, 7].into()), ports, ..service("web") },
        Service { hosts, ..service("many") },
        Service { external_name: Some("loop.d.svc.cluster.local".into()), ..service("loop") },
    ];
    let search = DnsSearchPath::of("search d.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5");
    OfflineDns::new(&services, search.with_bare_names(true))
});

fn service(name: &str) -> Service {
    Service { namespace: "d".into(), name: name.into(), ..Service::default() }
}

fn run(input: &mut FuzzInput<'_>) {
    let bytes = input.rest();
    input.note(format_args!("{}", bytes.escape_ascii()));

    for is_datagram in [true, false] {
        let Some(answer) = block_on(SERVER.answer(bytes, is_datagram)) else { return };
        let query = Message::from_vec(bytes).expect("only valid queries are answered");
        let response = Message::from_vec(&answer).expect("the response is valid");
        assert_eq!((response.metadata.id, response.metadata.message_type), (query.metadata.id, MessageType::Response));
        assert!(!is_datagram || answer.len() <= usize::from(query.max_payload()), "{} bytes", answer.len());
    }
}

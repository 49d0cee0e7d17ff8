//! Lookups against a name server that the test plays, packet by packet.

use hickory_proto::{
    op::{Message, OpCode},
    rr::{RData, Record, RecordType, rdata::A},
};
use tokio::net::UdpSocket;

use super::*;
use crate::dns::fqdn;

const NAME: &str = "example.org";

struct NameServer(UdpSocket);

/// A query, and the address that it came from.
type Received = (Message, SocketAddr);

impl NameServer {
    async fn start() -> NameServer {
        NameServer(UdpSocket::bind(("127.0.0.1", 0)).await.unwrap())
    }

    /// Waits for a query for this name, and ignores all others.
    async fn receive(&self, name: &Name) -> Received {
        let mut buffer = [0; 512];
        loop {
            let (length, from) = self.0.recv_from(&mut buffer).await.unwrap();
            let question = Message::from_vec(&buffer[..length]).unwrap();
            if question.queries[0].name() == name {
                return (question, from);
            }
        }
    }

    async fn respond(&self, (question, from): &Received, reply: Reply) {
        let mut answer = Message::response(question.metadata.id, OpCode::Query);
        answer.add_queries(question.queries.clone());
        answer.metadata.response_code = reply.code;
        answer.answers = reply.answers;
        self.0.send_to(&answer.to_vec().unwrap(), from).await.unwrap();
    }
}

fn upstream(servers: &[&NameServer]) -> Upstream {
    Upstream::new(HostNameservers::with(servers.iter().map(|server| server.0.local_addr().unwrap()).collect()))
}

fn name() -> Name {
    fqdn(NAME).unwrap()
}

fn key() -> Question {
    (NAME.to_owned(), RecordType::A)
}

fn found(last: u8) -> Reply {
    let record = Record::from_rdata(name(), 30, RData::A(A::new(192, 0, 2, last)));
    Reply { answers: vec![record], ..Reply::of(ResponseCode::NoError) }
}

async fn ask(upstream: &Upstream) -> Reply {
    upstream.ask(&name(), key(), [10, 244, 0, 9].into()).await
}

fn with_expired_answer(upstream: Upstream) -> Upstream {
    let mut expired = found(1);
    expired.answers[0].ttl = 1;
    lock(&upstream.kept).put(key(), Some(&expired), Instant::now().checked_sub(Duration::from_secs(2)).unwrap());
    upstream
}

#[tokio::test]
async fn a_lost_query_is_sent_again_with_the_same_port_and_id() {
    let server = NameServer::start().await;
    let upstream = upstream(&[&server]);
    let serve = async {
        let lost = server.receive(&name()).await;
        let again = server.receive(&name()).await;
        assert_eq!(again, lost, "a forger gets no second chance to guess them");
        server.respond(&again, found(1)).await;
    };
    assert_eq!(tokio::join!(ask(&upstream), serve).0, found(1));
}

#[tokio::test]
async fn a_late_answer_counts_after_the_next_server_was_asked() {
    let (slow, dead) = (NameServer::start().await, NameServer::start().await);
    let upstream = upstream(&[&slow, &dead]);
    let serve = async {
        let query = slow.receive(&name()).await;
        dead.receive(&name()).await;
        slow.respond(&query, found(1)).await;
    };
    assert_eq!(tokio::join!(ask(&upstream), serve).0, found(1));
}

#[tokio::test]
async fn a_stale_answer_is_served_and_the_late_response_replaces_it() {
    let server = NameServer::start().await;
    let upstream = with_expired_answer(upstream(&[&server]));
    let stale = ask(&upstream).await;
    assert_eq!((stale.answers[0].ttl, &stale), (30, &found(1)));

    let refresh = lock(&upstream.asking)[&key()].clone();
    server.respond(&server.receive(&name()).await, found(2)).await;
    outcome(refresh).await;
    assert_eq!(ask(&upstream).await, found(2));
}

#[tokio::test]
async fn a_refusal_is_answered_with_the_stale_answer() {
    let server = NameServer::start().await;
    let upstream = with_expired_answer(upstream(&[&server]));
    let serve = async { server.respond(&server.receive(&name()).await, Reply::of(ResponseCode::ServFail)).await };
    assert_eq!(tokio::join!(ask(&upstream), serve).0, found(1));
}

#[tokio::test]
async fn a_server_that_refuses_everything_is_dead_until_it_answers_a_probe() {
    let server = NameServer::start().await;
    let upstream = upstream(&[&server]);
    let refuse = async { server.respond(&server.receive(&name()).await, Reply::of(ResponseCode::Refused)).await };
    tokio::join!(ask(&upstream), refuse);
    assert!(upstream.dead_servers().is_empty(), "it may be only that domain");

    for (code, n_dead) in [(ResponseCode::Refused, 1), (ResponseCode::NoError, 0)] {
        while upstream.dead_servers().len() != n_dead {
            if let Ok(probe) = tokio::time::timeout(Duration::from_millis(50), server.receive(&Name::root())).await {
                server.respond(&probe, Reply::of(code)).await;
            }
        }
    }
}

//! Sends a query to the machine's name servers, with the patience of a client that asks them directly.
//!
//! A query is sent again if no response comes, and the next server is asked as well. Whichever response arrives first
//! counts, however late, until the client's own timeout is nearly over.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_base::{lock, task};
use futures::{StreamExt, stream::FuturesUnordered};
use hickory_proto::{
    op::{Message, MessageType, Query},
    rr::{Name, RData, RecordType},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{Reply, nameservers::HostNameservers, query_sockets::QuerySockets, resolver_health::ResolverHealth};

/// How long all name servers together get. The resolvers of glibc, musl and Go wait five seconds.
const RESOLUTION_TIMEOUT: Duration = Duration::from_millis(4500);

/// How long a name server gets before the next one is asked too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(1500);

/// The pause before each test of name servers that have failed a query.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);

pub struct DnsForwarder {
    pub machine: HostNameservers,
    sockets: QuerySockets,
    health: Mutex<ResolverHealth>,
}

impl DnsForwarder {
    pub fn new(machine: HostNameservers) -> DnsForwarder {
        DnsForwarder { machine, sockets: QuerySockets::default(), health: Mutex::default() }
    }

    /// Returns whether the name servers have stopped resolving names.
    pub fn is_down(&self) -> bool {
        lock(&self.health).is_down()
    }

    /// Returns the first useful response, or the last refusal. `None` means that a server has not responded in time, or
    /// that none can be reached.
    pub async fn resolve(self: &Arc<Self>, query: Query) -> Option<Reply> {
        for server in self.machine.to_try(Instant::now()) {
            self.test_in_background(server, query.clone());
        }

        let reply = self.reply(query.clone()).await;
        if reply.as_ref().is_some_and(Reply::is_conclusive) {
            lock(&self.health).note_answer(query);
        } else {
            self.note_failure();
        }
        reply
    }

    /// Forwards a query unchanged, and returns the first response.
    pub async fn pass_on(self: &Arc<Self>, question: &[u8], datagram: bool) -> Option<Vec<u8>> {
        let answer = self.ask_in_turn(|server| self.exchange(server, question, datagram), |_| true, datagram).await;
        if answer.is_none() {
            self.note_failure();
        }
        answer
    }

    async fn reply(self: &Arc<Self>, query: Query) -> Option<Reply> {
        let question = message(query);
        self.ask_in_turn(|server| self.reply_of(server, &question), Reply::is_conclusive, true).await
    }

    /// Asks one server after the other, and keeps listening to the earlier ones.
    async fn ask_in_turn<T, F: Future<Output = Option<T>>>(
        self: &Arc<Self>,
        ask: impl Fn(SocketAddr) -> F,
        is_final: impl Fn(&T) -> bool,
        datagram: bool,
    ) -> Option<T> {
        let in_turn = async {
            let mut servers = self.machine.servers().into_iter();
            let mut pending = FuturesUnordered::new();
            let mut refusal = None;
            loop {
                let server = servers.next();
                if let Some(server) = server {
                    let asked = ask(server);
                    pending.push(async move { (server, asked.await) });
                }

                let failed = match tokio::time::timeout(NEXT_SERVER_DELAY, pending.next()).await {
                    Ok(None) => return refusal,
                    Ok(Some((_, Some(answer)))) if is_final(&answer) => return Some(answer),
                    Ok(Some((_, Some(answer)))) => {
                        refusal = Some(answer);
                        None
                    }
                    Ok(Some((unreachable, None))) => Some(unreachable),
                    Err(_) => server,
                };

                // Some servers do not support TCP.
                if let Some(server) = failed.filter(|_| datagram) {
                    self.note_silence(server);
                }
            }
        };
        tokio::time::timeout(RESOLUTION_TIMEOUT, in_turn).await.ok()?
    }

    async fn reply_of(&self, server: SocketAddr, question: &Message) -> Option<Reply> {
        let bytes = question.to_vec().ok()?;
        let answer = read(question, &self.exchange(server, &bytes, true).await?)?;
        if !answer.metadata.truncation {
            return Some(of(answer));
        }

        // If a firewall drops TCP, the client still gets the truncated response in time.
        let complete = tokio::time::timeout(RESOLUTION_TIMEOUT / 2, self.exchange(server, &bytes, false)).await;
        let complete = complete.ok().flatten().and_then(|complete| read(question, &complete));
        Some(of(complete.unwrap_or(answer)))
    }

    /// Waits for the response of one server, without a time limit.
    async fn exchange(&self, server: SocketAddr, question: &[u8], datagram: bool) -> Option<Vec<u8>> {
        let answer = if datagram {
            self.sockets.exchange(server, question).await.ok()?
        } else {
            let mut stream = TcpStream::connect(server).await.ok()?;
            send(&mut stream, question).await?;
            framed(&mut stream).await?
        };

        self.machine.answers(server);
        Some(answer)
    }

    /// Moves a server to the end of the list. The name itself may be the reason for its silence, so the server is tested
    /// with a query for the root, which every server can answer.
    fn note_silence(self: &Arc<Self>, server: SocketAddr) {
        if self.machine.does_not_answer(server, Instant::now()) {
            self.test_in_background(server, root_query());
        }
    }

    fn test_in_background(self: &Arc<Self>, server: SocketAddr, query: Query) {
        let forwarder = self.clone();
        task::isolated("nameserver probe", async move {
            let _ = tokio::time::timeout(RESOLUTION_TIMEOUT, forwarder.reply_of(server, &message(query))).await;
        });
    }

    fn note_failure(self: &Arc<Self>) {
        if !self.machine.servers().is_empty() && lock(&self.health).note_failure() {
            task::isolated("resolver probes", self.clone().probe_until_answered());
        }
    }

    /// Finds out whether only one domain is broken, and otherwise when the name servers are back.
    async fn probe_until_answered(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let Some(queries) = lock(&self.health).next_probes(root_query()) else { return };

            let replies = futures::future::join_all(queries.into_iter().map(|query| self.reply(query))).await;
            let is_answered = replies.iter().flatten().any(Reply::is_conclusive);
            lock(&self.health).note_probe(is_answered || self.machine.servers().is_empty());
        }
    }
}

/// Reads a message from a TCP connection: two bytes of length precede it (RFC 1035 §4.2.2).
pub async fn framed(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).await.ok()?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message).await.ok()?;
    Some(message)
}

pub async fn send(stream: &mut TcpStream, message: &[u8]) -> Option<()> {
    let length = u16::try_from(message.len()).ok()?;
    let framed = [&length.to_be_bytes(), message].concat();
    stream.write_all(&framed).await.ok()
}

/// Builds a query with a random id.
fn message(query: Query) -> Message {
    let mut question = Message::query();
    question.metadata.recursion_desired = true;
    question.add_query(query);
    question
}

fn root_query() -> Query {
    Query::query(Name::root(), RecordType::SOA)
}

/// Parses a response, which must repeat the query.
fn read(question: &Message, answer: &[u8]) -> Option<Message> {
    let answer = Message::from_vec(answer).ok()?;
    let fits = answer.metadata.message_type == MessageType::Response && answer.queries == question.queries;
    fits.then_some(answer)
}

fn of(answer: Message) -> Reply {
    Reply {
        code: answer.metadata.response_code,
        authoritative: false,
        truncated: answer.metadata.truncation,
        answers: answer.answers,
        // Clients need nothing of the other sections but the SOA record, which says how long a negative response may be
        // cached.
        authorities: answer.authorities.into_iter().filter(|record| matches!(record.data, RData::SOA(_))).collect(),
        additionals: Vec::new(),
    }
}

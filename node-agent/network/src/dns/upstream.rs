//! Names outside the cluster: forwarded to the node's own name servers, with a cache.
//!
//! The cache answers the later queries of a search path, and those of other pods. Failures are cached as well, for a
//! moment (RFC 9520): otherwise every step of a search path would wait for a name server that is down.

use std::{
    collections::{BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, Weak},
    time::{Duration, Instant},
};

use copepod_base::{lock, task};
use hickory_proto::{
    op::{Message, MessageType, Query, ResponseCode},
    rr::{Name, RData, RecordType},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::OnceCell,
};

use super::{
    Reply,
    nameservers::HostNameservers,
    query_sockets::QuerySockets,
    shares::{ClientShares, ShareLimits},
};

/// The time limit for a name server, after which the next one is tried.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The queries that are forwarded at the same time. More are refused, so that they do not pile up while a name server
/// is down.
const QUESTIONS: ShareLimits = ShareLimits { assured: 16, per_client: 256, common: 512 };

/// The longest time in the cache, whatever the TTL: changes outside the cluster are seen within that time.
const CACHE_TTL_MAX: Duration = Duration::from_secs(30);
/// How long NXDOMAIN is cached if the response does not say it, and how long a failure is.
const NEGATIVE_TTL: Duration = Duration::from_secs(5);
const FAILURE_TTL: Duration = Duration::from_secs(2);

/// The size of the cache: about a megabyte, at a few hundred bytes for each answer.
const ANSWERS_MAX: usize = 4096;

/// The `lookup_key` of a name, and a type.
type Question = (String, RecordType);

pub struct Upstream {
    machine: Arc<HostNameservers>,
    sockets: Arc<QuerySockets>,
    passing: ClientShares,
    /// The questions that are under way. Who has the same one waits for that answer.
    asking: Mutex<HashMap<Question, Weak<OnceCell<Reply>>>>,
    kept: Mutex<AnswerCache>,
}

impl Upstream {
    pub fn new(machine: HostNameservers) -> Upstream {
        Upstream {
            machine: Arc::new(machine),
            sockets: Arc::default(),
            passing: ClientShares::new(QUESTIONS),
            asking: Mutex::default(),
            kept: Mutex::default(),
        }
    }

    pub fn reload_servers(&self) {
        self.machine.reload();
    }

    /// The servers, in the order in which they are tried.
    #[cfg(test)]
    pub fn servers(&self) -> Vec<SocketAddr> {
        self.machine.servers()
    }

    pub async fn ask(&self, name: &Name, key: Question, client: IpAddr) -> Reply {
        if let Some(reply) = lock(&self.kept).get(&key, Instant::now()) {
            return reply;
        }
        let Some(_place) = self.passing.take(client) else { return Reply::of(ResponseCode::ServFail) };
        let forward = || async {
            let mut question = Message::query();
            question.metadata.recursion_desired = true;
            question.add_query(Query::query(name.to_lowercase(), key.1));
            let reply = self.reply(&question).await.unwrap_or_else(|| Reply::of(ResponseCode::ServFail));
            lock(&self.kept).put(key.clone(), &reply, Instant::now());
            lock(&self.asking).remove(&key);
            reply
        };
        // Boxed, as an answer from the cache should not carry the room of an exchange about.
        Box::pin(self.shared_answer(&key).get_or_init(forward)).await.clone()
    }

    fn shared_answer(&self, key: &Question) -> Arc<OnceCell<Reply>> {
        let mut asking = lock(&self.asking);
        if let Some(answer) = asking.get(key).and_then(Weak::upgrade) {
            return answer;
        }
        // A search that runs out of time leaves its entry behind.
        if asking.len() >= ANSWERS_MAX {
            asking.retain(|_, answer| answer.strong_count() > 0);
        }
        let answer = Arc::default();
        asking.insert(key.clone(), Arc::downgrade(&answer));
        answer
    }

    /// Returns the first useful response, or the last of the refusals.
    async fn reply(&self, question: &Message) -> Option<Reply> {
        let bytes = question.to_vec().ok()?;
        let mut refused = None;
        self.try_again(&bytes);
        for server in self.machine.servers() {
            let Some(answer) = self.exchange(server, &bytes, true).await.and_then(|answer| read(question, &answer))
            else {
                continue;
            };
            let whole = match answer.metadata.truncation {
                true => self.exchange(server, &bytes, false).await.and_then(|answer| read(question, &answer)),
                false => None,
            };
            let reply = of(whole.unwrap_or(answer));
            match reply.code {
                ResponseCode::NoError | ResponseCode::NXDomain => return Some(reply),
                _ => refused = Some(reply),
            }
        }
        refused
    }

    /// Forwards a query unchanged, for what only the other name server can answer (DNSSEC). The response is not cached.
    pub async fn pass_on(&self, question: &[u8], datagram: bool, client: IpAddr) -> Option<Vec<u8>> {
        let _place = self.passing.take(client)?;
        for server in self.machine.servers() {
            if let Some(answer) = self.exchange(server, question, datagram).await {
                return Some(answer);
            }
        }
        None
    }

    async fn exchange(&self, server: SocketAddr, question: &[u8], datagram: bool) -> Option<Vec<u8>> {
        let answer = exchange(&self.sockets, server, question, datagram).await;
        match &answer {
            Some(_) => self.machine.answers(server),
            None if datagram => {
                self.machine.does_not_answer(server, Instant::now());
                // The name itself may be the reason for the timeout. So the server is tested with a query for the root,
                // which every server can answer.
                self.try_aside(server, super::question(""));
            }
            // Some servers do not support TCP.
            None => {}
        }
        answer
    }

    /// Sends the query to silent servers as a test, without waiting for them.
    fn try_again(&self, question: &[u8]) {
        for server in self.machine.to_try(Instant::now()) {
            self.try_aside(server, question.to_vec());
        }
    }

    fn try_aside(&self, server: SocketAddr, question: Vec<u8>) {
        let machine = self.machine.clone();
        let sockets = self.sockets.clone();
        task::isolated("nameserver probe", async move {
            if exchange(&sockets, server, &question, true).await.is_some() {
                machine.answers(server);
            }
        });
    }
}

async fn exchange(sockets: &QuerySockets, server: SocketAddr, question: &[u8], datagram: bool) -> Option<Vec<u8>> {
    let exchange = async {
        if datagram {
            return sockets.exchange(server, question).await.ok();
        }
        let mut stream = TcpStream::connect(server).await.ok()?;
        send(&mut stream, question).await?;
        framed(&mut stream).await
    };
    tokio::time::timeout(ANSWER_MAX, exchange).await.ok()?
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

#[derive(Default)]
struct AnswerCache {
    answers: HashMap<Question, CachedAnswer>,
    /// The same questions. The first makes room for a new one.
    by_expiry: BTreeSet<(Instant, Question)>,
}

struct CachedAnswer {
    reply: Reply,
    since: Instant,
    until: Instant,
}

impl AnswerCache {
    fn get(&self, key: &Question, now: Instant) -> Option<Reply> {
        let cached = self.answers.get(key).filter(|cached| cached.until > now)?;
        let age = u32::try_from(now.saturating_duration_since(cached.since).as_secs()).unwrap_or(u32::MAX);
        let mut reply = cached.reply.clone();
        for record in reply.answers.iter_mut().chain(&mut reply.authorities) {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(reply)
    }

    fn put(&mut self, key: Question, reply: &Reply, now: Instant) {
        if let Some((key, former)) = self.answers.remove_entry(&key) {
            self.by_expiry.remove(&(former.until, key));
        }
        let time = cache_ttl(reply).min(CACHE_TTL_MAX);
        if time.is_zero() {
            return;
        }
        if self.answers.len() >= ANSWERS_MAX
            && let Some((_, soonest)) = self.by_expiry.pop_first()
        {
            self.answers.remove(&soonest);
        }
        self.by_expiry.insert((now + time, key.clone()));
        self.answers.insert(key, CachedAnswer { reply: reply.clone(), since: now, until: now + time });
    }
}

fn cache_ttl(reply: &Reply) -> Duration {
    if reply.truncated {
        return Duration::ZERO;
    }
    let seconds = |seconds: u32| Duration::from_secs(seconds.into());
    let negative = reply.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(zone) => Some(seconds(record.ttl.min(zone.minimum))),
        _ => None,
    });
    let shortest = reply.answers.iter().map(|record| seconds(record.ttl)).min();
    match reply.code {
        // An alias to a name without such records has both TTLs.
        ResponseCode::NoError | ResponseCode::NXDomain => match (shortest, negative) {
            (Some(shortest), Some(negative)) => shortest.min(negative),
            (Some(time), None) | (None, Some(time)) => time,
            (None, None) => NEGATIVE_TTL,
        },
        _ => FAILURE_TTL,
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::{Record, rdata::A};

    use super::*;
    use crate::dns::{fqdn, soa_record};

    fn key(name: &str) -> Question {
        (name.to_owned(), RecordType::A)
    }

    fn found(ttl: u32) -> Reply {
        let record = Record::from_rdata(fqdn("example.com").unwrap(), ttl, RData::A(A::new(192, 0, 2, 1)));
        Reply { answers: vec![record], ..Reply::of(ResponseCode::NoError) }
    }

    #[test]
    fn answers_hold_as_long_as_they_say_and_not_longer_than_a_while() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        let mut ttl = |ttl: u32, after: u64| {
            kept.put(key("example.com"), &found(ttl), start);
            kept.get(&key("example.com"), start + Duration::from_secs(after)).map(|reply| reply.answers[0].ttl)
        };
        assert_eq!([ttl(20, 0), ttl(20, 7), ttl(20, 20)], [Some(20), Some(13), None]);
        assert_eq!([ttl(3600, 29), ttl(3600, 30)], [Some(3571), None]);
        assert_eq!(ttl(0, 0), None);
    }

    #[test]
    fn what_does_not_exist_is_kept_as_its_zone_says_and_failures_for_a_moment() {
        let zone = soa_record("cluster.local").into_iter().collect();
        let absent = Reply { authorities: zone, ..Reply::of(ResponseCode::NXDomain) };
        assert_eq!(cache_ttl(&absent), Duration::from_secs(5));
        assert_eq!(cache_ttl(&Reply::of(ResponseCode::ServFail)), FAILURE_TTL);
        assert_eq!(cache_ttl(&Reply { truncated: true, ..found(9) }), Duration::ZERO);
    }

    #[test]
    fn the_number_of_answers_is_bounded() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        for number in 0..ANSWERS_MAX + 5 {
            kept.put(key(&format!("n{number}.example.com")), &found(9), start);
        }
        assert_eq!(kept.answers.len(), ANSWERS_MAX);
    }

    #[test]
    fn the_answer_that_expires_first_makes_room() {
        let (mut kept, start) = (AnswerCache::default(), Instant::now());
        kept.put(key("renewed"), &found(1), start);
        kept.put(key("renewed"), &found(20), start);
        kept.put(key("short"), &found(2), start);
        for number in 1..ANSWERS_MAX {
            kept.put(key(&format!("n{number}")), &found(9), start);
        }
        assert!(kept.get(&key("renewed"), start).is_some());
        assert_eq!(kept.get(&key("short"), start), None);
        assert_eq!(kept.by_expiry.len(), ANSWERS_MAX);
    }
}

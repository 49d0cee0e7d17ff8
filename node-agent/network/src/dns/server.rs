//! The DNS server: its sockets, and how it answers a query. It has a thread of its own, so no disk delays an answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc, PoisonError, RwLock, RwLockWriteGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_base::{
    DiskFreeThread,
    task::{self, EssentialTask},
};
use copepod_daemons::succession;
use futures::FutureExt;
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{DNSClass, Name, RData, Record, RecordType, rdata::CNAME},
};
use socket2::Type;
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::watch,
};

use super::{
    Reply, TTL_SECONDS,
    cluster_zone::{ClusterZone, ZoneLookup},
    control::DnsUpdate,
    forwarder::{framed, send},
    fqdn, lookup_key,
    nameservers::{HostNameservers, RELOAD_INTERVAL},
    search_path::{self, DnsSearchPath, SearchResult},
    shares::{ClientShares, ShareLimits},
    soa_record,
    upstream::Upstream,
};
use crate::NetworkLayout;

/// How often another port is tried that is free for both UDP and TCP.
const TRIES: usize = 8;

/// The TCP connections, and how long one may be idle. One beyond a client's share is closed at once.
const CONNECTIONS: ShareLimits = ShareLimits { assured: 8, per_client: 128, common: 256 };
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// The pause after an error of a socket: what it lacks (descriptors, memory) does not come back by trying faster.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The size of a UDP response if the client does not state one (RFC 1035), and its upper limit (RFC 9715).
const UDP_BYTES: u16 = 512;
const UDP_BYTES_MAX: u16 = 1232;

/// The only version of EDNS (RFC 6891).
const EDNS_VERSION: u8 = 0;

/// The length of a chain of aliases; a longer one is a loop.
const ALIASES_MAX: usize = 8;

/// How long following a search path may take. After that the response is NXDOMAIN, which is true for the name in the
/// query, and the pod's resolver tries the next names itself, long before its timeout of 5 s.
const SEARCH_MAX: Duration = Duration::from_secs(2);

/// The DNS server of one node.
pub struct DnsServer {
    pub layout: NetworkLayout,
    names: RwLock<ClusterZone>,
    /// Of the cluster's domain. Half of all queries ask for an IPv6 address that does not exist, and get it.
    soa: Option<Record>,
    /// The search paths of this node's pods, by the pods' addresses.
    searches: RwLock<BTreeMap<Ipv4Addr, DnsSearchPath>>,
    /// The pods that get only the names of the cluster; `None` until the NetworkPolicies are known.
    confined: watch::Sender<Option<BTreeSet<IpAddr>>>,
    upstream: Upstream,
    connections: ClientShares,
    n_datagrams: AtomicU64,
}

/// Who asks.
#[derive(Clone, Copy)]
struct Asker {
    address: IpAddr,
    is_confined: bool,
}

/// The server answers until this is dropped.
pub struct RunningDnsServer {
    pub port: u16,
    _tasks: [EssentialTask; 3],
    _thread: DiskFreeThread,
}

impl DnsServer {
    /// Begins to answer, at `port` if that is possible. From then on a predecessor at that port gets no new query.
    pub fn listen(self: &Arc<Self>, port: u16) -> io::Result<RunningDnsServer> {
        self.upstream.reload_servers();
        let thread = DiskFreeThread::start("dns")?;
        let (datagrams, listener) = open_sockets(self.layout.dns, port)?;
        let port = listener.local_addr()?.port();
        let reloads = task::essential("resolv.conf reloads", self.clone().reload_servers());

        let entered = thread.runtime().enter();
        let datagrams = Arc::new(UdpSocket::from_std(datagrams)?);
        let datagrams = task::essential("DNS over UDP", self.clone().datagrams(datagrams));
        let connections = task::essential("DNS over TCP", self.clone().connections(TcpListener::from_std(listener)?));
        drop(entered);
        Ok(RunningDnsServer { port, _tasks: [reloads, datagrams, connections], _thread: thread })
    }

    async fn reload_servers(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.upstream.reload_servers();
        }
    }

    pub fn new(layout: &NetworkLayout, machine: HostNameservers) -> DnsServer {
        DnsServer {
            layout: layout.clone(),
            names: RwLock::new(ClusterZone::new(layout)),
            soa: soa_record(&layout.domain),
            searches: RwLock::default(),
            confined: watch::Sender::default(),
            upstream: Upstream::new(machine),
            connections: ClientShares::new(CONNECTIONS),
            n_datagrams: AtomicU64::new(0),
        }
    }

    /// How many datagrams have come.
    pub fn n_datagrams(&self) -> u64 {
        self.n_datagrams.load(Ordering::Relaxed)
    }

    /// Returns the addresses of the machine's name servers if all of them are down.
    pub fn dead_nameservers(&self) -> Vec<IpAddr> {
        self.upstream.dead_servers()
    }

    fn zone(&self) -> RwLockWriteGuard<'_, ClusterZone> {
        self.names.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn update(&self, update: DnsUpdate) {
        if update.is_whole {
            // Queries go on while the new zone is built, and while the old one is freed.
            let mut zone = ClusterZone::new(&self.layout);
            zone.apply(update.names);
            std::mem::swap(&mut *self.zone(), &mut zone);
        } else {
            self.zone().apply(update.names);
        }
        let mut searches = self.searches.write().unwrap_or_else(PoisonError::into_inner);
        searches.retain(|pod, _| !update.is_whole && !update.searches.contains_key(pod));
        searches.extend(update.searches.into_iter().filter_map(|(pod, search)| Some((pod, search?))));
        drop(searches);
        self.confined.send_modify(|confined| {
            if update.is_whole {
                *confined = Some(BTreeSet::new());
            }
            let Some(confined) = confined else { return };
            for (pod, is_confined) in update.confined {
                match is_confined {
                    true => confined.insert(pod),
                    false => confined.remove(&pod),
                };
            }
        });
    }

    /// At the start, this waits for the names and policies. `None` if they do not come; the client then asks again.
    async fn asker(&self, address: IpAddr) -> Option<Asker> {
        if self.confined.borrow().is_none() {
            let mut confined = self.confined.subscribe();
            tokio::time::timeout(SEARCH_MAX, confined.wait_for(Option::is_some)).await.ok()?.ok()?;
        }
        Some(Asker { address, is_confined: self.confined.borrow().as_ref()?.contains(&address) })
    }

    async fn datagrams(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let Some((length, from)) = got(socket.recv_from(&mut buffer).await).await else { continue };
            self.n_datagrams.fetch_add(1, Ordering::Relaxed);
            let question = buffer[..length].to_vec();
            let (server, socket) = (self.clone(), socket.clone());
            let mut answering = Box::pin(task::contain_async("DNS query", "", async move {
                if let Some(answer) = server.answer(&question, from.ip(), true).await {
                    let _ = socket.send_to(&answer, from).await;
                }
            }));
            // Most answers are in memory. Only a query that has to wait gets a task.
            if answering.as_mut().now_or_never().is_none() {
                task::isolated("DNS query", answering);
            }
        }
    }

    async fn connections(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Some((mut stream, from)) = got(listener.accept().await).await else { continue };
            let Some(place) = self.connections.take(from.ip()) else { continue };
            let server = self.clone();
            task::isolated("DNS connection", async move {
                let _place = place;
                while let Ok(Some(question)) = tokio::time::timeout(IDLE_MAX, framed(&mut stream)).await {
                    let Some(answer) = server.answer(&question, from.ip(), false).await else { return };
                    let Ok(Some(())) = tokio::time::timeout(IDLE_MAX, send(&mut stream, &answer)).await else { return };
                }
            });
        }
    }

    /// Answers a message. `None` if it is not a query.
    pub async fn answer(&self, bytes: &[u8], from: IpAddr, datagram: bool) -> Option<Vec<u8>> {
        let question = Message::from_vec(bytes).ok()?;
        if question.metadata.message_type != MessageType::Query {
            return None;
        }
        let from = self.asker(from).await?;
        let mut answer = Message::response(question.metadata.id, question.metadata.op_code);
        answer.metadata.recursion_desired = question.metadata.recursion_desired;
        answer.metadata.recursion_available = true;
        // Several questions are an error (RFC 9619), and might not fit into the response.
        answer.add_queries(question.queries.first().cloned());
        if question.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(UDP_BYTES_MAX).set_version(EDNS_VERSION);
            answer.set_edns(edns);
        }
        answer.metadata.response_code = match question.queries.as_slice() {
            _ if question.metadata.op_code != OpCode::Query => ResponseCode::NotImp,
            _ if question.edns.as_ref().is_some_and(|edns| edns.version() > EDNS_VERSION) => ResponseCode::BADVERS,
            [query] if query.query_class() != DNSClass::IN => ResponseCode::Refused,
            [query] => {
                let checked = question.metadata.checking_disabled
                    || question.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
                if checked
                    && !from.is_confined
                    && matches!(self.found(query.name(), query.query_type()), ZoneLookup::Elsewhere)
                {
                    if let Some(answer) = self.upstream.pass_on(bytes, datagram, from.address).await {
                        return Some(answer);
                    }
                    ResponseCode::ServFail
                } else {
                    self.fill(&mut answer, query, from).await
                }
            }
            _ => ResponseCode::FormErr,
        };
        let text = answer.to_vec().ok()?;
        let room = question.edns.as_ref().map_or(UDP_BYTES, |edns| edns.max_payload().clamp(UDP_BYTES, UDP_BYTES_MAX));
        if datagram && text.len() > usize::from(room) {
            return fitting(answer, room.into());
        }
        Some(text)
    }

    async fn fill(&self, answer: &mut Message, query: &Query, from: Asker) -> ResponseCode {
        let completed = self.in_own_namespace(query.name(), from).or_else(|| self.in_shared_network(query, from));
        let mut reply = self.resolve(completed.as_ref().unwrap_or(query.name()), query.query_type(), from).await;
        for record in reply.answers.iter_mut().filter(|record| completed.as_ref() == Some(&record.name)) {
            record.name = query.name().clone();
        }
        if reply.code == ResponseCode::NXDomain
            && reply.authoritative
            && let Some(found) = self.follow_search_path(query, from).await
        {
            reply = found;
        }
        // Clients use the first of several addresses. The random id of the query rotates them.
        if reply.answers.len() > 1 && reply.answers.iter().all(|record| record.name == *query.name()) {
            let first = usize::from(answer.metadata.id) % reply.answers.len();
            reply.answers.rotate_left(first);
        }
        for record in &mut reply.answers {
            // With the spelling of the query, which some clients check (0x20 encoding).
            if record.name == *query.name() {
                record.name = query.name().clone();
            }
        }
        answer.metadata.authoritative = reply.authoritative;
        answer.metadata.truncation = reply.truncated;
        answer.answers = reply.answers;
        answer.authorities = reply.authorities;
        answer.additionals = reply.additionals;
        reply.code
    }

    /// The full name of the Service that a pod of a Compose project means by a name outside the cluster's domain.
    fn in_own_namespace(&self, name: &Name, from: Asker) -> Option<Name> {
        let IpAddr::V4(pod) = from.address else { return None };
        let searches = self.searches.read().unwrap_or_else(PoisonError::into_inner);
        let completed = fqdn(&searches.get(&pod)?.completed(name)?)?;
        drop(searches);
        let exists = matches!(self.found(&completed, RecordType::A), ZoneLookup::Records(_) | ZoneLookup::Alias(_));
        (exists && matches!(self.found(name, RecordType::A), ZoneLookup::Elsewhere)).then_some(completed)
    }

    /// Returns the full name of the Service of another namespace that a pod finds through a Compose network.
    fn in_shared_network(&self, query: &Query, from: Asker) -> Option<Name> {
        let (IpAddr::V4(pod), RecordType::A | RecordType::AAAA) = (from.address, query.query_type()) else {
            return None;
        };

        let searches = self.searches.read().unwrap_or_else(PoisonError::into_inner);
        let zone = self.names.read().unwrap_or_else(PoisonError::into_inner);
        fqdn(searches.get(&pod)?.network_member(query.name(), &zone)?)
    }

    fn found(&self, name: &Name, kind: RecordType) -> ZoneLookup {
        self.found_by_key(&lookup_key(name), kind)
    }

    fn found_by_key(&self, key: &str, kind: RecordType) -> ZoneLookup {
        self.names.read().unwrap_or_else(PoisonError::into_inner).find(key, kind)
    }

    /// A response for a name of ours that does not exist (NXDOMAIN), or has no such records (NOERROR). Resolvers need
    /// the SOA record to know how long they may cache it (RFC 2308).
    fn without_records(&self, code: ResponseCode) -> Reply {
        Reply { authorities: self.soa.iter().cloned().collect(), authoritative: true, ..Reply::of(code) }
    }

    /// Resolves a name, and follows its aliases.
    async fn resolve(&self, name: &Name, kind: RecordType, from: Asker) -> Reply {
        let mut aliases = Vec::new();
        let mut owner = name.clone();
        loop {
            let key = lookup_key(&owner);
            let found = self.found_by_key(&key, kind);
            // Only names of ours have aliases here.
            let authoritative = !aliases.is_empty() || !matches!(found, ZoneLookup::Elsewhere);
            let mut reply = match found {
                // After any other answer, resolvers stop before the rest of their search path, or wait for a timeout.
                ZoneLookup::Elsewhere if from.is_confined => Reply::of(ResponseCode::NXDomain),
                ZoneLookup::Elsewhere => self.upstream.ask(&owner, (key, kind), from.address).await,
                ZoneLookup::Missing => self.without_records(ResponseCode::NXDomain),
                ZoneLookup::Alias(target) if kind == RecordType::CNAME || aliases.len() >= ALIASES_MAX => Reply {
                    answers: vec![Record::from_rdata(owner, TTL_SECONDS, RData::CNAME(CNAME(target)))],
                    ..Reply::of(ResponseCode::NoError)
                },
                ZoneLookup::Alias(target) => {
                    aliases.push(Record::from_rdata(owner, TTL_SECONDS, RData::CNAME(CNAME(target.clone()))));
                    owner = target;
                    continue;
                }
                ZoneLookup::Records(records) if records.is_empty() => self.without_records(ResponseCode::NoError),
                ZoneLookup::Records(records) => {
                    let additionals = records.iter().flat_map(|data| self.additional_records(data)).collect();
                    let own = |data| Record::from_rdata(owner.clone(), TTL_SECONDS, data);
                    let answers = records.into_iter().map(own).collect();
                    Reply { answers, additionals, ..Reply::of(ResponseCode::NoError) }
                }
            };
            reply.answers.splice(..0, aliases);
            return Reply { authoritative, ..reply };
        }
    }

    /// The addresses of the host that an SRV record names, so that clients do not have to look them up.
    fn additional_records(&self, data: &RData) -> Vec<Record> {
        let RData::SRV(service) = data else { return Vec::new() };
        let ZoneLookup::Records(addresses) = self.found(&service.target, RecordType::A) else { return Vec::new() };
        addresses.into_iter().map(|data| Record::from_rdata(service.target.clone(), TTL_SECONDS, data)).collect()
    }

    /// For a name that does not exist: follows the search path of the pod, and returns what the pod would come
    /// to. `None` leaves the search to the pod.
    async fn follow_search_path(&self, query: &Query, from: Asker) -> Option<Reply> {
        let (IpAddr::V4(pod), RecordType::A | RecordType::AAAA) = (from.address, query.query_type()) else {
            return None;
        };
        let name = lookup_key(query.name());
        let following = {
            let searches = self.searches.read().unwrap_or_else(PoisonError::into_inner);
            searches.get(&pod)?.after(&name)
        };
        // A host of a headless Service is asked for by its full name, also before it exists.
        if following.is_empty() || self.found(&query.name().base_name(), RecordType::A) != ZoneLookup::Missing {
            return None;
        }
        let following: Vec<Name> = following.iter().map(|name| fqdn(name)).collect::<Option<_>>()?;
        let resolve = |name: Name, kind| async move { self.resolve(&name, kind, from).await };
        let search = search_path::follow(following, query.query_type(), resolve);
        match tokio::time::timeout(SEARCH_MAX, search).await.ok()?? {
            SearchResult::Alias(found, mut reply) => {
                let alias = Record::from_rdata(query.name().clone(), TTL_SECONDS, RData::CNAME(CNAME(found)));
                reply.answers.insert(0, alias);
                Some(Reply { authoritative: true, ..reply })
            }
            SearchResult::NoRecords => Some(self.without_records(ResponseCode::NoError)),
        }
    }
}

/// Opens a UDP and a TCP socket at the same port.
fn open_sockets(address: Ipv4Addr, port: u16) -> io::Result<(std::net::UdpSocket, std::net::TcpListener)> {
    let open = |port: u16| {
        let address = SocketAddr::from((address, port));
        let listener = succession::shared_socket(address, Type::STREAM)?;
        // Not for UDP, where it would let any user bind the same address and take the queries.
        listener.set_reuse_address(true)?;
        listener.bind(&address.into())?;
        let datagrams = succession::shared_socket(address, Type::DGRAM)?;
        datagrams.bind(&listener.local_addr()?)?;
        listener.listen(BACKLOG)?;
        succession::prefer_successor(&datagrams);
        succession::prefer_successor(&listener);
        Ok((datagrams.into(), listener.into()))
    };
    // With port zero, the kernel chooses a free one.
    (0..TRIES).fold(open(port), |opened: io::Result<_>, _| opened.or_else(|_| open(0)))
}

/// Limits a response to the records that fit into a datagram. The truncation flag tells clients that there are more,
/// and many are content with some.
fn fitting(mut answer: Message, room: usize) -> Option<Vec<u8>> {
    let fits = |answer: &Message| answer.to_vec().ok().filter(|text| text.len() <= room);
    // Additional records only save queries.
    answer.additionals.clear();
    if let Some(text) = fits(&answer) {
        return Some(text);
    }
    answer.metadata.truncation = true;
    answer.authorities.clear();
    let all = std::mem::take(&mut answer.answers);
    // `few` records fit, and `many` do not.
    let (mut few, mut many) = (0, all.len() + 1);
    while many - few > 1 {
        let middle = usize::midpoint(few, many);
        answer.answers = all[..middle].to_vec();
        if fits(&answer).is_some() { few = middle } else { many = middle }
    }
    answer.answers = all[..few].to_vec();
    answer.to_vec().ok()
}

/// The result of a socket operation; `None` after an error and a pause.
async fn got<T>(outcome: io::Result<T>) -> Option<T> {
    match outcome {
        Ok(got) => Some(got),
        Err(error) => {
            tracing::debug!(%error, "a socket of the name service");
            tokio::time::sleep(ERROR_PAUSE).await;
            None
        }
    }
}

#[cfg(test)]
mod tests;

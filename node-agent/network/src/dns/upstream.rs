//! Names outside the cluster: forwarded to the node's own name servers (`forwarder`), with a cache (`answer_cache`).
//!
//! The cache answers the later queries of a search path, and those of other pods. A resolution runs in a task of its own,
//! so a late response still fills the cache after its client has got a stale answer, or has left.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_base::{lock, task};
use hickory_proto::{
    op::{Query, ResponseCode},
    rr::Name,
};
use tokio::sync::watch;

use super::{
    Reply,
    answer_cache::{AnswerCache, CacheLookup, Question},
    forwarder::DnsForwarder,
    nameservers::HostNameservers,
    shares::{ClientShares, ShareLimits, SharePlace},
};

/// How long a client waits before it gets a stale answer: the client response timer of RFC 8767 §5.
const STALE_ANSWER_DELAY: Duration = Duration::from_millis(1800);

/// The queries that are forwarded at the same time. More are refused, so that they do not pile up while a name server
/// is down.
const QUESTIONS: ShareLimits = ShareLimits { assured: 16, per_client: 256, common: 512 };

/// The outcome of a resolution, once it is known.
type Resolution = watch::Receiver<Option<Reply>>;

pub struct Upstream {
    forwarder: Arc<DnsForwarder>,
    passing: ClientShares,
    /// The questions that are under way. Who has the same one waits for that answer.
    asking: Arc<Mutex<HashMap<Question, Resolution>>>,
    kept: Arc<Mutex<AnswerCache>>,
}

impl Upstream {
    pub fn new(machine: HostNameservers) -> Upstream {
        Upstream {
            forwarder: Arc::new(DnsForwarder::new(machine)),
            passing: ClientShares::new(QUESTIONS),
            asking: Arc::default(),
            kept: Arc::default(),
        }
    }

    pub fn reload_servers(&self) {
        self.forwarder.machine.reload();
    }

    /// The servers, in the order in which they are tried.
    pub fn servers(&self) -> Vec<SocketAddr> {
        self.forwarder.machine.servers()
    }

    /// Returns the addresses of the name servers if all of them are down, and otherwise none.
    pub fn dead_servers(&self) -> Vec<IpAddr> {
        if !self.forwarder.is_down() {
            return Vec::new();
        }

        let mut addresses: Vec<IpAddr> = self.servers().iter().map(SocketAddr::ip).collect();
        addresses.sort();
        addresses
    }

    pub async fn ask(&self, name: &Name, key: Question, client: IpAddr) -> Reply {
        let stale = match lock(&self.kept).get(&key, Instant::now()) {
            CacheLookup::Usable(reply) => return reply,
            CacheLookup::Stale(reply) => Some(reply),
            CacheLookup::Missing => None,
        };
        let Some(place) = self.passing.take(client).map(Arc::new) else {
            return stale.unwrap_or_else(|| Reply::of(ResponseCode::ServFail));
        };

        let resolved = outcome(self.resolution(name, key, place.clone()));
        let Some(stale) = stale else { return resolved.await };
        if self.forwarder.is_down() {
            return stale;
        }

        match tokio::time::timeout(STALE_ANSWER_DELAY, resolved).await {
            Ok(reply) if reply.is_conclusive() => reply,
            _ => stale,
        }
    }

    /// Forwards a query unchanged, for what only the other name server can answer (DNSSEC). The response is not cached.
    pub async fn pass_on(&self, question: &[u8], datagram: bool, client: IpAddr) -> Option<Vec<u8>> {
        let _place = self.passing.take(client)?;
        // Boxed, because the future of every query would otherwise be as large as that of an exchange.
        Box::pin(self.forwarder.pass_on(question, datagram)).await
    }

    /// Joins the resolution of a question, or starts one. That keeps the client's place until it ends.
    fn resolution(&self, name: &Name, key: Question, place: Arc<SharePlace>) -> Resolution {
        let mut asking = lock(&self.asking);
        // The channel is closed if the task has panicked.
        if let Some(running) = asking.get(&key).filter(|running| running.has_changed().is_ok()) {
            return running.clone();
        }
        let (sender, resolution) = watch::channel(None);
        asking.insert(key.clone(), resolution.clone());
        drop(asking);

        let query = Query::query(name.to_lowercase(), key.1);
        let (forwarder, asking, kept) = (self.forwarder.clone(), self.asking.clone(), self.kept.clone());
        task::isolated("DNS resolution", async move {
            let reply = forwarder.resolve(query).await;
            lock(&kept).put(key.clone(), reply.as_ref(), Instant::now());
            lock(&asking).remove(&key);
            sender.send_replace(reply);
            drop(place);
        });
        resolution
    }
}

/// Waits for the end of a resolution. A timeout becomes SERVFAIL.
async fn outcome(mut resolution: Resolution) -> Reply {
    let reply = resolution.wait_for(Option::is_some).await.ok().and_then(|reply| reply.clone());
    reply.unwrap_or_else(|| Reply::of(ResponseCode::ServFail))
}

#[cfg(test)]
mod tests;

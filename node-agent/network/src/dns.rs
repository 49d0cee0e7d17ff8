//! The cluster's DNS service, answered from memory (specification: github.com/kubernetes/dns, dns-schema 1.1.0).
//!
//! Queries for names in the cluster's domain never leave the node, which knows all services (`cluster_zone`). All
//! others are sent to the node's own name servers (`nameservers`), and their answers are cached for their TTL
//! (`upstream`). A pod that looks up `web` or `example.com` tries up to five names one after the other. Since its
//! search path is known here (`search_path`), the first of these queries is answered with the result of the last.
//! `server` has the sockets, gives each pod a part of its capacity (`shares`), and passes on nothing for a pod whose
//! NetworkPolicies allow no DNS.
//!
//! The server is a process that outlives the agent (`daemon`). The agent starts it, and tells it of each change
//! (`supervisor`, `control`).

mod cluster_zone;
mod control;
pub(crate) mod daemon;
mod nameservers;
pub(crate) mod resolv_conf;
mod search_path;
mod server;
mod shares;
mod supervisor;
mod upstream;

#[cfg(test)]
pub use cluster_zone::{ClusterZone, ZoneChange};
pub use search_path::DnsSearchPath;
pub use supervisor::{DnsPlacement, DnsSupervisor};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::SOA},
};

/// The TTL of answers from memory: short, so that clients see a change soon.
const TTL_SECONDS: u32 = 5;

/// The content of a response, without the query.
#[derive(Clone, Debug, PartialEq)]
struct Reply {
    code: ResponseCode,
    answers: Vec<Record>,
    authorities: Vec<Record>,
    additionals: Vec<Record>,
    /// The response is authoritative.
    authoritative: bool,
    /// The response was truncated.
    truncated: bool,
}

impl Reply {
    fn of(code: ResponseCode) -> Reply {
        Reply {
            code,
            answers: Vec::new(),
            authorities: Vec::new(),
            additionals: Vec::new(),
            authoritative: false,
            truncated: false,
        }
    }

    /// A response for a name of ours that does not exist (NXDOMAIN), or has no such records (NOERROR). Resolvers need
    /// the SOA record to know how long they may cache it (RFC 2308).
    fn without_records(code: ResponseCode, domain: &str) -> Reply {
        let authorities = soa_record(domain).into_iter().collect();
        Reply { authorities, authoritative: true, ..Reply::of(code) }
    }
}

/// The SOA record of the zone. The zone is never transferred, so the serial number means nothing, and the timers have
/// customary values.
fn soa_record(domain: &str) -> Option<Record> {
    let server = fqdn(&format!("ns.dns.{domain}"))?;
    let contact = fqdn(&format!("hostmaster.{domain}"))?;
    let data = SOA::new(server, contact, 1, 7200, 1800, 86400, TTL_SECONDS);
    Some(Record::from_rdata(fqdn(domain)?, TTL_SECONDS, RData::SOA(data)))
}

/// A query that every server of this domain can answer.
pub fn question(domain: &str) -> Vec<u8> {
    let mut question = Message::query();
    question.add_queries(fqdn(domain).map(|name| Query::query(name, RecordType::SOA)));
    question.to_vec().unwrap_or_default()
}

fn fqdn(name: &str) -> Option<Name> {
    Name::from_ascii(format!("{name}.")).ok()
}

//! The cluster's DNS service, answered from memory (specification: github.com/kubernetes/dns, dns-schema 1.1.0).
//!
//! Queries for names in the cluster's domain never leave the node, which knows all services (`cluster_zone`). All
//! others are sent to the node's own name servers (`nameservers`), and their answers are cached
//! (`upstream`). A pod that looks up `web` or `example.com` tries up to five names in turn. Since its
//! search path is known here (`search_path`), the first of these queries is answered with the result of the last.
//! `server` has the sockets, gives each pod a part of its capacity (`shares`), and passes on nothing for a pod whose
//! NetworkPolicies allow no DNS.
//!
//! The server is a process that outlives the agent (`daemon`). The agent starts it, and tells it of each change
//! (`supervisor`, `control`).

mod answer_cache;
mod cluster_zone;
mod control;
pub(crate) mod daemon;
mod forwarder;
mod nameservers;
pub(crate) mod offline;
mod query_sockets;
pub(crate) mod resolv_conf;
mod resolver_health;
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

    /// Returns whether it says what exists. Any other response is a failure of the name server.
    fn is_conclusive(&self) -> bool {
        matches!(self.code, ResponseCode::NoError | ResponseCode::NXDomain)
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

/// A name as the zone and the cache have it: in lower case, without the last dot. Unusual bytes are escaped, so that no
/// two names have the same key.
fn lookup_key(name: &Name) -> String {
    let mut key = String::with_capacity(name.len());
    for label in name.iter() {
        if !key.is_empty() {
            key.push('.');
        }
        for byte in label {
            match byte {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => {
                    key.push(char::from(byte.to_ascii_lowercase()))
                }
                _ => key.push_str(&format!("\\{byte:03o}")),
            }
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stands_for_one_name_in_any_case() {
        let key = |labels: &[&[u8]]| lookup_key(&Name::from_labels(labels.iter().copied()).unwrap());
        assert_eq!(key(&[b"_Http", b"My-Web", b"d"]), "_http.my-web.d");
        assert_eq!(key(&[]), "");
        assert_eq!(key(&[b"web.d"]), r"web\056d");
        assert_eq!(key(&[br"web\056d"]), r"web\134056d");
        assert_eq!(key(&[b"\xc4"]), r"\304");
    }
}

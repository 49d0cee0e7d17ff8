//! What the agent and the DNS process say to each other.
//!
//! An agent sends `Describe` and `Retire` to a process of any version, so these two and `DnsStatus` may only gain optional fields.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use serde::{Deserialize, Serialize};

use super::{cluster_zone::ZoneChange, search_path::DnsSearchPath};

#[derive(Debug, Serialize, Deserialize)]
pub enum DnsRequest {
    Describe,
    Update(DnsUpdate),
    /// Opens the sockets, at this port if that is possible.
    Listen(u16),
    /// Answers the queries that it has, and ends.
    Retire,
}

/// The reply to each request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DnsStatus {
    pub address: Ipv4Addr,
    pub domain: String,
    /// `None` until it listens.
    pub port: Option<u16>,
    /// The machine's name servers, if all of them are down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dead_nameservers: Vec<IpAddr>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DnsUpdate {
    /// It replaces all that the server knows. Queries wait for the first such update.
    pub is_whole: bool,
    pub names: ZoneChange,
    /// The search paths of this node's pods; `None` for one that is gone.
    pub searches: BTreeMap<Ipv4Addr, Option<DnsSearchPath>>,
    /// Whether a pod gets only the names of the cluster.
    pub confined: BTreeMap<IpAddr, bool>,
}

impl DnsUpdate {
    pub fn is_empty(&self) -> bool {
        !self.is_whole && self.names.is_empty() && self.searches.is_empty() && self.confined.is_empty()
    }
}

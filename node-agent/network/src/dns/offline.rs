//! A DNS server without sockets, for the target in `tests/fuzzing`.

use std::{net::Ipv4Addr, path::PathBuf};

use super::{control::DnsUpdate, nameservers::HostNameservers, search_path::DnsSearchPath, server::DnsServer};
use crate::{NetworkLayout, Service};

const POD: Ipv4Addr = Ipv4Addr::new(10, 244, 0, 9);

/// Answers one pod, which gets only the names of the cluster. It knows no other name server.
pub struct OfflineDns(DnsServer);

impl OfflineDns {
    pub fn new(services: &[Service], search: DnsSearchPath) -> OfflineDns {
        let layout = NetworkLayout::default();
        let mut update = DnsUpdate { is_whole: true, ..DnsUpdate::default() };
        update.searches.insert(POD, Some(search));
        update.confined.insert(POD.into(), true);
        for service in services {
            update.names.replace(None, Some(service), &layout.domain);
        }

        let server = DnsServer::new(&layout, HostNameservers::new(PathBuf::new(), layout.dns));
        server.update(update);
        OfflineDns(server)
    }

    pub async fn answer(&self, query: &[u8], is_datagram: bool) -> Option<Vec<u8>> {
        self.0.answer(query, POD.into(), is_datagram).await
    }
}

//! Divides a limited number of places among the clients of the DNS server, so that busy ones cannot take all.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::IpAddr,
    sync::{Arc, Mutex},
};

use copepod_base::lock;

/// So many clients get their assured places beyond the common ones: as many as a node has pods by default.
const CLIENTS_MAX: usize = 256;

#[derive(Clone, Copy)]
pub struct ShareLimits {
    /// What a client gets whatever the others hold.
    pub assured: usize,
    /// What it gets at most, while common places are free.
    pub per_client: usize,
    pub common: usize,
}

#[derive(Clone)]
pub struct ClientShares {
    limits: ShareLimits,
    held: Arc<Mutex<Held>>,
}

#[derive(Default)]
struct Held {
    total: usize,
    by_client: BTreeMap<IpAddr, usize>,
}

/// The place is free again when this is dropped.
pub struct SharePlace {
    client: IpAddr,
    held: Arc<Mutex<Held>>,
}

impl ClientShares {
    pub fn new(limits: ShareLimits) -> ClientShares {
        ClientShares { limits, held: Arc::default() }
    }

    pub fn take(&self, client: IpAddr) -> Option<SharePlace> {
        let ShareLimits { assured, per_client, common } = self.limits;
        let mut held = lock(&self.held);
        let own = held.by_client.get(&client).copied().unwrap_or(0);
        let room = if own < assured { common + assured * CLIENTS_MAX } else { common };
        if own >= per_client || held.total >= room {
            return None;
        }
        held.total += 1;
        held.by_client.insert(client, own + 1);
        Some(SharePlace { client, held: self.held.clone() })
    }
}

impl Drop for SharePlace {
    fn drop(&mut self) {
        let mut held = lock(&self.held);
        held.total -= 1;
        match held.by_client.entry(self.client) {
            Entry::Occupied(own) if *own.get() == 1 => drop(own.remove()),
            entry => drop(entry.and_modify(|own| *own -= 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, net::Ipv4Addr};

    use super::*;

    fn take_all(shares: &ClientShares, client: u32) -> Vec<SharePlace> {
        iter::from_fn(|| shares.take(Ipv4Addr::from_bits(client).into())).collect()
    }

    #[test]
    fn busy_clients_leave_each_other_one_its_assured_places() {
        let shares = ClientShares::new(ShareLimits { assured: 2, per_client: 10, common: 15 });
        let held: Vec<Vec<SharePlace>> = (0..1000).map(|client| take_all(&shares, client)).collect();
        let counts: Vec<usize> = held.iter().map(Vec::len).collect();
        assert_eq!(counts[..2], [10, 5]);
        assert!(counts[2..2 + CLIENTS_MAX].iter().all(|count| *count == 2));
        assert_eq!(counts.iter().sum::<usize>(), 15 + 2 * CLIENTS_MAX);
        drop(held);
        assert!(lock(&shares.held).by_client.is_empty());
        assert_eq!(take_all(&shares, 999).len(), 10);
    }
}

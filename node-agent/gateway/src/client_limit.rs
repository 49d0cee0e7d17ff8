//! How many connections one client may have: enough for a crowd behind one address, and not all that there are.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

/// As many as the API server allows. A browser has six for each host.
const CONNECTIONS_MAX: usize = 4_000;

#[derive(Clone, Debug, Default)]
pub struct ClientLimit(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// One connection, until it is dropped.
#[derive(Debug)]
pub struct ClientSeat {
    limit: ClientLimit,
    client: IpAddr,
}

impl ClientLimit {
    /// `None` for one more than the client may have. A trusted proxy stands for many clients, and has no limit.
    pub fn take(&self, client: IpAddr, is_proxy: impl FnOnce() -> bool) -> Option<ClientSeat> {
        let client = copepod_primitives::cidr::client_key(client);
        let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = held.entry(client).or_default();
        if *count >= CONNECTIONS_MAX && !is_proxy() {
            return None;
        }
        *count += 1;
        Some(ClientSeat { limit: self.clone(), client })
    }
}

impl Drop for ClientSeat {
    fn drop(&mut self) {
        let mut held = self.limit.0.lock().unwrap_or_else(PoisonError::into_inner);
        let left = held.get(&self.client).map_or(0, |count| count.saturating_sub(1));
        if left == 0 {
            held.remove(&self.client);
        } else {
            held.insert(self.client, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_room_for_others() {
        let limit = ClientLimit::default();
        let (one, other) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let mut held: Vec<ClientSeat> = std::iter::from_fn(|| limit.take(one, || false)).collect();
        assert_eq!(held.len(), CONNECTIONS_MAX);
        assert!(limit.take(other, || false).is_some() && limit.take(one, || true).is_some());
        let of_one_subnet = (0_u16..).map(|host| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, host]));
        assert_eq!(
            of_one_subnet.map_while(|client| limit.take(client, || false)).collect::<Vec<_>>().len(),
            CONNECTIONS_MAX
        );
        held.pop();
        assert!(limit.take(one, || false).is_some());
        held.clear();
        assert!(limit.0.lock().unwrap().is_empty(), "nothing is remembered of who has left");
    }
}

//! The number of connections that one address may have.
//!
//! There is a limit for all connections together (`serve`); without this one, a single address could use it up. A
//! connection beyond the limit of its address is still answered, with 429, so that its owner sees the reason; then it
//! is closed.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{Router, extract::Request};
use copepod_api::Status;
use copepod_base::lock;
use http::{HeaderValue, Version, header::CONNECTION};

use crate::requests::{negotiation, response};

/// A fifth of all connections. Many clients may share an address (behind a gateway, or in one test), but not all of
/// them.
pub const CONNECTIONS_PER_ADDRESS_MAX: usize = 4_000;

/// How long a connection beyond the limit stays open to receive its 429.
pub const REFUSAL_MAX: Duration = Duration::from_secs(5);

/// Counts the connections of each address.
pub struct AddressLimiter {
    most: usize,
    by_address: Mutex<BTreeMap<IpAddr, usize>>,
}

/// One connection of an address; counted until it is dropped.
pub struct AddressSlot {
    crowd: Arc<AddressLimiter>,
    address: IpAddr,
    /// The address has more connections than it may.
    pub is_over_limit: bool,
}

impl AddressLimiter {
    pub fn new(most: usize) -> Arc<AddressLimiter> {
        Arc::new(AddressLimiter { most, by_address: Mutex::default() })
    }

    pub fn enter(self: &Arc<Self>, address: IpAddr) -> AddressSlot {
        let address = copepod_api::cidr::client_key(address);
        let mut counts = lock(&self.by_address);
        let count = counts.entry(address).or_default();
        *count += 1;
        AddressSlot { crowd: self.clone(), address, is_over_limit: *count > self.most }
    }
}

impl Drop for AddressSlot {
    fn drop(&mut self) {
        let mut counts = lock(&self.crowd.by_address);
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Answers everything with 429.
pub fn too_many_connections() -> Router {
    error_router(Status::too_many_requests("too many connections from your IP address; close some of them", 5))
}

/// Answers every request with the same error, and asks the client to close the connection.
pub fn error_router(status: Status) -> Router {
    Router::new().fallback(move |request: Request| {
        let mut response =
            response::from_status(&status, negotiation::error_encoding(request.headers(), request.uri()));
        if request.version() < Version::HTTP_2 {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        std::future::ready(response)
    })
}

//! Connects to another known server when the one in the kubeconfig is down.
//!
//! Only connection attempts compete. A request is sent after one of them has completed its TLS handshake, so failover
//! never repeats a request.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use copepod_identity::SERVER_NAME;
use copepod_transport::Stream;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::timeout;

use super::Client;
use crate::error::CliResult;

/// How long the preferred address may be silent before the others are tried too.
const HEAD_START: Duration = Duration::from_secs(1);

impl Client {
    /// Returns the address in use, as `host:port`.
    pub fn address(&self) -> &str {
        self.address_at(self.active_index())
    }

    /// Returns the known addresses other than the one in use.
    pub fn fallback_addresses(&self) -> Vec<String> {
        self.fallbacks().iter().map(|client| client.address().to_owned()).collect()
    }

    /// Returns a client that stays with the address in use.
    pub fn without_failover(&self) -> Client {
        self.only_at(self.active_index())
    }

    /// Returns a client without failover for each known address other than the one in use.
    pub fn fallbacks(&self) -> Vec<Client> {
        self.indexes_except(self.active_index())
            .map(|index| Client { is_fallback: true, ..self.only_at(index) })
            .collect()
    }

    /// Adds addresses to fail over to. Without the cluster's CA, they could not be verified and are not used.
    pub(super) fn with_fallbacks(mut self, addresses: Vec<String>) -> Client {
        if self.access.authority_pem.is_empty() {
            return self;
        }

        let access = Arc::make_mut(&mut self.access);
        for address in addresses {
            if address != access.address && !access.fallbacks.contains(&address) {
                access.fallbacks.push(address);
            }
        }
        self
    }

    /// Opens a TLS connection to any server. Later connections prefer the same address.
    pub(super) async fn dial(&self) -> CliResult<Box<dyn Stream>> {
        if self.access.fallbacks.is_empty() {
            return self.dial_address().await;
        }

        let preferred = self.active_index();
        let others: Vec<_> = self.indexes_except(preferred).map(|index| self.dial_at(index)).collect();
        let (index, stream) = Box::pin(first_success(self.dial_at(preferred), others)).await.map_err(|mut error| {
            error.message += &format!("; also tried {}", self.fallback_addresses().join(", "));
            error
        })?;

        if index != preferred
            && self.active.compare_exchange(preferred, index, Ordering::Relaxed, Ordering::Relaxed).is_ok()
        {
            eprintln!("warning: cannot connect to {}; using {}", self.address_at(preferred), self.address_at(index));
        }
        Ok(stream)
    }

    async fn dial_at(&self, index: usize) -> CliResult<(usize, Box<dyn Stream>)> {
        let client = Client { member: None, ..self.only_at(index) };
        Ok((index, client.dial_address().await?))
    }

    fn only_at(&self, index: usize) -> Client {
        let mut access = (*self.access).clone();
        access.fallbacks.clear();
        if index > 0 {
            access.address = self.address_at(index).to_owned();
            access.tls_server_name = SERVER_NAME.to_owned();
        }

        Client { access: Arc::new(access), active: Arc::default(), idle: None, ..self.clone() }
    }

    fn active_index(&self) -> usize {
        self.active.load(Ordering::Relaxed)
    }

    fn address_at(&self, index: usize) -> &str {
        if index == 0 { &self.access.address } else { &self.access.fallbacks[index - 1] }
    }

    fn indexes_except(&self, excluded: usize) -> impl Iterator<Item = usize> {
        (0..=self.access.fallbacks.len()).filter(move |index| *index != excluded)
    }
}

/// Returns the first success, or else the error of `preferred`. The others start once that has failed or is slow.
pub async fn first_success<T, E, F>(preferred: F, others: Vec<F>) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut preferred = pin!(preferred);
    let mut fallback = pin!(any_success(others));

    let outcome = match timeout(HEAD_START, &mut preferred).await {
        Ok(outcome) => outcome,
        Err(_) => tokio::select! {
            biased;
            outcome = &mut preferred => outcome,
            found = &mut fallback => match found {
                Some(value) => return Ok(value),
                None => return preferred.await,
            },
        },
    };

    match outcome {
        Ok(value) => Ok(value),
        Err(error) => fallback.await.ok_or(error),
    }
}

async fn any_success<T, E, F>(attempts: Vec<F>) -> Option<T>
where
    F: Future<Output = Result<T, E>>,
{
    let mut attempts = FuturesUnordered::from_iter(attempts);
    while let Some(outcome) = attempts.next().await {
        if let Ok(value) = outcome {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use copepod_api::Status;
    use copepod_identity::CaMismatch;

    use super::*;
    use crate::{connection::RestConfig, follow::Wait};

    #[tokio::test]
    async fn another_ca_ends_a_wait_only_at_the_original_server() {
        let fallbacks = vec!["retired:6443".to_owned()];
        let access = RestConfig {
            address: "original:6443".to_owned(),
            fallbacks,
            skips_verification: true,
            ..RestConfig::default()
        };
        let client = Client::new(access).unwrap();

        for (foreign, expected) in [("retired:6443", (true, 3)), ("original:6443", (false, 1))] {
            let mut n_requests = 0;
            let send = async |server: &Client| {
                n_requests += 1;
                if server.address() == foreign {
                    return Err(server.away(&"unknown issuer", Some(CaMismatch::UnknownServerCa)));
                }
                if n_requests == 1 { Err(Status::new(503, "ServiceUnavailable", "no leader").into()) } else { Ok(()) }
            };

            let outcome = Wait::new(&client, "the release").request(send).await;
            assert_eq!((outcome.is_ok(), n_requests), expected, "{foreign}");
        }
    }

    async fn attempt(server: &'static str) -> Result<&'static str, &'static str> {
        match server {
            "up" => Ok(server),
            "silent" => std::future::pending().await,
            "unused" => panic!("a fallback was tried although the preferred server answers"),
            _ => Err(server),
        }
    }

    #[tokio::test]
    async fn other_servers_are_tried_only_if_the_preferred_one_fails_or_is_silent() {
        for (preferred, others, expected) in [
            ("up", ["unused", "unused"], Ok("up")),
            ("refused", ["silent", "up"], Ok("up")),
            ("silent", ["refused", "up"], Ok("up")),
            ("another CA", ["refused", "refused"], Err("another CA")),
        ] {
            assert_eq!(first_success(attempt(preferred), Vec::from(others.map(attempt))).await, expected);
        }
    }
}

//! How often each client has asked a route with a rate limit. It outlives changes of the table.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_base::lock;
use copepod_routes::ClientRateLimit;

/// About 25 MiB. Beyond it, the clients without a request under way are forgotten.
const CLIENTS_MAX: usize = 200_000;

type RouteClient = (String, IpAddr);

#[derive(Clone, Debug, Default)]
pub struct RateLimiter(Arc<Mutex<HashMap<RouteClient, ClientUsage>>>);

#[derive(Debug)]
struct ClientUsage {
    /// When the requests so far would be through at the rate per second, and at that per minute.
    paid_until: [Instant; 2],
    n_active: u32,
}

/// One request under way, until it is dropped.
#[derive(Debug)]
pub struct RateSeat(RateLimiter, RouteClient);

impl RateLimiter {
    /// `None` for a request too many, which does not count. As nginx's `limit_req` with `nodelay`.
    pub fn take(&self, route: &str, client: IpAddr, limit: &ClientRateLimit, now: Instant) -> Option<RateSeat> {
        let (key, mut clients) = ((route.to_owned(), copepod_primitives::cidr::client_key(client)), lock(&self.0));
        if clients.len() == clients.capacity() && !clients.contains_key(&key) {
            let has_room = clients.len() < CLIENTS_MAX;
            clients.retain(|_, usage| usage.n_active > 0 || has_room && usage.paid_until.iter().any(|at| *at > now));
            // Or the next client would cause the same search.
            let n_more = clients.len().min(CLIENTS_MAX.saturating_sub(clients.len()));
            clients.reserve(n_more);
        }
        let usage = clients.entry(key.clone()).or_insert(ClientUsage { paid_until: [now; 2], n_active: 0 });
        let mut paid_until = usage.paid_until;
        for (until, (rate, seconds)) in paid_until.iter_mut().zip([(limit.per_second, 1), (limit.per_minute, 60)]) {
            let period = Duration::from_secs(seconds);
            let Some(share) = period.checked_div(rate) else { continue };
            if until.saturating_duration_since(now) > period * limit.burst_multiplier {
                return None;
            }
            *until = now.max(*until) + share;
        }
        if limit.concurrent > 0 && usage.n_active >= limit.concurrent {
            return None;
        }
        *usage = ClientUsage { paid_until, n_active: usage.n_active + 1 };
        Some(RateSeat(self.clone(), key))
    }
}

impl Drop for RateSeat {
    fn drop(&mut self) {
        lock(&self.0.0).get_mut(&self.1).into_iter().for_each(|usage| usage.n_active -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_passes_and_then_the_rate() {
        let (limiter, start) = (RateLimiter::default(), Instant::now());
        let limit = ClientRateLimit { per_second: 2, burst_multiplier: 5, ..ClientRateLimit::default() };
        let n_passed = |route, last: u8, seconds| {
            let take = || limiter.take(route, [192, 0, 2, last].into(), &limit, start + Duration::from_secs(seconds));
            std::iter::from_fn(take).count()
        };
        assert_eq!([0, 1, 100].map(|seconds| n_passed("a", 1, seconds)), [11, 2, 11]);
        assert_eq!((n_passed("a", 2, 100), n_passed("b", 1, 100)), (11, 11));
    }

    #[test]
    fn clients_that_owe_nothing_are_forgotten() {
        let (limiter, start) = (RateLimiter::default(), Instant::now());
        let limit = ClientRateLimit { per_second: 1, ..ClientRateLimit::default() };
        for number in 0..10_000_u32 {
            limiter.take("a", number.to_be_bytes().into(), &limit, start + Duration::from_secs(number.into())).unwrap();
        }
        assert!(lock(&limiter.0).len() < 10);
    }
}

//! The requests of a route over some time: how many there were, how many failed, and how long they took.

/// The upper bounds of the buckets of response times, in seconds. Gateways report counts by position, and the usage
/// history stores them so: bounds can only be added at the end.
pub const RESPONSE_SECONDS: [f64; 14] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// By `RESPONSE_SECONDS`. The last bucket has the requests that took longer.
pub type ResponseBuckets = [u64; RESPONSE_SECONDS.len() + 1];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    pub requests: u64,
    /// Responses with a status of 500 or more.
    pub errors: u64,
    /// Requests whose client waited for a response, and then left without one.
    pub abandoned: u64,
    pub by_duration: ResponseBuckets,
}

impl RequestCounts {
    pub fn add(&mut self, other: &RequestCounts) {
        self.combine(other, u64::saturating_add);
    }

    /// What was counted since the totals were `earlier`.
    pub fn since(mut self, earlier: &RequestCounts) -> RequestCounts {
        self.combine(earlier, u64::saturating_sub);
        self
    }

    fn combine(&mut self, other: &RequestCounts, operation: fn(u64, u64) -> u64) {
        self.requests = operation(self.requests, other.requests);
        self.errors = operation(self.errors, other.errors);
        self.abandoned = operation(self.abandoned, other.abandoned);
        for (own, other) in self.by_duration.iter_mut().zip(other.by_duration) {
            *own = operation(*own, other);
        }
    }

    /// The seconds within which this share of the requests ended, interpolated within its bucket. Beyond the last bound
    /// it is that bound. `None` if no request was timed.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let n_timed: f64 = self.by_duration.iter().map(|count| *count as f64).sum();
        let mut rank = share * n_timed;
        let mut lower = 0.0;
        for (upper, count) in RESPONSE_SECONDS.into_iter().zip(self.by_duration.map(|count| count as f64)) {
            if count > 0.0 && rank <= count {
                return Some(lower + (upper - lower) * rank / count);
            }
            rank -= count;
            lower = upper;
        }
        (n_timed > 0.0).then_some(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let mut counts = RequestCounts::default();
        assert_eq!(counts.quantile(0.5), None);
        counts.by_duration[0] = 80;
        counts.by_duration[10] = 16;
        counts.by_duration[14] = 4;
        assert_eq!([0.4, 0.88, 0.99].map(|share| counts.quantile(share)), [Some(0.0005), Some(1.75), Some(30.0)]);
    }
}

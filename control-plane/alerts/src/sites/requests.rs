//! Whether too many of a route's recent requests have failed.
//!
//! Requests are cut into stretches, from the newest one backwards. A stretch has at least 30 seconds, and grows until it
//! has a few requests. So a quiet site is judged as surely as a busy one, only later, and no clock's minute matters.

use std::{collections::VecDeque, fmt, ops::RangeInclusive};

use copepod_api::RequestCounts;
use copepod_problems::AlertRule;

const STRETCH_SECONDS: i64 = 30;

/// So many stretches in a row have to be bad, which takes a minute and a half.
const N_STRETCHES: usize = 4;

/// A site that fails and then has no visitors counts as failing for so many seconds.
const KEPT_SECONDS: i64 = 15 * 60;

struct Threshold {
    rule: AlertRule,
    /// The failures that make a stretch bad. Half of it keeps an alert firing.
    percent: u64,
    /// The requests of a stretch.
    requests_min: u64,
}

/// The worse one first.
const THRESHOLDS: [Threshold; 2] = [
    Threshold { rule: AlertRule::SITE_FAILING, percent: 50, requests_min: 2 },
    Threshold { rule: AlertRule::GATEWAY_ERRORS, percent: 5, requests_min: 25 },
];

#[derive(Clone, Copy, Default)]
pub struct RequestFailures {
    requests: u64,
    errors: u64,
    abandoned: u64,
}

impl RequestFailures {
    fn add(&mut self, other: &RequestFailures) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.abandoned = self.abandoned.saturating_add(other.abandoned);
    }

    fn percent(&self) -> f64 {
        100.0 * self.errors.saturating_add(self.abandoned) as f64 / self.requests as f64
    }
}

impl fmt::Display for RequestFailures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [(self.errors, "got a 5xx response"), (self.abandoned, "were given up without a response")];
        let parts: Vec<String> = parts.iter().filter(|(n, _)| *n > 0).map(|(n, what)| format!("{n} {what}")).collect();
        write!(f, "of the last {} requests, {}", self.requests, parts.join(" and "))
    }
}

/// By the second in which they were counted, the oldest first.
#[derive(Default)]
pub struct RecentRequests(VecDeque<(i64, RequestFailures)>);

impl RecentRequests {
    pub fn add(&mut self, counts: Option<&RequestCounts>, now: i64) {
        self.0.retain(|(at, _)| (0..KEPT_SECONDS).contains(&(now - at)));
        if let Some(&RequestCounts { requests, errors, abandoned, .. }) = counts.filter(|counts| counts.requests > 0) {
            self.0.push_back((now, RequestFailures { requests, errors, abandoned }));
        }
    }

    pub fn forget(&mut self, seconds: RangeInclusive<i64>) {
        self.0.retain(|(at, _)| !seconds.contains(at));
    }

    /// The alert that they are worth after the `previous` one, and the requests that show it.
    pub fn verdict(&mut self, previous: Option<AlertRule>) -> Option<(AlertRule, RequestFailures)> {
        for threshold in &THRESHOLDS {
            let (n_stretches, percent) = match previous == Some(threshold.rule) {
                true => (1, threshold.percent as f64 / 2.0),
                false => (N_STRETCHES, threshold.percent as f64),
            };
            let stretches = self.stretches(threshold.requests_min, n_stretches);
            if stretches.len() == n_stretches && stretches.iter().all(|stretch| stretch.percent() >= percent) {
                let mut sum = RequestFailures::default();
                stretches.iter().for_each(|stretch| sum.add(stretch));
                return Some((threshold.rule, sum));
            }
            // What has just been found to be over must not begin a lesser alert.
            if previous == Some(threshold.rule) {
                self.0.clear();
            }
        }
        None
    }

    /// The newest first.
    fn stretches(&self, requests_min: u64, n_max: usize) -> Vec<RequestFailures> {
        let mut samples = self.0.iter().rev().peekable();
        let mut stretches = Vec::new();
        while let Some(&&(end, _)) = samples.peek().filter(|_| stretches.len() < n_max) {
            let mut sum = RequestFailures::default();
            while let Some((_, more)) =
                samples.next_if(|(at, _)| end - at < STRETCH_SECONDS || sum.requests < requests_min)
            {
                sum.add(more);
            }
            stretches.extend((sum.requests >= requests_min).then_some(sum));
        }
        stretches
    }
}

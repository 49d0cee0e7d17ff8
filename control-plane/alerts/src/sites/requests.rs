//! Whether too many of a route's recent requests have failed.
//!
//! Requests are cut into stretches, from the newest one backwards. A stretch has at least 30 seconds, and grows until it
//! has a few requests. So a quiet site is judged as surely as a busy one, only later, and no clock's minute matters.

use std::{collections::VecDeque, fmt, ops::RangeInclusive};

use copepod_api::RequestCounts;
use copepod_problems::AlertRule;

use crate::rules::SITE_PARTLY_FAILING;

const STRETCH_SECONDS: i64 = 30;

/// So many stretches in a row have to be bad, which takes a minute and a half.
const N_STRETCHES: usize = 4;

/// A site that fails and then has no visitors counts as failing for so many seconds.
const KEPT_SECONDS: i64 = 15 * 60;

struct Threshold {
    /// The failures that make a stretch bad. Half of it keeps an alert firing.
    percent: f64,
    /// The requests of a stretch.
    requests_min: u64,
}

const CRITICAL: Threshold = Threshold { percent: 50.0, requests_min: 2 };
const WARNING: Threshold = Threshold { percent: 5.0, requests_min: 25 };

/// A site whose pods are back after an outage, and answer with errors. This keeps `SiteDown` firing, and waits so that
/// a slow start is no second alert.
const STILL_FAILING: AlertRule = AlertRule { wait: N_STRETCHES as i64 * STRETCH_SECONDS, ..AlertRule::SITE_FAILING };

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

#[derive(Default)]
pub struct RecentRequests {
    /// By the second in which they were counted, the oldest first.
    samples: VecDeque<(i64, RequestFailures)>,
    /// Whether the site was down, and most requests have failed since.
    is_recovering: bool,
}

impl RecentRequests {
    pub fn add(&mut self, counts: Option<&RequestCounts>, now: i64) {
        self.samples.retain(|(at, _)| (0..KEPT_SECONDS).contains(&(now - at)));
        if let Some(&RequestCounts { requests, errors, abandoned, .. }) = counts.filter(|counts| counts.requests > 0) {
            self.samples.push_back((now, RequestFailures { requests, errors, abandoned }));
        }
    }

    /// Leaves out a time in which the site had no ready pod.
    pub fn forget(&mut self, seconds: RangeInclusive<i64>) {
        self.samples.retain(|(at, _)| !seconds.contains(at));
        self.is_recovering |= seconds.end() - seconds.start() >= AlertRule::SITE_DOWN.wait;
    }

    /// Returns the stage of `SiteFailing` that follows the `previous` one, and the requests that show it.
    pub fn verdict(&mut self, previous: Option<AlertRule>) -> Option<(AlertRule, RequestFailures)> {
        let was_critical = previous == Some(AlertRule::SITE_FAILING);
        let critical = match was_critical {
            true => self.failures(CRITICAL.requests_min, 1, CRITICAL.percent / 2.0),
            false => self.bad_stretches(&CRITICAL, N_STRETCHES),
        };
        if let Some(failures) = critical {
            self.is_recovering = false;
            return Some((AlertRule::SITE_FAILING, failures));
        }

        let has_fired = was_critical || previous == Some(SITE_PARTLY_FAILING);
        let since_outage = self.bad_stretches(&CRITICAL, 1).filter(|_| self.is_recovering && !has_fired);
        self.is_recovering = since_outage.is_some();
        if let Some(failures) = since_outage {
            return Some((STILL_FAILING, failures));
        }

        // What has just been found to be over must not prolong the warning.
        if was_critical && let Some(&(end, _)) = self.samples.back() {
            self.samples.retain(|(at, _)| end - at < STRETCH_SECONDS);
        }
        let warning = if has_fired { self.lasting_warning() } else { self.new_warning() };
        if has_fired && warning.is_none() {
            self.samples.clear();
        }
        warning.map(|failures| (SITE_PARTLY_FAILING, failures))
    }

    /// A site that is about to be critical gets one notification instead of two.
    fn new_warning(&self) -> Option<RequestFailures> {
        let is_nearly_critical = self.bad_stretches(&CRITICAL, N_STRETCHES - 1).is_some();
        self.bad_stretches(&WARNING, N_STRETCHES).filter(|_| !is_nearly_critical)
    }

    /// After the critical stage, there may be too few requests for a stretch of the warning.
    fn lasting_warning(&self) -> Option<RequestFailures> {
        let has_enough = !self.stretches(WARNING.requests_min, 1).is_empty();
        let requests_min = if has_enough { WARNING.requests_min } else { CRITICAL.requests_min };
        self.failures(requests_min, 1, WARNING.percent / 2.0)
    }

    fn bad_stretches(&self, threshold: &Threshold, n_stretches: usize) -> Option<RequestFailures> {
        self.failures(threshold.requests_min, n_stretches, threshold.percent)
    }

    /// Returns the sum of the newest stretches, if each has at least `percent` failures.
    fn failures(&self, requests_min: u64, n_stretches: usize, percent: f64) -> Option<RequestFailures> {
        let stretches = self.stretches(requests_min, n_stretches);
        if stretches.len() < n_stretches || stretches.iter().any(|stretch| stretch.percent() < percent) {
            return None;
        }

        let mut sum = RequestFailures::default();
        stretches.iter().for_each(|stretch| sum.add(stretch));
        Some(sum)
    }

    /// The newest first.
    fn stretches(&self, requests_min: u64, n_max: usize) -> Vec<RequestFailures> {
        let mut samples = self.samples.iter().rev().peekable();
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

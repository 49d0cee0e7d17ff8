//! How long requests wait for a Service that has lost its last ready pod.
//!
//! A workload with a volume stops its old pod before it starts the new one. The gateway knows no workloads, and tells such a
//! replacement from a failure by the endpoints: a pod terminates, or one appears that was not there before. All limits count from
//! the loss, not from a request, so a site that stays down fails at once.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use copepod_routes::Backend;

/// Enough for an application to stop, and to start and pass its first probe. Browsers and most clients wait longer.
const REPLACEMENT_MAX: Duration = Duration::from_secs(20);

/// Without any sign of a new pod: enough for one to get its address, or for a crashed container to be restarted.
const GAP_MAX: Duration = Duration::from_secs(5);

/// Most pods that terminate close their port within this time, and lose the requests that have just arrived.
const CLOSING: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub struct BackendOutage {
    since: Instant,
    /// The pods that have stopped being ready without terminating.
    failed: Vec<SocketAddr>,
    is_replacement: bool,
    /// No request waits beyond this.
    pub holds_until: Instant,
}

impl BackendOutage {
    /// The outage of a backend that has changed from `before` to `backend`.
    pub fn after(
        before: &Backend,
        ongoing: Option<&BackendOutage>,
        backend: &Backend,
        now: Instant,
    ) -> Option<BackendOutage> {
        let has_ready = |backend: &Backend| !backend.endpoints.is_empty() && !backend.is_terminating;
        if has_ready(backend) || backend.external.is_some() || backend.fault.is_some() {
            return None;
        }
        let begun = || BackendOutage {
            since: now,
            failed: before.endpoints.clone(),
            is_replacement: false,
            holds_until: now + GAP_MAX,
        };
        let mut outage = ongoing.cloned().or_else(|| has_ready(before).then(begun))?;
        if backend.is_terminating {
            // A successor may get the same address.
            outage.failed.clear();
        }
        let is_replacement = backend.is_terminating || backend.unready.iter().any(|pod| !outage.failed.contains(pod));
        if is_replacement {
            outage.holds_until = outage.since + REPLACEMENT_MAX;
        } else if outage.is_replacement {
            outage.holds_until = outage.holds_until.min(now + GAP_MAX);
        }
        Some(BackendOutage { is_replacement, ..outage })
    }

    /// From when on a pod that terminates gets requests again.
    pub fn closing_ends(&self) -> Instant {
        self.since + CLOSING
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps are `SECOND STATE POD`. Returns until which second requests are held after each.
    fn holds(steps: &[&str]) -> Vec<Option<u64>> {
        let start = Instant::now();
        let mut before = Backend::default();
        let mut outage = None;
        let step = |line: &&str| {
            let words: Vec<&str> = line.split(' ').collect();
            let pods = words[2..].iter().map(|port| SocketAddr::from(([10, 0, 0, 1], port.parse().unwrap()))).collect();
            let backend = match words[1] {
                "unready" => Backend { unready: pods, ..Backend::default() },
                state => Backend { endpoints: pods, is_terminating: state == "terminating", ..Backend::default() },
            };
            let now = start + Duration::from_secs(words[0].parse().unwrap());
            outage = BackendOutage::after(&before, outage.as_ref(), &backend, now);
            before = backend;
            outage.as_ref().map(|outage| (outage.holds_until - start).as_secs())
        };
        steps.iter().map(step).collect()
    }

    #[test]
    fn a_replacement_is_waited_for_and_a_failure_hardly() {
        let replaced = holds(&["0 ready 1", "0 terminating 1", "1 none", "2 unready 1", "9 ready 1"]);
        assert_eq!(replaced, [None, Some(20), Some(6), Some(20), None]);
        assert_eq!(holds(&["0 ready 1", "0 unready 1", "4 unready 1"]), [None, Some(5), Some(5)]);
        assert_eq!(holds(&["0 ready 1", "0 none", "1 unready 2"]), [None, Some(5), Some(20)]);
    }

    #[test]
    fn a_site_that_stays_down_or_was_never_up_holds_nothing() {
        assert_eq!(holds(&["0 none", "1 unready 1", "2 terminating 1"]), [None; 3]);
        let crashing = holds(&["0 ready 1", "0 terminating 1", "60 unready 2", "70 none", "80 unready 3"]);
        assert_eq!(crashing[1..], [Some(20); 4]);
    }
}

//! When a new pod of a site without a health check may take over.
//!
//! An open port does not show that a site works: a proxy in the image may respond with 502 until the application is up.
//! A status below 500 cannot simply be required either, because some sites never give one for their path, and a failing
//! site must accept a fix. So the new pod is compared with the site's other pods, and waits only while one of them does
//! better. After the first pass, only the port is probed for the rest of the pod's life.
//!
//! Only a pod that brings a new template can wait indefinitely, which fails its rollout. The pods of a rollback, drain
//! or scale-up get time to warm up, and then become ready whatever they respond.

use copepod_api::{
    pod::site_check,
    time::{SignedDuration, Timestamp},
};
use k8s_openapi::api::core::v1::Pod;

use crate::time::later;

/// The longest that a container waits if its pod is no takeover. It is below the 90 s after which a release is rolled back.
const WARM_UP_MAX: SignedDuration = SignedDuration::from_secs(60);

/// How long the old pods must fail before a failing pod replaces them, so that one bad response decides nothing.
const OLD_FAILURE_MIN: SignedDuration = SignedDuration::from_secs(5);

/// The same once an old pod has been seen to work. It outlasts a restart of that pod or of its database.
const OLD_OUTAGE_MIN: SignedDuration = SignedDuration::from_secs(60);

/// The state of a container's check. It lasts across restarts of the container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SiteCheck {
    #[default]
    Untried,
    Failing {
        message: String,
        /// When an old pod last worked, or else the time of the first failure.
        since: Timestamp,
        has_old_pod_worked: bool,
    },
    Passed,
}

/// What one round of requests has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteComparison {
    /// The site has no other pod, or no route.
    Alone,
    Works,
    Fails {
        /// The request, and the response or its absence.
        what: String,
        old_pod_works: bool,
    },
}

impl SiteCheck {
    /// Returns the state after a comparison, for a container that has been running since `started`.
    pub fn after(&self, comparison: SiteComparison, pod: &Pod, started: Timestamp, now: Timestamp) -> SiteCheck {
        let SiteComparison::Fails { what, old_pod_works } = comparison else { return SiteCheck::Passed };

        let (since, has_old_pod_worked) = match self {
            SiteCheck::Failing { since, has_old_pod_worked, .. } if !old_pod_works => (*since, *has_old_pod_worked),
            _ => (now, old_pod_works),
        };
        let waits = if site_check::is_takeover(pod) {
            now < later(since, if has_old_pod_worked { OLD_OUTAGE_MIN } else { OLD_FAILURE_MIN })
        } else {
            old_pod_works && now < later(started, WARM_UP_MAX)
        };
        if !waits {
            return SiteCheck::Passed;
        }

        let message = if has_old_pod_worked {
            format!("{what}, unlike in an old pod; if that is intended, add a `healthcheck`")
        } else {
            what
        };
        SiteCheck::Failing { message, since, has_old_pod_worked }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the second at which a pod that always fails becomes ready, within an hour.
    fn ready_at(is_takeover: bool, old_pod_works: impl Fn(i64) -> bool) -> Option<i64> {
        let annotations = is_takeover.then(|| json!({site_check::TAKEOVER_ANNOTATION: "true"}));
        let pod: Pod = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();

        let mut check = SiteCheck::Untried;
        (0..3600).find(|second| {
            let comparison = SiteComparison::Fails { what: String::new(), old_pod_works: old_pod_works(*second) };
            check = check.after(comparison, &pod, Timestamp::UNIX_EPOCH, Timestamp::from_second(*second).unwrap());
            check == SiteCheck::Passed
        })
    }

    #[test]
    fn a_failing_release_never_replaces_a_pod_that_mostly_works() {
        assert_eq!(ready_at(true, |_| true), None);
        assert_eq!(ready_at(true, |second| second % 2 == 1), None);
        assert_eq!(ready_at(true, |second| !(100..150).contains(&second)), None);
    }

    #[test]
    fn a_failing_release_replaces_pods_that_fail_too() {
        assert_eq!(ready_at(true, |_| false), Some(5));
        assert_eq!(ready_at(true, |second| second <= 100), Some(160));
    }

    #[test]
    fn other_pods_wait_for_at_most_a_minute() {
        assert_eq!(ready_at(false, |_| true), Some(60));
        assert_eq!(ready_at(false, |_| false), Some(0));
    }

    #[test]
    fn a_pod_that_works_or_is_alone_passes_at_once() {
        let now = Timestamp::UNIX_EPOCH;
        let failing = SiteCheck::Failing { message: String::new(), since: now, has_old_pod_worked: true };
        for comparison in [SiteComparison::Works, SiteComparison::Alone] {
            assert_eq!(failing.after(comparison, &Pod::default(), now, now), SiteCheck::Passed);
        }
    }
}

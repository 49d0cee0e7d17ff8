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
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use crate::time::later;

/// The longest that a container waits if its pod is no takeover. It is below the 90 s after which a release is rolled back.
const WARM_UP_MAX: SignedDuration = SignedDuration::from_secs(60);

/// How long the old pods must fail before a failing pod replaces them, so that one bad response decides nothing.
const OLD_FAILURE_MIN: SignedDuration = SignedDuration::from_secs(5);

/// The same once an old pod has been seen to work. It outlasts a restart of that pod or of its database.
const OLD_OUTAGE_MIN: SignedDuration = SignedDuration::from_secs(60);

/// The state of a container's check. It lasts across restarts of the container, the agent and the machine.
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
    /// The site has no route, or no other ready pod while this one is not held.
    Alone,
    Works,
    Fails {
        /// The request, and the response or its absence.
        what: String,
        old_pod_works: bool,
        /// When the requests to the old pods were sent.
        old_asked_at: Timestamp,
    },
}

impl SiteCheck {
    /// Returns the state of a container according to the last status that an earlier agent has reported.
    pub fn recovered(status: &PodStatus, container: &str, now: Timestamp) -> SiteCheck {
        if site_check::passed(status).any(|name| name == container) {
            return SiteCheck::Passed;
        }

        let type_ = site_check::condition_type(container);
        match status.conditions.iter().flatten().find(|condition| condition.type_ == type_) {
            // A failure lasts only for seconds unless an old pod has worked.
            Some(failure) => SiteCheck::Failing {
                message: failure.message.clone().unwrap_or_default(),
                since: now,
                has_old_pod_worked: true,
            },
            None => SiteCheck::Untried,
        }
    }

    /// Returns whether the check continues even if no old pod is ready, because one may only be restarting.
    pub fn is_held(&self, pod: &Pod) -> bool {
        site_check::is_takeover(pod) && matches!(self, SiteCheck::Failing { has_old_pod_worked: true, .. })
    }

    /// Returns the state after a comparison, for a container that has been running since `started`.
    pub fn after(&self, comparison: SiteComparison, pod: &Pod, started: Timestamp, now: Timestamp) -> SiteCheck {
        let SiteComparison::Fails { what, old_pod_works, old_asked_at } = comparison else { return SiteCheck::Passed };

        let (since, has_old_pod_worked) = match self {
            _ if old_pod_works => (now, true),
            // After a reboot, the old pods start at about the same time as this container.
            SiteCheck::Failing { since, has_old_pod_worked, .. } => (started.max(*since), *has_old_pod_worked),
            SiteCheck::Untried | SiteCheck::Passed => (old_asked_at, false),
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

    fn pod(is_takeover: bool) -> Pod {
        let annotations = is_takeover.then(|| json!({site_check::TAKEOVER_ANNOTATION: "true"}));
        serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap()
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn fails(old_pod_works: bool, second: i64) -> SiteComparison {
        SiteComparison::Fails { what: String::new(), old_pod_works, old_asked_at: at(second) }
    }

    /// Returns the second at which a pod that always fails becomes ready, within an hour.
    fn ready_at(is_takeover: bool, old_pod_works: impl Fn(i64) -> bool) -> Option<i64> {
        let pod = pod(is_takeover);
        let mut check = SiteCheck::Untried;
        (0..3600).find(|second| {
            check = check.after(fails(old_pod_works(*second), *second), &pod, at(0), at(*second));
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
    fn old_pods_that_time_out_are_not_asked_twice() {
        assert_eq!(SiteCheck::Untried.after(fails(false, 30), &pod(true), at(0), at(60)), SiteCheck::Passed);
    }

    #[test]
    fn a_failing_release_stays_held_while_the_old_pods_start_after_a_reboot() {
        let condition = |name, status| json!({"type": site_check::condition_type(name), "status": status});
        let status = json!({"conditions": [condition("web", "False"), condition("admin", "True")]});
        let status: PodStatus = serde_json::from_value(status).unwrap();
        assert_eq!(SiteCheck::recovered(&status, "admin", at(0)), SiteCheck::Passed);
        assert_eq!(SiteCheck::recovered(&status, "other", at(0)), SiteCheck::Untried);

        let check = SiteCheck::recovered(&status, "web", at(0));
        assert!(check.is_held(&pod(true)) && !check.is_held(&pod(false)));

        let after = |second| check.after(fails(false, second), &pod(true), at(100), at(second));
        assert!(after(159).is_held(&pod(true)));
        assert_eq!(after(160), SiteCheck::Passed);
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

//! How fast a target may be scaled up and down.

use std::collections::VecDeque;

use copepod_api::{Timestamp, k8s_openapi::api::autoscaling::v2::HPAScalingRules};

use crate::time;

/// How long a target keeps the size that load has required, in seconds: the default of Kubernetes'
/// `--horizontal-pod-autoscaler-downscale-stabilization`.
const DOWNSCALE_STABILIZATION: i64 = 300;

/// The longest period of a policy, in seconds (`autoscaling/v2`).
const PERIOD_MAX: i64 = 1800;

/// By how much a size may change in a period.
#[derive(Clone, Copy, Debug)]
struct Policy {
    is_percent: bool,
    value: i64,
    period: i64,
}

#[derive(Debug)]
enum SelectPolicy {
    /// The policy that allows the largest change.
    Max,
    Min,
    /// No change at all.
    None,
}

#[derive(Debug)]
pub struct ScalingRules {
    /// For how long earlier recommendations count, in seconds.
    window: i64,
    policies: Vec<Policy>,
    select: SelectPolicy,
}

impl ScalingRules {
    pub fn for_scale_up(stated: Option<&HPAScalingRules>) -> ScalingRules {
        let pods = Policy { is_percent: false, value: 4, period: 15 };
        ScalingRules::of(stated, 0, &[pods, Policy { is_percent: true, value: 100, period: 15 }])
    }

    pub fn for_scale_down(stated: Option<&HPAScalingRules>) -> ScalingRules {
        ScalingRules::of(stated, DOWNSCALE_STABILIZATION, &[Policy { is_percent: true, value: 100, period: 15 }])
    }

    fn of(stated: Option<&HPAScalingRules>, window: i64, policies: &[Policy]) -> ScalingRules {
        let own = stated.and_then(|rules| rules.policies.as_ref()).filter(|policies| !policies.is_empty());
        let own = own.map(|own| {
            let policy = |policy: &copepod_api::k8s_openapi::api::autoscaling::v2::HPAScalingPolicy| Policy {
                is_percent: policy.type_ == "Percent",
                value: policy.value.into(),
                period: i64::from(policy.period_seconds).min(PERIOD_MAX),
            };
            own.iter().map(policy).collect()
        });
        ScalingRules {
            window: stated.and_then(|rules| rules.stabilization_window_seconds).map_or(window, i64::from),
            policies: own.unwrap_or_else(|| policies.to_vec()),
            select: match stated.and_then(|rules| rules.select_policy.as_deref()) {
                Some("Disabled") => SelectPolicy::None,
                Some("Min") => SelectPolicy::Min,
                _ => SelectPolicy::Max,
            },
        }
    }
}

/// What is remembered of an autoscaler. It is not worth a write: a new leader treats the current size as the
/// recommended one.
#[derive(Debug, Default)]
pub struct ScalingHistory {
    /// By how much the autoscaler has changed the size, and when. Policies do not limit or count what others change.
    steps: VecDeque<(Timestamp, i64)>,
    /// The old and the new size of the last plan. It becomes a step once the target has the new size, because a plan can
    /// be refused or computed twice.
    planned: Option<(i32, i32)>,
    recommendations: VecDeque<(Timestamp, i32)>,
}

impl ScalingHistory {
    /// Records the current size of the target.
    pub fn record_size(&mut self, size: i32, now: Timestamp) {
        if self.recommendations.is_empty() {
            self.recommendations.push_back((now, size));
        }

        if let Some((old, new)) = self.planned.take()
            && new == size
        {
            self.steps.push_back((now, i64::from(new) - i64::from(old)));
        }

        self.steps.retain(|(at, _)| time::after(*at, PERIOD_MAX) > now);
    }

    /// Records that the autoscaler is about to change the size.
    pub fn record_plan(&mut self, old: i32, new: i32) {
        self.planned = Some((old, new));
    }

    /// The size that the target would have without the autoscaler's steps of the last `period` seconds.
    fn size_before(&self, size: i32, period: i64, now: Timestamp) -> i64 {
        let recent = self.steps.iter().filter(|(at, _)| time::after(*at, period) > now);
        i64::from(size) - recent.map(|(_, change)| change).sum::<i64>()
    }

    /// The size after stabilization: a target grows only to the lowest recent recommendation, and shrinks only to the
    /// highest.
    pub fn stabilized(
        &mut self,
        recommended: i32,
        size: i32,
        growth: &ScalingRules,
        shrinking: &ScalingRules,
        now: Timestamp,
    ) -> i32 {
        self.recommendations.push_back((now, recommended));
        let longest = growth.window.max(shrinking.window);
        while self.recommendations.len() > 1
            && self.recommendations.front().is_some_and(|(at, _)| time::after(*at, longest) < now)
        {
            self.recommendations.pop_front();
        }
        let lately = |window| {
            let is_late = move |at| time::after(at, window) > now;
            self.recommendations.iter().filter(move |(at, _)| is_late(*at)).map(|(_, wish)| *wish)
        };
        let least = lately(growth.window).min().unwrap_or(recommended).min(recommended);
        let most = lately(shrinking.window).max().unwrap_or(recommended).max(recommended);
        size.max(least).min(most)
    }

    /// The largest size that the rules allow now.
    pub fn largest(&self, size: i32, rules: &ScalingRules, now: Timestamp) -> i32 {
        let allowed = rules.policies.iter().map(|policy| {
            let before = self.size_before(size, policy.period, now);
            match policy.is_percent {
                true => before.saturating_mul(100 + policy.value).saturating_add(99) / 100,
                false => before.saturating_add(policy.value),
            }
        });
        let allowed = match rules.select {
            SelectPolicy::Max => allowed.max(),
            SelectPolicy::Min => allowed.min(),
            SelectPolicy::None => None,
        };
        allowed.map_or(size, |allowed| i32::try_from(allowed).unwrap_or(i32::MAX).max(size))
    }

    /// The smallest size that the rules allow now.
    pub fn smallest(&self, size: i32, rules: &ScalingRules, now: Timestamp) -> i32 {
        let allowed = rules.policies.iter().map(|policy| {
            let before = self.size_before(size, policy.period, now);
            match policy.is_percent {
                true => before.saturating_mul((100 - policy.value).max(0)) / 100,
                false => (before - policy.value).max(0),
            }
        });
        let allowed = match rules.select {
            SelectPolicy::Max => allowed.min(),
            SelectPolicy::Min => allowed.max(),
            SelectPolicy::None => None,
        };
        allowed.map_or(size, |allowed| i32::try_from(allowed).unwrap_or(i32::MAX).min(size))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn rules(stated: Value) -> HPAScalingRules {
        serde_json::from_value(stated).unwrap()
    }

    #[test]
    fn a_target_grows_at_once_and_shrinks_when_it_was_too_large_for_a_while() {
        let (growth, shrinking) = (ScalingRules::for_scale_up(None), ScalingRules::for_scale_down(None));
        let mut past = ScalingHistory::default();
        past.record_size(5, at(0));
        let mut stabilized =
            |recommended, size, second| past.stabilized(recommended, size, &growth, &shrinking, at(second));
        assert_eq!(stabilized(2, 5, 2), 5, "what was found counts as wished");
        assert_eq!(stabilized(8, 5, 10), 8);
        assert_eq!(stabilized(2, 8, 20), 8);
        assert_eq!(stabilized(3, 8, 305), 8);
        assert_eq!(stabilized(2, 8, 310), 3, "the most of the last five minutes");
        assert_eq!(stabilized(2, 3, 605), 2);
    }

    #[test]
    fn a_window_of_growth_holds_back_a_short_rise() {
        let growth = ScalingRules::for_scale_up(Some(&rules(json!({"stabilizationWindowSeconds": 60}))));
        let shrinking = ScalingRules::for_scale_down(Some(&rules(json!({"stabilizationWindowSeconds": 0}))));
        let mut past = ScalingHistory::default();
        past.record_size(2, at(0));
        let mut stabilized =
            |recommended, size, second| past.stabilized(recommended, size, &growth, &shrinking, at(second));
        assert_eq!(stabilized(6, 2, 30), 2);
        assert_eq!(stabilized(5, 2, 60), 5);
        assert_eq!(stabilized(1, 5, 61), 1);
    }

    #[test]
    fn policies_count_only_the_steps_that_the_autoscaler_took() {
        let two_pods = rules(json!({"policies": [{"type": "Pods", "value": 2, "periodSeconds": 600}]}));
        let growth = ScalingRules::for_scale_up(Some(&two_pods));
        let shrinking = ScalingRules::for_scale_down(Some(&two_pods));
        let mut past = ScalingHistory::default();
        past.record_size(3, at(0));

        past.record_size(7, at(2));
        assert_eq!(past.largest(7, &growth, at(2)), 9, "a manual change uses up nothing");
        assert_eq!(past.smallest(7, &shrinking, at(2)), 5, "and it allows no larger step back");

        past.record_plan(7, 9);
        past.record_size(7, at(4));
        assert_eq!(past.largest(7, &growth, at(4)), 9, "a refused plan uses up nothing");

        past.record_plan(7, 9);
        past.record_size(9, at(6));
        past.record_size(1, at(8));
        assert_eq!(past.largest(1, &growth, at(8)), 1, "a manual change does not undo a step");
        assert_eq!(past.largest(1, &growth, at(606)), 3);
    }

    #[test]
    fn in_a_period_a_size_changes_by_what_the_policies_allow() {
        let mut past = ScalingHistory::default();
        past.record_size(3, at(0));
        let growth = ScalingRules::for_scale_up(None);
        assert_eq!(past.largest(3, &growth, at(1)), 7, "four more are more than twice as many");
        past.record_plan(3, 7);
        past.record_size(7, at(2));
        assert_eq!(past.largest(7, &growth, at(16)), 7);
        assert_eq!(past.largest(7, &growth, at(17)), 14);
        let policies = json!([
            {"type": "Pods", "value": 1, "periodSeconds": 60}, {"type": "Percent", "value": 50, "periodSeconds": 10},
        ]);
        let least = rules(json!({"policies": policies, "selectPolicy": "Min"}));
        assert_eq!(
            past.largest(7, &ScalingRules::for_scale_up(Some(&least)), at(20)),
            7,
            "it has grown by four within a minute"
        );
        assert_eq!(past.largest(7, &ScalingRules::for_scale_up(Some(&least)), at(62)), 8);
        assert_eq!(past.smallest(7, &ScalingRules::for_scale_down(Some(&least)), at(62)), 6);
        let most = rules(json!({"policies": policies}));
        assert_eq!(past.smallest(7, &ScalingRules::for_scale_down(Some(&most)), at(62)), 3);
        assert_eq!(past.smallest(7, &ScalingRules::for_scale_down(None), at(62)), 0);
        let never = rules(json!({"selectPolicy": "Disabled"}));
        let (largest, smallest) =
            (ScalingRules::for_scale_up(Some(&never)), ScalingRules::for_scale_down(Some(&never)));
        assert_eq!((past.largest(7, &largest, at(62)), past.smallest(7, &smallest, at(62))), (7, 7));
    }
}

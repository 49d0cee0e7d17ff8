//! How many pods a load requires.

use copepod_api::{Quantity, k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscalerBehavior};

use super::pod_loads::{PodLoad, PodLoads};

/// How far a load may be from its target before anything is scaled: Kubernetes' default.
const TOLERANCE: f64 = 0.1;

/// By what share of its target a load may be above or below it.
#[derive(Clone, Copy)]
pub struct Tolerance {
    above: f64,
    below: f64,
}

impl Tolerance {
    pub fn of(behavior: Option<&HorizontalPodAutoscalerBehavior>) -> Tolerance {
        let stated = |rules: Option<&copepod_api::k8s_openapi::api::autoscaling::v2::HPAScalingRules>| {
            let stated = rules.and_then(|rules| rules.tolerance.as_ref());
            stated.and_then(|text| Quantity::parse(&text.0).ok()).map_or(TOLERANCE, |share| share.milli() as f64 / 1e3)
        };
        Tolerance {
            above: stated(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
            below: stated(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        }
    }
}

/// The usage of all pods, and the target for all of them.
#[derive(Clone, Copy)]
struct Sum {
    taken: u128,
    aim: u128,
}

impl Sum {
    fn of(loads: &[PodLoad], percent: u64) -> Sum {
        let sum = |field: fn(&PodLoad) -> u64| loads.iter().map(|load| u128::from(field(load))).sum::<u128>();
        Sum { taken: sum(|load| load.taken) * 100, aim: sum(|load| load.requested) * u128::from(percent) }
    }

    fn is_above(self) -> bool {
        self.taken > self.aim
    }

    fn is_below(self) -> bool {
        self.taken < self.aim
    }

    fn is_within(self, tolerance: Tolerance) -> bool {
        let ratio = self.taken as f64 / self.aim as f64;
        (1.0 - tolerance.below..=1.0 + tolerance.above).contains(&ratio)
    }
}

/// How many pods would have the target load, given the load of `current` pods. `None` while no pod is measured.
///
/// Pods whose usage is unknown, and those that do not serve yet, count as whatever makes the change smaller.
pub fn replicas(loads: &PodLoads, percent: u64, current: i32, tolerance: Tolerance) -> Option<i32> {
    if loads.counted.is_empty() {
        return (!loads.measured.is_empty()).then_some(current);
    }
    let known = Sum::of(&loads.counted, percent);
    let mut all = loads.counted.clone();
    if known.is_above() {
        all.extend(loads.unready.iter().chain(&loads.missing));
    } else if known.is_below() {
        let busy = |load: &PodLoad| PodLoad { taken: load.requested.saturating_mul(percent.max(100)) / 100, ..*load };
        all.extend(loads.missing.iter().map(busy));
    }
    let sum = Sum::of(&all, percent);
    if sum.is_within(tolerance) || known.is_above() != sum.is_above() {
        return Some(current);
    }
    let wanted = (sum.taken * all.len() as u128).div_ceil(sum.aim);
    let wanted = i32::try_from(wanted).unwrap_or(i32::MAX);
    // Pods that are not created yet are not among those that were measured.
    Some(if sum.is_above() { wanted.max(current) } else { wanted.min(current) })
}

/// How many pods would bring a value to `aim`, if it falls as it is shared by more than the `n_sharing` pods of now.
pub fn replicas_for_value(value: u64, aim: u128, n_sharing: usize, current: i32, tolerance: Tolerance) -> i32 {
    let sum = Sum { taken: value.into(), aim };
    if current > 0 && sum.is_within(tolerance) {
        return current;
    }
    i32::try_from((sum.taken * n_sharing as u128).div_ceil(aim)).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads(counted: &[u64], unready: usize, missing: usize) -> PodLoads {
        let load = |taken| PodLoad { taken, requested: 100 };
        PodLoads {
            measured: counted.iter().copied().map(load).collect(),
            counted: counted.iter().copied().map(load).collect(),
            unready: vec![load(0); unready],
            missing: vec![load(0); missing],
        }
    }

    /// Each has 100, and is to take 50.
    fn wanted(counted: &[u64], unready: usize, missing: usize) -> Option<i32> {
        let current = (counted.len() + unready + missing) as i32;
        replicas(&loads(counted, unready, missing), 50, current, Tolerance::of(None))
    }

    #[test]
    fn as_many_as_share_the_load() {
        assert_eq!(wanted(&[100, 100], 0, 0), Some(4));
        assert_eq!(wanted(&[100, 101], 0, 0), Some(5), "one more for whatever is left");
        assert_eq!(wanted(&[10, 10, 10], 0, 0), Some(1));
        assert_eq!(wanted(&[0, 0], 0, 0), Some(0));
        assert_eq!(wanted(&[], 1, 2), None);
    }

    #[test]
    fn a_load_that_is_about_right_changes_nothing() {
        assert_eq!([45, 50, 55].map(|load| wanted(&[load, load], 0, 0)), [Some(2); 3]);
        assert_eq!([44, 56].map(|load| wanted(&[load; 20], 0, 0)), [Some(18), Some(23)]);
    }

    #[test]
    fn pods_that_are_on_their_way_take_part_of_a_rise() {
        assert_eq!(wanted(&[100], 0, 0), Some(2));
        assert_eq!(wanted(&[100], 1, 0), Some(2), "the second will do");
        assert_eq!(wanted(&[100], 3, 0), Some(4), "four are too many, but that is no reason to stop one");
        assert_eq!(wanted(&[200], 1, 1), Some(4));
    }

    #[test]
    fn pods_of_which_nothing_is_known_may_be_busy_when_the_load_falls() {
        assert_eq!(wanted(&[10, 10], 0, 0), Some(1));
        assert_eq!(wanted(&[10, 10], 0, 2), Some(4));
        assert_eq!(wanted(&[10, 10, 10, 10], 1, 1), Some(3), "and those that are not ready are not");
    }

    #[test]
    fn pods_that_are_still_to_be_made_are_not_made_fewer() {
        let two_of_ten = loads(&[100, 100], 0, 0);
        assert_eq!(replicas(&two_of_ten, 50, 10, Tolerance::of(None)), Some(10));
    }
}

//! Classifies the pods of a set by the counts that the store keeps.
//!
//! Most calls follow a change of one pod, and end with a status that has other numbers, or with new pods. For that,
//! thousands of pods need not be examined one by one.

use copepod_api::{Timestamp, TypedObject, resource::PODS, rollouts, selector::LabelSelector};
use copepod_store::View;

use super::{ClassifiedPods, ReplicaKind, has_all, template_labels};

/// What `ClassifiedPods::classify` says about the pods of a set. `None` where single pods matter: some have to be
/// adopted, released, replaced or deleted, or wait for `minReadySeconds`.
pub fn classify<S: ReplicaKind>(
    view: &View,
    set: &TypedObject<S>,
    selector: &LabelSelector,
    wanted: usize,
    now: Timestamp,
) -> Option<ClassifiedPods<'static>> {
    let ready_is_available = set.min_ready_seconds().unwrap_or(0) <= 0;
    let (template_labels, min_uptime) = (template_labels(set), set.template().map_or(0, rollouts::min_uptime));
    let mut pods = ClassifiedPods::default();
    for (labels, state, count) in view.pod_counts(set.uid()) {
        if !selector.matches(labels) || state.is_to_be_replaced || state.is_ready && !ready_is_available {
            return None;
        }
        if state.has_ended {
            continue;
        }
        if state.is_terminating {
            pods.counts.terminating += count;
            continue;
        }
        let when = |is_so: bool| if is_so { count } else { 0 };
        pods.counts.all += count;
        pods.counts.fully_labeled += when(has_all(labels, &template_labels));
        pods.counts.ready += when(state.is_ready);
        let uptime_due = rollouts::uptime_due(state.running_since, min_uptime, now);
        pods.counts.available += when(state.is_ready && uptime_due.is_none());
        pods.next_change = [pods.next_change, uptime_due].into_iter().flatten().min();
    }
    pods.kept_available = pods.counts.available;
    pods.n_kept = pods.counts.all;
    let has_adopted = || view.orphans(&PODS, set.key().namespace(), selector).next().is_some();
    (pods.n_kept <= wanted && !has_adopted()).then_some(pods)
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::Pod},
        selector::LabelSelector,
    };
    use proptest::prelude::*;

    use super::*;
    use crate::{controller_refs::ClaimedObjects, fixture::ControllerFixture};

    proptest! {
        #[test]
        fn counts_say_what_a_look_at_each_pod_says(
            pods in prop::collection::vec((0..8_u8, 0..6_u8), 0..7),
            wanted in 0..5_usize,
        ) {
            let mut fixture = format!("replicaset web {wanted}");
            for (number, (state, whose)) in pods.iter().enumerate() {
                let words = ["", "ready", "ready started", "leaving", "ready leaving", "failed", "failed leaving", "replace"];
                let whose = ["web", "web", "web", "web", "web app=other", "- app=web"][usize::from(*whose)];
                fixture += &format!(" | pod web-{number} {whose} {}", words[usize::from(*state)]);
            }
            let world = ControllerFixture::read(&fixture);
            let set = world.view.get::<ReplicaSet>("default", "web").unwrap();
            let selector = set.selector().unwrap();
            let claims = ClaimedObjects::of::<Pod, ReplicaSet>(&world.view, &set, &selector);
            let looked = ClassifiedPods::classify(&world.view, &set, &claims.own, world.now);
            let is_plain = claims.adopt.is_empty() && claims.release.is_empty() && looked.replaced.is_empty();
            match classify(&world.view, &set, &selector, wanted, world.now) {
                Some(counted) => {
                    prop_assert!(is_plain);
                    prop_assert_eq!((counted.n_kept, counted.kept_available), (looked.n_kept, looked.kept_available));
                    prop_assert_eq!((counted.counts, counted.next_change), (looked.counts, looked.next_change));
                }
                None => prop_assert!(looked.n_kept > wanted || pods.iter().any(|(state, whose)| *state == 7 || *whose > 3)),
            }
        }
    }

    #[test]
    fn a_set_whose_pods_must_stay_ready_is_looked_at() {
        let mut world = ControllerFixture::read("replicaset web 1 | pod web-a web ready");
        let counted = |world: &ControllerFixture| {
            let set = world.view.get::<ReplicaSet>("default", "web").unwrap();
            classify(&world.view, &set, &LabelSelector::parse("app=web").unwrap(), 1, world.now).is_some()
        };
        assert!(counted(&world));
        world.edit("replicasets.apps default/web", |set| set["spec"]["minReadySeconds"] = 5.into());
        assert!(!counted(&world));
    }
}

//! Keeps the status of PodDisruptionBudgets: how many pods may be disrupted now.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    CollectMap, Key, Object, Plan, Resource, Timestamp, TypedObject, User,
    k8s_openapi::{
        api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
        apimachinery::pkg::{
            apis::meta::v1::{Condition, Time},
            util::intstr::IntOrString,
        },
    },
    object::metadata::OwnerReference,
    resource,
    selector::LabelSelector,
};
use copepod_store::{View, WatchEvent};

use crate::{
    Controller, controller_refs,
    int_or_percent::{self, Round},
    pods, requests, time,
};

pub const CONTROLLER: Controller =
    Controller { name: "disruption-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How long a granted eviction counts if the pod does not terminate.
const GRANTED_SECONDS: i64 = 120;

const ALLOWED: &str = "DisruptionAllowed";

fn all(view: &View) -> Vec<Key> {
    view.keys(&resource::POD_DISRUPTION_BUDGETS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == resource::POD_DISRUPTION_BUDGETS {
        return vec![key.clone()];
    }
    let is_set = key.resource == resource::REPLICA_SETS
        || key.resource == resource::DEPLOYMENTS
        || key.resource.plural == "statefulsets";
    if is_set {
        let budgets = view.objects(&resource::POD_DISRUPTION_BUDGETS, Some(key.namespace()));
        return budgets.map(|budget| budget.key.clone()).collect();
    }
    if key.resource != resource::PODS {
        return Vec::new();
    }
    let relabelled = event.previous.iter().filter(|previous| previous.meta.labels != event.object.meta.labels);
    let versions = relabelled.chain([&event.object]);
    versions.flat_map(|pod| controller_refs::may_select::<PodDisruptionBudget>(view, pod, selector)).collect()
}

/// A missing selector selects nothing, an empty one everything.
fn selector(budget: &PodDisruptionBudget) -> Option<LabelSelector> {
    let selector = budget.spec.as_ref()?.selector.as_ref()?;
    LabelSelector::from_typed(selector).ok()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let now = time::whole_seconds(now);
    let mut plan = Plan::nothing();
    let Some(budget) = view.get::<PodDisruptionBudget>(key.namespace(), key.name()) else {
        return plan;
    };
    let selector = selector(&budget).unwrap_or_else(LabelSelector::nothing);
    // Not decoded: that would keep every selected pod in memory at many times its size.
    let pods: Vec<&Arc<Object>> = view
        .objects(&resource::PODS, Some(key.namespace()))
        .filter(|pod| selector.matches(&pod.meta.labels) && !pods::has_ended(pod))
        .collect();
    let granted = granted(&budget, &pods, now);
    plan.requeue_at(granted.values().map(|at| time::after(at.0, GRANTED_SECONDS)).min());

    let mut status = PodDisruptionBudgetStatus {
        observed_generation: Some(budget.meta().generation),
        disrupted_pods: (!granted.is_empty()).then(|| granted.clone()),
        conditions: budget.status.as_ref().and_then(|status| status.conditions.clone()),
        current_healthy: Some(0),
        desired_healthy: Some(0),
        expected_pods: Some(0),
        disruptions_allowed: Some(0),
    };
    // A share refers to the sizes of sets. A pod without a controller is no part of that: neither expected nor to
    // spare.
    let is_share = is_share(&budget);
    let counted: Vec<&Arc<Object>> =
        pods.iter().copied().filter(|pod| !is_share || pod.meta.controller().is_some()).collect();
    match needs(view, &budget, &counted) {
        Ok((expected, desired)) => {
            let healthy = counted.iter().filter(|pod| {
                pods::is_ready(pod) && !pod.meta.is_terminating() && !granted.contains_key(pod.key.name())
            });
            let healthy = i32::try_from(healthy.count()).unwrap_or(i32::MAX);
            let allowed = if expected > 0 { healthy.saturating_sub(desired).max(0) } else { 0 };
            status.current_healthy = Some(healthy);
            status.desired_healthy = Some(desired);
            status.expected_pods = Some(expected);
            status.disruptions_allowed = Some(allowed);
            let (value, reason) = if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
            set_condition(&mut status, &budget, value, reason, "", now);
            if allowed == 0 {
                plan.because(format!("{healthy} of {expected} pods are healthy, and {desired} are required"));
                if counted.len() < pods.len() {
                    let n_left_out = pods.len() - counted.len();
                    plan.because(match n_left_out {
                        1 => "1 pod has no controller and is not counted".to_owned(),
                        n => format!("{n} pods have no controller and are not counted"),
                    });
                }
            }
        }
        Err(why) => {
            set_condition(&mut status, &budget, "False", "SyncFailed", &why, now);
            plan.because(why);
        }
    }
    if budget.status.as_ref() != Some(&status) {
        let user = User::system("system:controller:disruption-controller");
        plan.push(requests::update_status(&user, &budget, &status));
    }
    plan
}

/// Evictions that were granted, and whose pods do not terminate yet.
fn granted(budget: &PodDisruptionBudget, pods: &[&Arc<Object>], now: Timestamp) -> BTreeMap<String, Time> {
    let known = budget.status.as_ref().and_then(|status| status.disrupted_pods.clone()).unwrap_or_default();
    let seen: BTreeSet<&str> = pods.iter().filter(|pod| !pod.meta.is_terminating()).map(|pod| pod.key.name()).collect();
    let counts = |name: &str, at: &Time| seen.contains(name) && time::end_of_wait(at.0, GRANTED_SECONDS, now) > now;
    known.into_iter().filter(|(name, at)| counts(name, at)).collect_map()
}

/// Whether the budget refers to a share of the pods that there should be, not to a number of existing pods.
fn is_share(budget: &PodDisruptionBudget) -> bool {
    let spec = budget.spec.as_ref();
    spec.is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// How many pods there should be, and how many of them have to be healthy.
fn needs(view: &View, budget: &PodDisruptionBudget, pods: &[&Arc<Object>]) -> Result<(i32, i32), String> {
    let spec = budget.spec.clone().unwrap_or_default();
    let n_pods = i32::try_from(pods.len()).unwrap_or(i32::MAX);
    match (spec.max_unavailable, spec.min_available) {
        (Some(max), _) => {
            let expected = expected(view, pods)?;
            Ok((expected, expected.saturating_sub(int_or_percent::resolve(&max, expected, Round::Up)).max(0)))
        }
        (None, Some(IntOrString::Int(min))) => Ok((n_pods, min)),
        (None, Some(min)) => {
            let expected = expected(view, pods)?;
            Ok((expected, int_or_percent::resolve(&min, expected, Round::Up)))
        }
        (None, None) => Ok((n_pods, 0)),
    }
}

/// The sizes of the sets that the pods belong to, each set once.
fn expected(view: &View, pods: &[&Arc<Object>]) -> Result<i32, String> {
    let mut sizes: BTreeMap<String, i64> = BTreeMap::new();
    for pod in pods {
        let namespace = pod.key.namespace();
        let Some(owner) = pod.meta.controller() else { continue };
        let mut set = find(view, namespace, owner);
        // A Deployment can delete an old ReplicaSet while its last pods terminate. They must not block the budget.
        if set.is_none() && pod.meta.is_terminating() {
            continue;
        }

        // The size of a set that a Deployment resizes keeps changing; the Deployment's size is the one that is meant.
        if let Some(deployment) = set.as_ref().and_then(|set| set.meta.controller()).cloned() {
            set = find(view, namespace, &deployment).or(set);
        }
        let size = set.as_ref().and_then(|set| set.value()["spec"]["replicas"].as_i64());
        let (Some(set), Some(size)) = (set, size) else {
            return Err(format!("{} {} of pod {} has no scale subresource", owner.kind, owner.name, pod.key.name()));
        };
        sizes.insert(set.meta.uid.clone(), size);
    }
    Ok(i32::try_from(sizes.values().sum::<i64>()).unwrap_or(i32::MAX))
}

fn find(view: &View, namespace: &str, owner: &OwnerReference) -> Option<Arc<Object>> {
    let group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    let resources: Vec<&Resource> = view.resources_of(group).collect();
    let objects =
        resources.into_iter().filter_map(|r| view.object(&Key::new(r.clone(), namespace, owner.name.as_str())));
    objects.into_iter().find(|object| object.meta.uid == owner.uid).cloned()
}

fn set_condition(
    status: &mut PodDisruptionBudgetStatus,
    budget: &TypedObject<PodDisruptionBudget>,
    value: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    let conditions = status.conditions.get_or_insert_default();
    let known = conditions.iter().find(|condition| condition.type_ == ALLOWED && condition.status == value);
    let since = known.map_or(Time(now), |known| known.last_transition_time.clone());
    conditions.retain(|condition| condition.type_ != ALLOWED);
    conditions.push(Condition {
        type_: ALLOWED.to_owned(),
        status: value.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: since,
        observed_generation: Some(budget.meta().generation),
    });
}

#[cfg(test)]
mod tests {
    use crate::fixture::ControllerFixture;
    use insta::assert_snapshot;

    fn plan(fixture: &str) -> String {
        let world = ControllerFixture::read(fixture);
        world.print(&world.plan(&super::CONTROLLER, "poddisruptionbudgets.policy default/web"))
    }

    #[test]
    fn healthy_pods_beyond_the_need_may_be_disturbed() {
        assert_snapshot!(plan("budget web minAvailable=1 | replicaset web 2 | pod a web ready | pod b web ready"), @"status poddisruptionbudget web {conditions:[DisruptionAllowed=True:SufficientPods],currentHealthy:2,desiredHealthy:1,disruptionsAllowed:1,expectedPods:2,observedGeneration:1}");
    }

    #[test]
    fn the_selected_pods_are_not_kept_decoded() {
        let world = ControllerFixture::read("budget web minAvailable=1 | replicaset web 1 | pod a web ready");
        world.plan(&super::CONTROLLER, "poddisruptionbudgets.policy default/web");
        let pods = world.view.objects(&copepod_api::resource::PODS, None);
        assert_eq!(pods.map(|pod| pod.is_decoded()).collect::<Vec<_>>(), [false]);
    }

    #[test]
    fn a_pod_wakes_the_budgets_that_select_it_and_those_too_large_to_read() {
        let mut world = ControllerFixture::read("budget web minAvailable=1 | pod a - app=web | pod b - app=db");
        let n_woken = |world: &mut ControllerFixture, pod: &str, note: &str| {
            let change = |pod: &mut serde_json::Value| pod["status"]["message"] = note.into();
            world.woken(&super::CONTROLLER, &format!("pods default/{pod}"), change).len()
        };
        assert_eq!([n_woken(&mut world, "a", "1"), n_woken(&mut world, "b", "1")], [1, 0]);
        world.edit("poddisruptionbudgets.policy default/web", |budget| {
            budget["metadata"]["annotations"] = serde_json::json!({"note": "x".repeat(40_000)});
        });
        assert_eq!(n_woken(&mut world, "b", "2"), 1);
    }

    #[test]
    fn shares_are_of_what_there_should_be() {
        assert_snapshot!(plan("budget web maxUnavailable=50% | replicaset web 4 | pod a web ready | pod b web ready"), @r"
            status poddisruptionbudget web {conditions:[DisruptionAllowed=False:InsufficientPods],currentHealthy:2,desiredHealthy:2,disruptionsAllowed:0,expectedPods:4,observedGeneration:1}
            because 2 of 4 pods are healthy, and 2 are required
        ");
    }

    #[test]
    fn a_pod_of_no_set_does_not_block_a_budget_of_shares() {
        let web = "replicaset web 3 | pod a web ready | pod b web ready | pod c web ready";
        for budget in ["maxUnavailable=1", "minAvailable=60%"] {
            let told = plan(&format!("budget web {budget} | {web} | pod lone - app=web ready"));
            assert!(told.contains("currentHealthy:3,desiredHealthy:2,disruptionsAllowed:1,expectedPods:3"), "{told}");
        }
        let told = plan("budget web maxUnavailable=1 | pod lone - app=web ready");
        assert!(told.contains("DisruptionAllowed=False:InsufficientPods"), "{told}");
        assert!(told.contains("because 1 pod has no controller and is not counted"), "{told}");
        // A number refers to the pods that exist.
        let told = plan("budget web minAvailable=1 | pod lone - app=web ready | pod other - app=web ready");
        assert!(told.contains("currentHealthy:2,desiredHealthy:1,disruptionsAllowed:1,expectedPods:2"), "{told}");
    }

    #[test]
    fn a_terminating_pod_of_a_deleted_set_does_not_block_a_budget() {
        let web = "budget web maxUnavailable=1 | replicaset web 2 | pod a web ready | pod b web ready";

        for (state, expected) in [("leaving", "True:SufficientPods"), ("ready", "False:SyncFailed")] {
            let mut world = ControllerFixture::read(&format!("{web} | pod old web {state}"));
            world.edit("pods default/old", |pod| pod["metadata"]["ownerReferences"][0]["uid"] = "gone".into());

            let plan = world.print(&world.plan(&super::CONTROLLER, "poddisruptionbudgets.policy default/web"));
            assert!(plan.contains(expected), "{plan}");
        }
    }

    #[test]
    fn leaving_and_unready_pods_are_not_healthy() {
        assert_snapshot!(
            plan("budget web maxUnavailable=1 | replicaset web 3 | pod a web ready | pod b web ready leaving | pod c web"), @r"
            status poddisruptionbudget web {conditions:[DisruptionAllowed=False:InsufficientPods],currentHealthy:1,desiredHealthy:2,disruptionsAllowed:0,expectedPods:3,observedGeneration:1}
            because 1 of 3 pods are healthy, and 2 are required
        ");
    }

    #[test]
    fn a_granted_eviction_counts_for_a_while() {
        let mut world =
            ControllerFixture::read("budget web minAvailable=1 | replicaset web 2 | pod a web ready | pod b web ready");
        let now = copepod_api::time::rfc3339(world.now);
        world.edit("poddisruptionbudgets.policy default/web", |b| b["status"]["disruptedPods"]["a"] = now.into());
        let key = "poddisruptionbudgets.policy default/web";
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, key)), @r"
            status poddisruptionbudget web {conditions:[DisruptionAllowed=False:InsufficientPods],currentHealthy:1,desiredHealthy:1,disruptedPods:{a:2001-09-09T01:46:40Z},disruptionsAllowed:0,expectedPods:2,observedGeneration:1}
            look again in 120s
            because 1 of 2 pods are healthy, and 1 are required
        ");
        world.wait(120);
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, key)), @"status poddisruptionbudget web {conditions:[DisruptionAllowed=True:SufficientPods],currentHealthy:2,desiredHealthy:1,disruptionsAllowed:1,expectedPods:2,observedGeneration:1}");
    }
}

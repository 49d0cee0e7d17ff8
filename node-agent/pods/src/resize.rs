//! In-place resize of CPU and memory: compares the resources in the spec with those of the running containers.
//!
//! A resize is accepted when the machine has room for the whole pod in its new size. Until then the pod runs on as it
//! is, and its status says why. An accepted resize is carried out container by container, in place or by a restart, as
//! `resizePolicy` says. A change of the pod's own `resources` concerns each of its containers.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap,
    pod::resource_requests::{PodResourceSum, ResourceAmounts, parse_amounts},
    time::{SignedDuration, Timestamp},
};
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity as Written,
};

use crate::{
    ObservedPod,
    observed::{ContainerRun, ObservedContainer, seen},
    qos::amount,
    spec,
};

/// The resources that can change while a container runs.
const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// How long a deferred resize waits before it is checked again. Room appears when another pod ends, and nothing wakes
/// this pod then. The check only sums up the pods of one machine, which is cheap.
pub const LOOK_AGAIN: SignedDuration = SignedDuration::from_secs(5);

/// Why a resize is not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingResize {
    /// `Infeasible`: never possible on this machine. `Deferred`: not now.
    pub reason: &'static str,
    pub message: String,
}

/// Whether some container runs with other resources than its spec says.
pub fn is_wanted(pod: &Pod, observed: &ObservedPod) -> bool {
    spec::all_containers(pod).any(|container| changed(pod, container, observed))
}

fn changed(pod: &Pod, container: &Container, observed: &ObservedPod) -> bool {
    let run = seen(observed, container).and_then(ObservedContainer::running);
    run.is_some_and(|(run, _)| differs(pod, container, run))
}

pub(crate) fn differs(pod: &Pod, container: &Container, run: &ContainerRun) -> bool {
    are_different(container.resources.as_ref(), run.resources.own.as_ref())
        || are_different(spec::pod_resources(pod), run.resources.pod.as_deref())
}

fn are_different(one: Option<&ResourceRequirements>, other: Option<&ResourceRequirements>) -> bool {
    let differ = |is_limit, name| amount(one, is_limit, name) != amount(other, is_limit, name);
    RESIZABLE.into_iter().any(|name| differ(false, name) || differ(true, name))
}

/// Whether the container's `resizePolicy` asks for a restart when such a resource changes for the container.
pub(crate) fn restarts(pod: &Pod, container: &Container, run: &ContainerRun) -> bool {
    let changes = |name: &str| {
        let of = |own, whole| (amount(own, false, name), amount(own, true, name).or_else(|| amount(whole, true, name)));
        of(container.resources.as_ref(), spec::pod_resources(pod))
            != of(run.resources.own.as_ref(), run.resources.pod.as_deref())
    };
    let mut policies = container.resize_policy.iter().flatten();
    policies.any(|policy| policy.restart_policy == "RestartContainer" && changes(&policy.resource_name))
}

/// The pod's own `resources` as they are in effect: the former ones until each running container has the new ones.
pub(crate) fn of_pod<'a>(pod: &'a Pod, observed: &'a ObservedPod) -> Option<&'a ResourceRequirements> {
    let runs = observed.containers.values().filter_map(|seen| seen.running());
    let mut given = runs.map(|(run, _)| run.resources.pod.as_deref());
    given.find(|given| are_different(spec::pod_resources(pod), *given)).unwrap_or(spec::pod_resources(pod))
}

/// The reason why a resize is pending, if it is.
pub fn pending(pod: &Pod, observed: &ObservedPod) -> Option<PendingResize> {
    let headroom = observed.headroom.as_ref().filter(|_| is_wanted(pod, observed))?;
    let wanted = ResourceAmounts::of_pod(spec::spec(pod)?);
    let find = |reason: &'static str, what: &str, judge: &dyn Fn(&str) -> Option<String>| {
        RESIZABLE.into_iter().find_map(|name| {
            let (judged, asked) = (judge(name)?, wanted.of(name));
            Some(PendingResize {
                reason,
                message: format!("Node didn't have enough {what}: {name}, requested: {asked}, {judged}"),
            })
        })
    };
    let capacity = |name: &str| {
        let all = headroom.allocatable.of(name);
        (wanted.of(name) > all).then(|| format!("capacity: {all}"))
    };
    let left = |name: &str| {
        let (all, used) = (headroom.allocatable.of(name), headroom.taken.of(name));
        (wanted.of(name) > all.saturating_sub(used)).then(|| format!("used: {used}, capacity: {all}"))
    };
    find("Infeasible", "capacity", &capacity).or_else(|| find("Deferred", "resource", &left))
}

/// The requests that are reserved for the container: those of its spec once the resize is accepted, and until then
/// those it runs with.
pub(crate) fn allocated(
    container: &Container,
    run: Option<&ContainerRun>,
    pending: bool,
) -> Option<BTreeMap<String, Written>> {
    let own = run.filter(|_| pending).map(|run| run.resources.own.as_ref());
    own.unwrap_or(container.resources.as_ref())?.requests.clone()
}

/// The same for the pod: its own requests, and for other resources those of its containers together.
pub(crate) fn allocated_to_pod(pod: &Pod, observed: &ObservedPod) -> Option<BTreeMap<String, Written>> {
    let is_pending = pending(pod, observed).is_some();
    let requests = |container: &Container| {
        let run = seen(observed, container).and_then(ObservedContainer::running).map(|(run, _)| run);
        parse_amounts(allocated(container, run, is_pending).as_ref())
    };
    let mut sum = PodResourceSum::default();
    for container in spec::init_containers(pod) {
        sum.add_init_container(&requests(container), spec::is_sidecar(container));
    }
    for container in spec::containers(pod) {
        sum.add_container(&requests(container));
    }
    let all = sum.of_containers();
    let mut all: BTreeMap<_, _> =
        all.into_iter().map(|(name, amount)| (name, Written(amount.to_string()))).collect_map();
    let whole = if is_pending { of_pod(pod, observed) } else { spec::pod_resources(pod) };
    all.extend(whole.and_then(|whole| whole.requests.clone()).into_iter().flatten());
    (!all.is_empty()).then_some(all)
}

/// When a deferred resize is checked again.
pub(crate) fn again(now: Timestamp) -> Timestamp {
    crate::time::later(now, LOOK_AGAIN)
}

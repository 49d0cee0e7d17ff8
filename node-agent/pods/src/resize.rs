//! In-place resize of CPU and memory: compares the resources in the spec with those of the running containers.
//!
//! A resize is accepted when the machine has room for the whole pod in its new size. Until then the pod runs on as it
//! is, and its status says why. An accepted resize is carried out container by container, in place or by a restart, as
//! `resizePolicy` says.

use std::collections::BTreeMap;

use copepod_api::{
    pod::resource_requests::ResourceAmounts,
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
    spec::all_containers(pod).any(|container| changed(container, observed))
}

fn changed(container: &Container, observed: &ObservedPod) -> bool {
    let run = seen(observed, container).and_then(ObservedContainer::running);
    run.is_some_and(|(run, _)| differs(container, run))
}

pub(crate) fn differs(container: &Container, run: &ContainerRun) -> bool {
    RESIZABLE.iter().any(|name| differs_in(container, run, name))
}

fn differs_in(container: &Container, run: &ContainerRun, name: &str) -> bool {
    let of = |resources: Option<&ResourceRequirements>| [amount(resources, false, name), amount(resources, true, name)];
    of(container.resources.as_ref()) != of(run.resources.as_ref())
}

/// Whether the container's `resizePolicy` asks for a restart when such a resource changes.
pub(crate) fn restarts(container: &Container, run: &ContainerRun) -> bool {
    let policies = container.resize_policy.iter().flatten();
    policies
        .filter(|policy| policy.restart_policy == "RestartContainer")
        .any(|policy| differs_in(container, run, &policy.resource_name))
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
    let own = run.filter(|run| pending && differs(container, run)).map(|run| run.resources.as_ref());
    own.unwrap_or(container.resources.as_ref())?.requests.clone()
}

/// When a deferred resize is checked again.
pub(crate) fn again(now: Timestamp) -> Timestamp {
    crate::backoff::later(now, LOOK_AGAIN)
}

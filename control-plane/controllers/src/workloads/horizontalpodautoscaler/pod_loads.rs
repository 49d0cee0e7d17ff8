//! The load of a target's pods.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use copepod_api::{
    Object, PodPhase, Quantity, Timestamp,
    k8s_openapi::api::autoscaling::v2::MetricTarget,
    node::resource_usage::{CpuAndMemory, UsageByContainer, UsageSample},
    resource::PODS,
};
use copepod_store::View;
use serde::Deserialize;

use super::{
    MetricsContext, ScaleTarget,
    cpu_spikes::{CpuHistory, CpuMeasurement},
};
use crate::{pods, time};

/// How long after its start a pod may use CPU for starting: within this time its usage counts only while it is ready.
/// The default of Kubernetes' `--horizontal-pod-autoscaler-cpu-initialization-period`, in seconds.
const CPU_INITIALIZATION_PERIOD: i64 = 300;

/// A pod that became unready within this time after its start has never been ready. The default of
/// `--horizontal-pod-autoscaler-initial-readiness-delay`, in seconds.
const INITIAL_READINESS_DELAY: i64 = 30;

/// How far owners are followed from a target to its pods: a deployment's are two steps away.
const OWNERS_MAX: usize = 4;

/// What is measured, and its target.
pub struct UsageTarget<'a> {
    /// `cpu` or `memory`.
    pub resource: &'a str,
    /// One container of each pod; all of them, if none is named.
    pub container: Option<&'a str>,
    /// The amount for each pod; what it requests, if `None`.
    pub amount: Option<u64>,
    /// How much of that amount should be in use, in percent.
    pub percent: u64,
}

impl<'a> UsageTarget<'a> {
    pub fn of(resource: &'a str, container: Option<&'a str>, target: &MetricTarget) -> Result<UsageTarget<'a>, String> {
        if !["cpu", "memory"].contains(&resource) {
            return Err(format!("nobody measures {resource}; cpu and memory can be asked for"));
        }
        let (amount, percent) = match (&target.average_utilization, &target.average_value) {
            (Some(percent), _) => (None, u64::try_from(*percent).unwrap_or(0)),
            (None, Some(value)) => (Some(amount(resource, &Quantity::parse(&value.0)?)), 100),
            (None, None) => (None, 0),
        };
        if percent == 0 || amount == Some(0) {
            return Err(
                "invalid resource metric source: neither an average utilization nor an average value is set".into()
            );
        }
        Ok(UsageTarget { resource, container, amount, percent })
    }

    fn is_about(&self, container: &str) -> bool {
        self.container.is_none_or(|own| own == container)
    }
}

/// Thousandths of a core, or bytes.
fn amount(resource: &str, quantity: &Quantity) -> u64 {
    let number = if resource == "cpu" { quantity.milli() } else { quantity.value() };
    u64::try_from(number).unwrap_or(0)
}

/// What a pod uses, and what it requests or is given: thousandths of a core, or bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodLoad {
    pub taken: u64,
    pub requested: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodLoads {
    /// The newest measurements, which the status shows.
    pub measured: Vec<PodLoad>,
    /// The loads that decide the size: the measurements without CPU spikes.
    pub counted: Vec<PodLoad>,
    /// Pods that do not serve yet.
    pub unready: Vec<PodLoad>,
    /// Pods whose usage is unknown, or not confirmed yet.
    pub missing: Vec<PodLoad>,
}

impl PodLoads {
    pub(super) fn of(
        context: &MetricsContext<'_>,
        aim: &UsageTarget<'_>,
        cpu: &mut CpuHistory,
    ) -> Result<PodLoads, String> {
        let mut loads = PodLoads::default();

        for pod in pods_of(context.view, context.target) {
            if pod.meta.is_terminating() || pods::has_ended(pod) {
                continue;
            }

            let text = pod.bytes();
            let read: PodExcerpt<'_> = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
            let requested = match aim.amount {
                Some(amount) => amount,
                None => read.spec.request(aim).map_err(|what| format!("{what} of Pod {}", pod.key.name()))?,
            };
            let unknown = PodLoad { taken: 0, requested };
            if pod.facts().phase == PodPhase::Pending {
                loads.unready.push(unknown);
                continue;
            }

            let usage = context.usages.of_pod(pod);
            let Some((taken, usage)) = usage.and_then(|usage| Some((taken(&usage, aim)?, usage))) else {
                loads.missing.push(unknown);
                continue;
            };
            let is_cpu = aim.resource == "cpu";
            if is_cpu && read.status.is_starting(pod, &usage, context.now) {
                loads.unready.push(unknown);
                continue;
            }

            loads.measured.push(PodLoad { taken, requested });
            let confirmed = if is_cpu {
                let measurement = CpuMeasurement { end: usage.at, window: usage.window, millicores: taken };
                cpu.confirm(&pod.meta.uid, aim.container, measurement)
            } else {
                Some(taken)
            };
            match confirmed {
                Some(taken) => loads.counted.push(PodLoad { taken, requested }),
                None => loads.missing.push(unknown),
            }
        }

        Ok(loads)
    }
}

/// The pods below a target. Pods of the built-in kinds are found by their owners; if there are none, by their labels.
pub fn pods_of<'a>(view: &'a View, target: &'a ScaleTarget) -> Vec<&'a Arc<Object>> {
    let is_meant = |pod: &&Arc<Object>| target.selector.matches(&pod.meta.labels);
    let mut pods = Vec::new();
    let mut owners = vec![target.object.meta.uid.clone()];
    for _ in 0..OWNERS_MAX {
        let below: Vec<_> = owners.iter().flat_map(|uid| view.dependents(uid)).collect();
        let (found, others): (Vec<_>, Vec<_>) = below.into_iter().partition(|object| object.key.resource == PODS);
        pods.extend(found.into_iter().filter(is_meant));
        owners = others.into_iter().map(|object| object.meta.uid.clone()).collect();
    }
    if pods.is_empty() {
        pods.extend(view.objects(&PODS, Some(target.object.key.namespace())).filter(is_meant));
    }
    pods
}

/// `None` if the container that is measured does not run.
fn taken(usage: &UsageSample<UsageByContainer>, aim: &UsageTarget<'_>) -> Option<u64> {
    let of = |amount: &CpuAndMemory| match aim.resource {
        "cpu" => amount.cpu_nanocores.div_ceil(1_000_000),
        _ => amount.memory_bytes,
    };
    let mut own = usage.taken.iter().filter(|(name, _)| aim.is_about(name)).map(|(_, amount)| of(amount)).peekable();
    own.peek()?;
    Some(own.fold(0, u64::saturating_add))
}

/// The part of a pod that autoscalers read: a decoded pod is ten times as large.
#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
struct PodExcerpt<'a> {
    spec: Spec<'a>,
    #[serde(default)]
    status: Status<'a>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec<'a> {
    #[serde(borrow)]
    containers: Vec<Container<'a>>,
    #[serde(borrow, default)]
    init_containers: Option<Vec<Container<'a>>>,
    #[serde(borrow, default)]
    resources: Option<Resources<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Container<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow, default)]
    restart_policy: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    resources: Option<Resources<'a>>,
}

#[derive(Deserialize)]
struct Resources<'a> {
    #[serde(borrow, default)]
    requests: Option<BTreeMap<Cow<'a, str>, Quantity>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status<'a> {
    start_time: Option<Timestamp>,
    #[serde(borrow, default)]
    conditions: Option<Vec<Condition<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Condition<'a> {
    #[serde(borrow, rename = "type")]
    type_: Cow<'a, str>,
    last_transition_time: Option<Timestamp>,
}

impl Spec<'_> {
    fn request(&self, aim: &UsageTarget<'_>) -> Result<u64, String> {
        let stated = |resources: &Option<Resources<'_>>| {
            let requests = resources.as_ref()?.requests.as_ref()?;
            requests.get(aim.resource).map(|quantity| amount(aim.resource, quantity))
        };
        // What the pod as a whole requests is shared by its containers (KEP-2837).
        if let Some(whole) = stated(&self.resources).filter(|_| aim.container.is_none()) {
            return Ok(whole);
        }
        // Init containers that are always restarted are sidecars, and run as long as the others.
        let sidecars =
            self.init_containers.iter().flatten().filter(|own| own.restart_policy.as_deref() == Some("Always"));
        let mut request: u64 = 0;
        for container in self.containers.iter().chain(sidecars).filter(|own| aim.is_about(&own.name)) {
            let missing = || format!("missing request for {} in container {}", aim.resource, container.name);
            request = request.saturating_add(stated(&container.resources).ok_or_else(missing)?);
        }
        match (request, aim.container) {
            (0, Some(name)) => Err(format!("no request for {} in container {name}", aim.resource)),
            (0, None) => Err(format!("no request for {}", aim.resource)),
            (request, _) => Ok(request),
        }
    }
}

impl Status<'_> {
    /// Whether its CPU usage says nothing about load yet.
    fn is_starting(&self, pod: &Object, usage: &UsageSample<UsageByContainer>, now: Timestamp) -> bool {
        let ready = self.conditions.iter().flatten().find(|condition| condition.type_ == "Ready");
        let since = ready.and_then(|ready| ready.last_transition_time);
        let (Some(start), Some(since)) = (self.start_time, since) else { return true };
        let is_ready = pods::is_ready(pod);
        if time::after(start, CPU_INITIALIZATION_PERIOD) > now {
            let seconds = i64::try_from(usage.window.as_secs()).unwrap_or(i64::MAX);
            return !is_ready || usage.at < time::after(since, seconds);
        }
        !is_ready && time::after(start, INITIAL_READINESS_DELAY) > since
    }
}

//! Sets the number of pods by their load: HorizontalPodAutoscalers of `autoscaling/v2`.
//!
//! The algorithm is that of Kubernetes, so that what people know of it holds. Agents report every second what their
//! pods use, so a rise is answered within seconds and not within half a minute. Measurements that short also show
//! spikes, which `cpu_spikes` removes.
//!
//! Metrics are in no view, and earlier recommendations have to be remembered. This loop gets both as arguments, so it is
//! no [`Controller`](crate::Controller).

mod behavior;
mod cpu_spikes;
mod custom_metrics;
mod metric_queries;
mod pod_loads;
mod replica_calculator;
mod status;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use copepod_api::{
    LabelSelector, Object, Plan, Timestamp, TypedObject, UsageSource, User, autoscaling,
    k8s_openapi::api::autoscaling::v2::{
        HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, MetricSpec, MetricStatus,
    },
};
use copepod_store::View;
use serde_json::json;

pub use self::metric_queries::{MetricQuery, MetricReader, MetricSample, MetricSamples};
use self::{
    behavior::{ScalingHistory, ScalingRules},
    cpu_spikes::CpuHistory,
    pod_loads::{PodLoads, UsageTarget},
    replica_calculator::Tolerance,
    status::{ABLE_TO_SCALE, AutoscalerStatusBuilder, SCALING_ACTIVE, SCALING_LIMITED},
};
use crate::{requests, time};

/// How often load is evaluated, in seconds.
const INTERVAL: i64 = 2;

/// How often measurements are written to the status while nothing follows from them, in seconds. People look at them,
/// and each time is a write.
const STATUS_INTERVAL: i64 = 15;

/// How long a new leader waits for the agents' first reports of usage, in seconds.
const METRICS_WAIT_MAX: i64 = 15;

/// What is scaled.
pub struct ScaleTarget {
    pub object: Arc<Object>,
    pub replicas: i32,
    /// Selects its pods.
    pub selector: LabelSelector,
}

/// What is remembered about an autoscaler between two calls.
#[derive(Debug, Default)]
pub struct AutoscalerState {
    past: ScalingHistory,
    cpu: CpuHistory,
    began: Option<Timestamp>,
    /// When its status was last written.
    status_written: Option<Timestamp>,
}

fn user() -> User {
    User::system("system:controller:horizontal-pod-autoscaler")
}

/// `target`: what is scaled, or why it cannot be.
pub fn reconcile(
    view: &View,
    scaler: &TypedObject<HorizontalPodAutoscaler>,
    target: Result<ScaleTarget, String>,
    (usages, metrics): (&dyn UsageSource, MetricReader<'_>),
    memory: &mut AutoscalerState,
    now: Timestamp,
) -> Plan {
    let now = time::whole_seconds(now);
    let mut plan = Plan::nothing();
    if scaler.meta().is_terminating() {
        return plan;
    }
    plan.requeue_at(time::after(now, INTERVAL));
    let is_early = time::after(*memory.began.get_or_insert(now), METRICS_WAIT_MAX) > now;
    let mut report = AutoscalerStatusBuilder::new(scaler, now);
    let n_metrics = scaler.spec.metrics.as_ref().map_or(0, Vec::len);
    let exceeded = autoscaling::limit_errors(n_metrics, scaler.meta().annotations.iter()).into_causes().pop();
    match (target, exceeded) {
        (_, Some(cause)) => {
            let (field, why) = (cause.field.unwrap_or_default(), cause.message.unwrap_or_default());
            report.fails(SCALING_ACTIVE, "LimitExceeded", format!("the HPA is skipped: {field}: {why}"));
        }
        (Err(why), None) => {
            let message = format!("the HPA controller was unable to get the target's current scale: {why}");
            report.fails(ABLE_TO_SCALE, "FailedGetScale", message);
        }
        (Ok(target), None) => {
            report.set_condition(
                ABLE_TO_SCALE,
                true,
                "SucceededGetScale",
                "the HPA controller was able to get the target's current scale",
            );
            memory.past.record_size(target.replicas, now);
            let measured =
                MetricsContext { view, scaler: scaler.object(), target: &target, usages, metrics, now, is_early };
            let size = size(&scaler.spec, &measured, memory, &mut report);
            memory.cpu.forget_unused();
            let Some(size) = size else { return plan };

            report.set_replicas(target.replicas, size.replicas);
            if size.replicas != target.replicas {
                plan.push(scale(&target, size.replicas));
                memory.past.record_plan(target.replicas, size.replicas);
                let message = format!("the HPA controller was able to update the target scale to {}", size.replicas);
                report.set_condition(ABLE_TO_SCALE, true, "SucceededRescale", &message);
                report.record_scaling();
                let message = format!("New size: {}; reason: {}", size.replicas, size.why);
                plan.because(message.as_str());
                let news = requests::ControllerEvent { kind: "Normal", reason: "SuccessfulRescale", message };
                requests::record_event(&mut plan, view, &user(), scaler.object(), news, now);
            }
        }
    }
    for (reason, message) in report.failures() {
        plan.because(message.as_str());
        let news = requests::ControllerEvent { kind: "Warning", reason, message };
        requests::record_event(&mut plan, view, &user(), scaler.object(), news, now);
    }
    let is_time =
        memory.status_written.is_none_or(|status_written| time::after(status_written, STATUS_INTERVAL) <= now);
    if let Some(status) = report.status(is_time) {
        plan.push(requests::update_status(&user(), scaler, &status));
        memory.status_written = Some(now);
    }
    plan
}

/// Records that the registry refused the new size.
pub fn refused(
    view: &View,
    scaler: &TypedObject<HorizontalPodAutoscaler>,
    why: &copepod_api::Status,
    now: Timestamp,
) -> Plan {
    let mut plan = Plan::nothing();
    let news =
        requests::ControllerEvent { kind: "Warning", reason: "FailedRescale", message: why.message().to_owned() };
    requests::record_event(&mut plan, view, &user(), scaler.object(), news, time::whole_seconds(now));
    plan
}

fn scale(target: &ScaleTarget, replicas: i32) -> copepod_api::Request {
    let mut request = requests::patch(&user(), &target.object, json!({"spec": {"replicas": replicas}}));
    request.target.subresource = "scale".into();
    request
}

/// What load is measured with.
struct MetricsContext<'a> {
    view: &'a View,
    scaler: &'a Object,
    target: &'a ScaleTarget,
    usages: &'a dyn UsageSource,
    metrics: MetricReader<'a>,
    now: Timestamp,
    /// The agents may not have reported yet what their pods use.
    is_early: bool,
}

/// How many pods there should be, and why.
struct DesiredSize {
    replicas: i32,
    why: String,
}

/// `None` while it is too early to tell.
fn size(
    spec: &HorizontalPodAutoscalerSpec,
    measured: &MetricsContext<'_>,
    memory: &mut AutoscalerState,
    report: &mut AutoscalerStatusBuilder<'_>,
) -> Option<DesiredSize> {
    let AutoscalerState { past, cpu, .. } = memory;
    let (least, most) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
    let (size, now) = (measured.target.replicas, measured.now);
    let stays = DesiredSize { replicas: size, why: String::new() };
    let is_stopped = measured.target.object.meta.annotations.contains_key(copepod_api::stops::STOPPED);
    if size == 0 && (least != 0 || is_stopped) {
        let why = "scaling is disabled since the replica count of the target is zero";
        report.set_condition(SCALING_ACTIVE, false, "ScalingDisabled", why);
        return Some(stays);
    }
    if size > most {
        return Some(DesiredSize { replicas: most, why: "Current number of replicas above Spec.MaxReplicas".into() });
    }
    if size < least {
        return Some(DesiredSize { replicas: least, why: "Current number of replicas below Spec.MinReplicas".into() });
    }

    let recommendation = match recommendation(spec, measured, cpu, report) {
        Ok(recommendation) => recommendation,
        Err(failure) => {
            if failure.is_unknown && measured.is_early {
                return None;
            }
            let message = format!("the HPA was unable to compute the replica count: {}", failure.why);
            report.fails(SCALING_ACTIVE, failure.reason, message);
            return Some(stays);
        }
    };
    let message = format!("the HPA was able to successfully calculate a replica count from {}", recommendation.metric);
    report.set_condition(SCALING_ACTIVE, true, "ValidMetricFound", &message);

    let behavior = spec.behavior.as_ref();
    let growth = ScalingRules::for_scale_up(behavior.and_then(|behavior| behavior.scale_up.as_ref()));
    let shrinking = ScalingRules::for_scale_down(behavior.and_then(|behavior| behavior.scale_down.as_ref()));
    let stabilized = past.stabilized(recommendation.replicas, size, &growth, &shrinking, now);
    match stabilized.cmp(&recommendation.replicas) {
        std::cmp::Ordering::Less => report.set_condition(
            ABLE_TO_SCALE,
            true,
            "ScaleUpStabilized",
            "recent recommendations were lower than current one, applying the lowest recent recommendation",
        ),
        std::cmp::Ordering::Greater => report.set_condition(
            ABLE_TO_SCALE,
            true,
            "ScaleDownStabilized",
            "recent recommendations were higher than current one, applying the highest recent recommendation",
        ),
        std::cmp::Ordering::Equal => {
            report.set_condition(ABLE_TO_SCALE, true, "ReadyForNewScale", "recommended size matches current size");
        }
    }
    let replicas = clamp_to_limits(stabilized, (least, most), (&growth, &shrinking), past, measured, report);
    // The first pod waits for no window, and no share of nothing would allow it.
    let replicas = replicas.max(recommendation.replicas.min(1));
    let why = match replicas.cmp(&size) {
        std::cmp::Ordering::Greater => format!("{} above target", recommendation.metric),
        _ => "All metrics below target".to_owned(),
    };
    Some(DesiredSize { replicas, why })
}

/// The allowed size that is nearest to `wanted`.
fn clamp_to_limits(
    wanted: i32,
    (least, most): (i32, i32),
    (growth, shrinking): (&ScalingRules, &ScalingRules),
    past: &ScalingHistory,
    measured: &MetricsContext<'_>,
    report: &mut AutoscalerStatusBuilder<'_>,
) -> i32 {
    let (size, now) = (measured.target.replicas, measured.now);
    let (largest, smallest) = (past.largest(size, growth, now), past.smallest(size, shrinking, now));
    let (allowed, reason, message) = if wanted > most && most <= largest {
        (most, "TooManyReplicas", "the desired replica count is more than the maximum replica count")
    } else if wanted > largest {
        (largest, "ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate")
    } else if wanted < least && least >= smallest {
        (least, "TooFewReplicas", "the desired replica count is less than the minimum replica count")
    } else if wanted < smallest {
        (smallest, "ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate")
    } else {
        report.set_condition(
            SCALING_LIMITED,
            false,
            "DesiredWithinRange",
            "the desired count is within the acceptable range",
        );
        return wanted;
    };
    report.set_condition(SCALING_LIMITED, true, reason, message);
    allowed
}

/// The highest recommendation of all metrics.
struct Recommendation {
    replicas: i32,
    metric: String,
}

struct MetricFailure {
    reason: &'static str,
    why: String,
    /// Nobody has reported or answered yet.
    is_unknown: bool,
}

fn recommendation(
    spec: &HorizontalPodAutoscalerSpec,
    measured: &MetricsContext<'_>,
    cpu: &mut CpuHistory,
    report: &mut AutoscalerStatusBuilder<'_>,
) -> Result<Recommendation, MetricFailure> {
    let tolerance = Tolerance::of(spec.behavior.as_ref());
    let (mut most, mut failure): (Option<Recommendation>, Option<MetricFailure>) = (None, None);
    let is_of_pods = |metric: &MetricSpec| metric.object.is_none() && metric.external.is_none();
    for metric in spec.metrics.iter().flatten().filter(|metric| measured.target.replicas > 0 || !is_of_pods(metric)) {
        match recommendation_of(metric, measured, cpu, tolerance) {
            Ok((mut recommendation, status)) => {
                // An idle pod uses something, too. Whether there has to be one is for the other metrics to say.
                if spec.min_replicas == Some(0) && is_of_pods(metric) && recommendation.replicas == 1 {
                    recommendation.replicas = 0;
                }
                report.measured(status);
                if most.as_ref().is_none_or(|most| recommendation.replicas > most.replicas) {
                    most = Some(recommendation);
                }
            }
            Err(why) => failure = failure.or(Some(why)),
        }
    }
    // An unknown metric might require more pods, so nothing is scaled down without it.
    match (most, failure) {
        (Some(most), None) => Ok(most),
        (Some(most), Some(_)) if most.replicas >= measured.target.replicas => Ok(most),
        (_, Some(failure)) => Err(failure),
        (None, None) => {
            Err(MetricFailure { reason: "InvalidMetricSourceType", why: "no metrics".into(), is_unknown: false })
        }
    }
}

fn recommendation_of(
    metric: &MetricSpec,
    measured: &MetricsContext<'_>,
    cpu: &mut CpuHistory,
    tolerance: Tolerance,
) -> Result<(Recommendation, MetricStatus), MetricFailure> {
    let (resource, container, target, reason) = match (&metric.resource, &metric.container_resource) {
        (Some(own), _) => (&own.name, None, &own.target, "FailedGetResourceMetric"),
        (_, Some(own)) => (&own.name, Some(own.container.as_str()), &own.target, "FailedGetContainerResourceMetric"),
        _ => return custom_metrics::recommendation(metric, measured, tolerance),
    };
    let fails = |why: String| MetricFailure {
        reason,
        why: format!("failed to get {resource} utilization: {why}"),
        is_unknown: false,
    };
    let aim = UsageTarget::of(resource, container, target).map_err(fails)?;
    let loads = PodLoads::of(measured, &aim, cpu).map_err(fails)?;
    let replicas =
        replica_calculator::replicas(&loads, aim.percent, measured.target.replicas, tolerance).ok_or_else(|| {
            MetricFailure {
                is_unknown: true,
                ..fails("did not receive metrics for targeted pods (pods might be unready)".into())
            }
        })?;
    let of = if container.is_some() { "container resource" } else { "resource" };
    let metric = match aim.amount {
        None => format!("{resource} {of} utilization (percentage of request)"),
        Some(_) => format!("{resource} {of}"),
    };
    Ok((Recommendation { replicas, metric }, status::metric(&aim, &loads.measured)))
}

//! Metrics of the types Pods, Object and External: how many pods their values ask for.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    Object, PodPhase, Quantity,
    k8s_openapi::{
        api::autoscaling::v2::{
            ExternalMetricStatus, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricStatus,
            PodsMetricStatus,
        },
        apimachinery::pkg::api::resource::Quantity as Written,
    },
};

use super::{
    MetricFailure, MetricQuery, MetricSample, MetricsContext, Recommendation,
    pod_loads::{PodLoad, PodLoads, pods_of},
    replica_calculator::{self, Tolerance},
};
use crate::pods;

pub(super) fn recommendation(
    spec: &MetricSpec,
    measured: &MetricsContext<'_>,
    tolerance: Tolerance,
) -> Result<(Recommendation, MetricStatus), MetricFailure> {
    let (metric, target, reason, kind) = match (&spec.pods, &spec.object, &spec.external) {
        (Some(own), ..) => (&own.metric, &own.target, "FailedGetPodsMetric", "pods"),
        (_, Some(own), _) => (&own.metric, &own.target, "FailedGetObjectMetric", own.described_object.kind.as_str()),
        (.., Some(own)) => (&own.metric, &own.target, "FailedGetExternalMetric", "external"),
        _ => {
            let why = format!("unknown metric source type {:?}", spec.type_);
            return Err(MetricFailure { reason: "InvalidMetricSourceType", why, is_unknown: false });
        }
    };
    let name = format!("{kind} metric {}", metric.name);
    let fails = |why: String| MetricFailure { reason, why: format!("unable to get {name}: {why}"), is_unknown: false };
    let unknown = || MetricFailure { is_unknown: true, ..fails("it has no value yet".to_owned()) };

    let mut pods = pods_of(measured.view, measured.target);
    pods.retain(|pod| !pod.meta.is_terminating() && !pods::has_ended(pod));
    let query = MetricQuery::of(spec, metric, measured).map_err(fails)?;
    let samples = (measured.metrics)(&query, &pods).ok_or_else(unknown)?.map_err(fails)?;
    let aim = target.average_value.as_ref().or(target.value.as_ref()).and_then(|aim| Quantity::parse(&aim.0).ok());
    let aim = aim.and_then(|aim| u64::try_from(aim.milli()).ok()).filter(|aim| *aim > 0);
    let aim = aim.ok_or_else(|| fails("its target has neither a value nor an averageValue".to_owned()))?;
    let reading = Reading { samples: &samples, pods: &pods, aim, size: measured.target.replicas, tolerance };
    let (replicas, current) =
        if spec.pods.is_some() { reading.of_pods() } else { reading.of_sum(target) }.ok_or_else(unknown)?;
    // Gateways say nothing both when they have no requests and while they look for a new leader.
    if matches!(query, MetricQuery::Gateway { .. }) && measured.is_early && replicas < reading.size {
        return Err(unknown());
    }

    let (mut status, metric) = (MetricStatus { type_: spec.type_.clone(), ..MetricStatus::default() }, metric.clone());
    match (&spec.pods, &spec.object) {
        (Some(_), _) => status.pods = Some(PodsMetricStatus { metric, current }),
        (_, Some(own)) => {
            status.object =
                Some(ObjectMetricStatus { metric, current, described_object: own.described_object.clone() });
        }
        _ => status.external = Some(ExternalMetricStatus { metric, current }),
    }
    Ok((Recommendation { replicas, metric: name }, status))
}

/// The values of a metric beside its target, both in thousandths.
struct Reading<'a> {
    samples: &'a [MetricSample],
    pods: &'a [&'a Arc<Object>],
    aim: u64,
    size: i32,
    tolerance: Tolerance,
}

impl Reading<'_> {
    /// Each pod has a value. `None` if none has.
    fn of_pods(&self) -> Option<(i32, MetricValueStatus)> {
        let mut values: BTreeMap<&str, u64> = BTreeMap::new();
        for sample in self.samples {
            let value = values.entry(&sample.pod).or_default();
            *value = value.saturating_add(sample.thousandths);
        }
        let (mut loads, load) = (PodLoads::default(), |taken| PodLoad { taken, requested: self.aim });
        for pod in self.pods {
            match values.get(pod.key.name()) {
                _ if pod.facts().phase == PodPhase::Pending => loads.unready.push(load(0)),
                None => loads.missing.push(load(0)),
                Some(value) => loads.counted.push(load(*value)),
            }
        }
        let replicas = replica_calculator::replicas(&loads, 100, self.size, self.tolerance)?;
        let sum = loads.counted.iter().map(|load| load.taken).fold(0, u64::saturating_add);
        let average_value = written(sum / loads.counted.len() as u64);
        Some((replicas, MetricValueStatus { average_value, ..MetricValueStatus::default() }))
    }

    /// All values together are about all pods. `None` if there is none.
    fn of_sum(&self, target: &MetricTarget) -> Option<(i32, MetricValueStatus)> {
        let sum = self.samples.iter().map(|sample| sample.thousandths).reduce(u64::saturating_add)?;
        let mut status = MetricValueStatus::default();
        let (aim, n_sharing) = if target.average_value.is_some() {
            let size = self.size.max(1).unsigned_abs();
            status.average_value = written(sum.div_ceil(size.into()));
            (u128::from(self.aim) * u128::from(size), size as usize)
        } else {
            status.value = written(sum);
            (self.aim.into(), self.pods.iter().filter(|pod| pods::is_ready(pod)).count().max(1))
        };
        Some((replica_calculator::replicas_for_value(sum, aim, n_sharing, self.size, self.tolerance), status))
    }
}

fn written(thousandths: u64) -> Option<Written> {
    Some(Written(Quantity::from_milli(i64::try_from(thousandths).unwrap_or(i64::MAX)).to_string()))
}

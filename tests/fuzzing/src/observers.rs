//! Runs what reads stored objects besides the controllers in `ALL`: tables, diagnosis, alerts, routes, RBAC, autoscaling
//! and the decisions of a node about its pods.

use std::{hint::black_box, sync::Arc, time::Duration};

use copepod_access::RbacIndex;
use copepod_api::{
    Key, LabelSelector, Object, Timestamp, UsageSource, User,
    k8s_openapi::api::{autoscaling::v2::HorizontalPodAutoscaler, core::v1::Pod},
    node::resource_usage::{CpuAndMemory, UsageByContainer, UsageSample},
    resource::{DEPLOYMENTS, PODS},
};
use copepod_controllers::workloads::horizontalpodautoscaler::{
    self, AutoscalerState, MetricQuery, MetricSample, ScaleTarget,
};
use copepod_gateways::RouteTable;
use copepod_pods::{DesiredPod, ObservedPod};
use copepod_registry::Catalog;
use copepod_store::View;

use crate::{FuzzInput, cluster::FuzzCluster, scalars};

pub fn observe(cluster: &FuzzCluster, changed: &[Key], input: &mut FuzzInput<'_>) {
    let FuzzCluster { view, now, .. } = cluster;
    for key in changed {
        serve(view, key, *now);
        black_box(copepod_diagnosis::diagnose(view, key, &|_| true, *now));
        if let Some(pod) = view.get::<Pod>(key.namespace(), key.name()).filter(|_| key.resource == PODS) {
            black_box(copepod_scheduler::explain(view, &pod, *now));
            let observed = ObservedPod::default();
            black_box(copepod_pods::next(DesiredPod { pod: &pod, wanted: true }, &observed, *now));
            black_box(copepod_pods::status(&pod, &observed, *now));
        }
    }
    black_box(copepod_alerts::symptoms(view, *now));
    black_box(RouteTable::of(view).update(view, &cluster.events));
    black_box(RbacIndex::of(view).rules(&User { name: "tenant".into(), ..User::default() }, "default"));
    autoscale(view, Load { amount: scalars::integer(input).unsigned_abs(), at: *now });
}

/// Reads an object as the API server does, in every version of its kind.
pub fn serve(view: &View, key: &Key, now: Timestamp) {
    let Some(object) = view.object(key) else { return };
    for entry in Catalog::of(view).entries().iter().filter(|entry| entry.resource() == key.resource) {
        let shown = entry.show(object);
        black_box((entry.table_row(&shown, now), entry.scale(&shown)));
        entry.fields().for_each(|field| drop(black_box(entry.field(object, field))));
    }
}

/// The value of every measurement.
struct Load {
    amount: u64,
    at: Timestamp,
}

impl UsageSource for Load {
    fn of_pod(&self, _: &Object) -> Option<UsageSample<UsageByContainer>> {
        let taken = vec![("c".to_owned(), CpuAndMemory { cpu_nanocores: self.amount, memory_bytes: self.amount })];
        Some(UsageSample { at: self.at, window: Duration::from_secs(1), taken })
    }

    fn of_node(&self, _: &str) -> Option<UsageSample<CpuAndMemory>> {
        None
    }
}

fn autoscale(view: &View, load: Load) {
    let read = |_: &MetricQuery, pods: &[&Arc<Object>]| {
        let sample = |pod: &&Arc<Object>| MetricSample { pod: pod.key.name().to_owned(), thousandths: load.amount };
        Some(Ok(pods.iter().map(sample).collect()))
    };
    for scaler in view.list::<HorizontalPodAutoscaler>(None) {
        let Some(object) = view.object(&Key::new(DEPLOYMENTS, "default", "web")) else { return };
        let replicas = object.value()["spec"]["replicas"].as_i64().and_then(|n| i32::try_from(n).ok()).unwrap_or(1);
        let mut state = AutoscalerState::default();
        // The second call has a history of recommendations.
        for now in [load.at, load.at + Duration::from_secs(20)] {
            let target = ScaleTarget { object: object.clone(), replicas, selector: LabelSelector::everything() };
            black_box(horizontalpodautoscaler::reconcile(view, &scaler, Ok(target), (&load, &read), &mut state, now));
        }
    }
}

//! Bounds the metrics that the HorizontalPodAutoscalers of a namespace make the leader query.
//!
//! The limits cover annotations and other objects, which the validation of a kind does not see.

use copepod_api::{
    Resource, Status, StatusResult,
    autoscaling::{NAMESPACE_METRICS_MAX, limit_errors},
    k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler,
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{list_at, map_at, text_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

const AUTOSCALERS: Resource = Resource::known("autoscaling", "horizontalpodautoscalers");

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, scaler: &Value) -> StatusResult<()> {
    if !write.is_of(&AUTOSCALERS) {
        return Ok(());
    }
    let measure = |scaler: &Value| {
        // Version 1 has its metrics in an annotation.
        let n_metrics = list_at(&write.entry.store(scaler), "spec.metrics").len();
        let annotations = map_at(scaler, "metadata.annotations");
        (n_metrics, limit_errors(n_metrics, annotations.filter_map(|(name, value)| Some((name, value.as_str()?)))))
    };
    let ((n_metrics, mut errors), (n_before, known)) = (measure(scaler), write.old.map(measure).unwrap_or_default());
    // One that was stored beyond the limits can still report its status and be deleted.
    errors.remove_known(&known);
    if errors.is_empty() && n_metrics > n_before {
        let all = txn.view.list::<HorizontalPodAutoscaler>(Some(write.namespace()));
        let n_stored: usize = all.map(|scaler| scaler.spec.metrics.as_ref().map_or(0, Vec::len)).sum();
        let sum = n_stored + n_metrics - n_before;
        if sum > NAMESPACE_METRICS_MAX {
            let why = format!(
                "the HorizontalPodAutoscalers of this namespace would have {sum} metrics; the limit is \
                 {NAMESPACE_METRICS_MAX}"
            );
            errors.forbidden("spec.metrics", &why);
        }
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(&write.entry.kind, text_at(scaler, "metadata.name"), errors)),
    }
}

//! A tainted node takes only pods that tolerate its taints.

use copepod_api::{k8s_openapi::api::core::v1::Taint, pod::node_affinity::tolerates};

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason};

/// The taint of a cordoned node, which has a filter and a message of its own.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";

pub const FILTER: Filter = Filter { fits, why };

pub fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    repelling(context, row).is_none()
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    reasons.extend(repelling(context, row).map(|taint| FilterReason::Taint {
        key: &taint.key,
        value: taint.value.as_deref().unwrap_or_default(),
        effect: &taint.effect,
    }));
}

fn repelling<'a>(context: &FilterContext<'a>, row: usize) -> Option<&'a Taint> {
    let repels = |taint: &&Taint| {
        matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute")
            && !(taint.key == UNSCHEDULABLE && context.table.cordoned[row])
            && !context.shape.tolerations.iter().any(|toleration| tolerates(toleration, taint))
    };
    context.table.taints[row].iter().find(repels)
}

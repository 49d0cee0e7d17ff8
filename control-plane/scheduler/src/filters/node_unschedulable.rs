//! A cordoned node takes only pods that tolerate the taint of a cordon.
//!
//! A drained node also requires that the pod selects it by name, as the pod of a DaemonSet does. Otherwise the
//! replacement of a pod that tolerates every taint could return to the node that it is being moved off.

use copepod_api::{k8s_openapi::api::core::v1::Taint, pod::node_affinity::tolerates};

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason};

pub const FILTER: Filter = Filter { fits, why };

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    if !context.table.cordoned[row] {
        return true;
    }
    if context.table.drained[row] && context.shape.nodes().is_none() {
        return false;
    }
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    context.shape.tolerations.iter().any(|toleration| tolerates(toleration, &taint))
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    reasons.extend((!fits(context, row)).then_some(FilterReason::Cordoned));
}

//! A host port can be used by one pod at a time.

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason, pods::shape::HostPortRequest};

pub const FILTER: Filter = Filter { fits, why };

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    taken(context, row).is_none()
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    reasons.extend(taken(context, row).map(FilterReason::Port));
}

/// A host port that the pod requests and another pod on the node uses.
fn taken<'a>(context: &FilterContext<'a>, row: usize) -> Option<&'a HostPortRequest> {
    context.shape.ports.iter().find(|wanted| {
        context.table.ports[row].keys().any(|used| {
            used.port == wanted.port
                && used.protocol == wanted.protocol
                && (used.ip == wanted.ip || used.ip.is_empty() || wanted.ip.is_empty())
        })
    })
}

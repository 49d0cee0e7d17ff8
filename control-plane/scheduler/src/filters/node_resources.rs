//! A node must have room for the resources that a pod requests.

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason};

pub const FILTER: Filter = Filter { fits, why };

fn has_room(ask: i64, used: i64, capacity: i64) -> bool {
    ask == 0 || ask <= capacity.saturating_sub(used)
}

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    let (requests, used, capacity) = (&context.shape.requests, &context.table.used[row], &context.table.capacity[row]);
    has_room(requests.cpu, used.cpu, capacity.cpu)
        && has_room(requests.memory, used.memory, capacity.memory)
        && has_room(requests.storage, used.storage, capacity.storage)
        && has_room(requests.pods, used.pods, capacity.pods)
        && requests.other.iter().all(|(name, ask)| has_room(*ask, used.of(name), capacity.of(name)))
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    let (requests, used, capacity) = (&context.shape.requests, &context.table.used[row], &context.table.capacity[row]);
    if !has_room(requests.pods, used.pods, capacity.pods) {
        reasons.push(FilterReason::TooManyPods);
    }
    for name in ["cpu", "memory", "ephemeral-storage"].into_iter().chain(requests.other.keys().map(String::as_str)) {
        if !has_room(requests.of(name), used.of(name), capacity.of(name)) {
            reasons.push(FilterReason::Insufficient(name));
        }
    }
}

//! Keeps expensive steps of a write from delaying all other writes.
//!
//! The leader decides writes one after the other. Most steps cost no more than the size of their object. Some cost what
//! users choose: CEL expressions, and JSON patches with thousands of operations. In the line of writes these steps
//! share a small allowance. When it is used up the attempt ends, the server runs the same requests on another thread,
//! and the results of the steps are kept with their inputs. The next attempt in the line finds them. If an input has
//! changed meanwhile the step is deferred again, so nothing is stored that was not checked.
//!
//! The inputs of a step are the new and the old object. A deferred policy may therefore have seen parameters that have
//! changed since, as every policy may in Kubernetes, where it reads them from a cache.

use copepod_api::{Patch, Request, RequestAction, RequestTarget, StatusResult};
use serde_json::Value;

use crate::{
    allowance::{Lane, StepResult, StepResults},
    webhook_calls::awaiting_webhooks,
    write_txn::WriteTxn,
};

/// Each operation of a JSON patch may move a whole list. Patches that people and programs write have a handful.
const QUICK_OPERATIONS_MAX: usize = 32;

/// A step whose cost users choose.
pub(crate) struct CostlyStep<'a> {
    pub name: &'a str,
    pub target: &'a RequestTarget,
    /// All that its result depends on and that may differ between attempts.
    pub inputs: [&'a Value; 2],
}

impl CostlyStep<'_> {
    /// Runs the step, or returns its result from beside the line. `work` charges `txn.allowance`.
    pub fn run(
        self,
        txn: &mut WriteTxn<'_>,
        work: impl FnOnce(&mut WriteTxn<'_>) -> StatusResult<Option<Value>>,
    ) -> StatusResult<Option<Value>> {
        if let Some(known) = self.known(&txn.answers.steps) {
            txn.warnings.extend(known.warnings.iter().cloned());
            return known.result.clone();
        }
        let (before, n_warnings) = (txn.allowance.left(), txn.warnings.len());
        let result = work(txn);
        let left = txn.allowance.left();
        if left == 0 {
            txn.pending.borrow_mut().is_deferred = true;
            return Err(awaiting_webhooks());
        }
        // While a conversion is pending, the step has not seen its object.
        let is_final = txn.pending.borrow().conversions.is_empty();
        if txn.answers.steps.lane == Lane::Beside && left < before && is_final {
            let warnings = txn.warnings[n_warnings..].to_vec();
            let known = StepResult { inputs: self.inputs.map(Value::clone), result: result.clone(), warnings };
            txn.answers.steps.results.entry(self.key()).or_default().push(known);
        }
        result
    }

    fn known<'r>(&self, steps: &'r StepResults) -> Option<&'r StepResult> {
        if steps.results.is_empty() {
            return None;
        }
        steps.results.get(&self.key())?.iter().find(|known| known.inputs.each_ref() == self.inputs)
    }

    fn key(&self) -> String {
        format!("{} {} {} {}", self.name, self.target.key(), self.target.version, self.target.subresource)
    }
}

/// The cost of a patch that is charged to the allowance: nothing, or more than the line has.
pub(crate) fn patch_cost(patch: &Patch) -> u64 {
    match patch {
        Patch::Json(Value::Array(operations)) if operations.len() > QUICK_OPERATIONS_MAX => u64::from(u32::MAX),
        _ => 0,
    }
}

pub(crate) fn has_costly_patch(request: &Request) -> bool {
    matches!(&request.action, RequestAction::Patch { patch } if patch_cost(patch) > 0)
}

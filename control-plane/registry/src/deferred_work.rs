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

use std::{cell::Cell, collections::BTreeMap};

use copepod_api::{Patch, Request, RequestAction, RequestTarget, StatusResult};
use copepod_cel::Budget;
use copepod_store::View;
use serde_json::Value;

use crate::{
    PreparedTxn, TransactError, TxnEnv, WebhookAnswers, dynamic_admission::awaiting_webhooks, pipeline::WriteTxn,
    transact_with_answers,
};

/// The allowance of a transaction in the line, in CEL's units of about 0.1 µs. Usual policies and rules take a few
/// hundred for an object.
const ALLOWANCE: u64 = 50_000;
const ALLOWANCE_PER_REQUEST: u64 = 2_000;
const ALLOWANCE_MAX: u64 = 1_000_000;

/// Each operation of a JSON patch may move a whole list. Patches that people and programs write have a handful.
const QUICK_OPERATIONS_MAX: usize = 32;

/// The result of an attempt in the line of writes.
pub enum LineOutcome {
    Done(Result<PreparedTxn, TransactError>),
    Deferred(DeferredWork),
}

/// Steps that have to be run beside the line before the requests can be decided.
pub struct DeferredWork {
    view: View,
    answers: WebhookAnswers,
}

/// Like `transact_with_answers`, but ends as soon as the requests turn out to be expensive. They are unchanged then.
pub fn transact_in_line(
    view: &View,
    requests: &mut [Request],
    env: &mut TxnEnv<'_>,
    mut answers: WebhookAnswers,
) -> LineOutcome {
    answers.steps.lane =
        Lane::Line { allowance: ALLOWANCE_MAX.min(ALLOWANCE + ALLOWANCE_PER_REQUEST * requests.len() as u64) };
    match transact_with_answers(view, requests, env, answers) {
        Err(TransactError::PendingCalls { answers, pending }) if pending.is_deferred => {
            LineOutcome::Deferred(DeferredWork { view: view.clone(), answers })
        }
        done => LineOutcome::Done(done),
    }
}

impl DeferredWork {
    /// Runs the steps, which may take seconds. Returns the answers for the next attempt in the line.
    pub fn run(mut self, requests: &mut [Request], env: &mut TxnEnv<'_>) -> WebhookAnswers {
        self.answers.steps.lane = Lane::Beside;
        match transact_with_answers(&self.view, requests, env, self.answers) {
            Err(TransactError::PendingCalls { answers, .. }) => answers,
            _ => unreachable!("an attempt beside the line decides nothing"),
        }
    }
}

/// Where an attempt runs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Lane {
    /// Nobody waits behind it: forecasts and tests.
    #[default]
    Alone,
    Line {
        allowance: u64,
    },
    Beside,
}

/// The steps that were run beside the line, by their names and targets.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepResults {
    pub lane: Lane,
    results: BTreeMap<String, Vec<StepResult>>,
}

#[derive(Clone, Debug)]
struct StepResult {
    inputs: [Value; 2],
    result: StatusResult<Option<Value>>,
    warnings: Vec<String>,
}

/// What the expensive steps of an attempt may still cost.
pub(crate) struct Allowance(Cell<u64>);

impl Allowance {
    pub fn of(lane: Lane) -> Allowance {
        Allowance(Cell::new(match lane {
            Lane::Line { allowance } => allowance,
            Lane::Alone | Lane::Beside => u64::MAX,
        }))
    }

    /// Returns whether work of this cost may be done. If not, the result of the step is discarded.
    pub fn spend(&self, cost: u64) -> bool {
        self.0.set(self.0.get().saturating_sub(cost));
        self.0.get() > 0
    }

    /// Evaluates expressions that may cost `limit` together.
    pub fn evaluate<T>(&self, limit: u64, evaluate: impl FnOnce(&mut Budget) -> T) -> T {
        let granted = limit.min(self.0.get());
        let mut budget = Budget::new(granted);
        let result = evaluate(&mut budget);
        self.spend(granted - budget.left());
        result
    }
}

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
        let (before, n_warnings) = (txn.allowance.0.get(), txn.warnings.len());
        let result = work(txn);
        let left = txn.allowance.0.get();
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

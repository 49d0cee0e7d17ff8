//! How much work an attempt at a write may do, and the results of the steps that ran beside the line (`deferred_work.rs`).

use std::{cell::Cell, collections::BTreeMap};

use copepod_api::StatusResult;
use copepod_cel::Budget;
use serde_json::Value;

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
    pub(crate) results: BTreeMap<String, Vec<StepResult>>,
}

#[derive(Clone, Debug)]
pub(crate) struct StepResult {
    pub(crate) inputs: [Value; 2],
    pub(crate) result: StatusResult<Option<Value>>,
    pub(crate) warnings: Vec<String>,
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

    pub fn left(&self) -> u64 {
        self.0.get()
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

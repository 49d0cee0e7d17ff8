//! Runs a transaction in the leader's line of writes, and its deferred steps beside it (`deferred_work.rs`).

use copepod_api::Request;
use copepod_store::View;

use crate::{PreparedTxn, TransactError, TxnEnv, WebhookAnswers, allowance::Lane, transact_with_answers};

/// The allowance of a transaction in the line, in CEL's units of about 0.1 µs. Usual policies and rules take a few
/// hundred for an object.
const ALLOWANCE: u64 = 50_000;
const ALLOWANCE_PER_REQUEST: u64 = 2_000;
const ALLOWANCE_MAX: u64 = 1_000_000;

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

//! A transaction that is being built: a fork of the view, and the operations that led to it.

use std::{cell::RefCell, collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use copepod_api::{
    Key, Object, Op, Precondition, Resource, Status, StatusResult, Timestamp, Txn, WriteResponse, resource,
};
use copepod_store::{ServiceAllocation, TxnError, View, WatchEvent};
use serde_json::Value;

use crate::{
    TxnEnv,
    allowance::{Allowance, Lane},
    webhook_calls::{PendingCalls, TransactError, WebhookAnswers},
};

/// A fork of a view on which requests are carried out one after the other.
pub(crate) struct WriteTxn<'e> {
    pub view: View,
    /// The time of the first attempt at these requests.
    pub now: Timestamp,
    pub warnings: Vec<String>,
    /// What was given to the Service that is being admitted, and that the view does not show yet.
    pub allocated: BTreeSet<ServiceAllocation>,
    /// The HorizontalPodAutoscalers that these requests delete. The view shows each until its request runs.
    pub deleted_autoscalers: BTreeSet<Key>,
    pub allowance: Allowance,
    /// The size of the objects that were created so far.
    pub created_bytes: usize,
    /// Nothing can be pending, so this is the only attempt, and the objects of the requests may be taken instead of
    /// cloned.
    pub is_final: bool,
    /// The answers that webhooks gave to earlier attempts at the same requests.
    pub answers: WebhookAnswers,
    /// The webhook calls that this attempt needs.
    pub pending: RefCell<PendingCalls>,
    /// The time of this attempt, which the store records.
    at: Timestamp,
    n_drawn: usize,
    dice: &'e mut dyn FnMut() -> u64,
    ops: Vec<Op>,
    events: Vec<WatchEvent>,
    touched: BTreeSet<Key>,
}

impl<'e> WriteTxn<'e> {
    pub fn fork(view: &View, env: &'e mut TxnEnv<'_>, mut answers: WebhookAnswers) -> WriteTxn<'e> {
        WriteTxn {
            view: view.clone(),
            now: *answers.since.get_or_insert(env.now),
            warnings: Vec::new(),
            allocated: BTreeSet::new(),
            deleted_autoscalers: BTreeSet::new(),
            allowance: Allowance::of(answers.steps.lane),
            created_bytes: 0,
            is_final: false,
            answers,
            pending: RefCell::default(),
            at: env.now,
            n_drawn: 0,
            dice: &mut *env.dice,
            ops: Vec::new(),
            events: Vec::new(),
            touched: BTreeSet::new(),
        }
    }

    /// The transaction, unless something is pending. An attempt beside the line only collects results.
    pub fn without_pending_calls(self) -> Result<WriteTxn<'e>, TransactError> {
        if self.pending.borrow().is_empty() && self.answers.steps.lane != Lane::Beside {
            return Ok(self);
        }
        Err(TransactError::PendingCalls { answers: self.answers, pending: Box::new(self.pending.into_inner()) })
    }

    pub fn into_parts(self) -> (Txn, View, Vec<WatchEvent>) {
        (Txn { ops: self.ops }, self.view, self.events)
    }

    pub fn random(&mut self) -> u64 {
        if self.n_drawn == self.answers.random_numbers.len() {
            self.answers.random_numbers.push((self.dice)());
        }
        self.n_drawn += 1;
        self.answers.random_numbers[self.n_drawn - 1]
    }

    pub fn get(&self, resource: &Resource, namespace: &str, name: &str) -> Option<&Arc<Object>> {
        self.view.object(&Key::new(resource.clone(), namespace, name))
    }

    /// Returns an object as it was before this transaction changed or deleted it.
    pub fn replaced(&self, key: &Key) -> Option<&Arc<Object>> {
        let first = self.events.iter().find(|event| event.object.key == *key)?;
        first.previous.as_ref()
    }

    /// Removes an object and returns it as it was, with the revision of its deletion.
    pub fn remove(&mut self, live: &Object) -> StatusResult<Arc<Object>> {
        self.apply(Op::Delete { key: live.key.clone(), expect: Precondition::At(live.revision) })?;
        match self.events.last() {
            Some(event) if event.object.key == live.key => Ok(Arc::new(live.at(event.revision))),
            _ => Err(Status::not_found(&live.key.resource, live.key.name())),
        }
    }

    /// Makes the transaction fail if this object changes before it commits.
    pub fn require_unchanged(&mut self, object: &Object) {
        // An object that this transaction wrote has a precondition already.
        if self.touched.insert(object.key.clone()) {
            self.ops.push(Op::Check { key: object.key.clone(), expect: Precondition::At(object.revision) });
        }
    }

    pub(crate) fn apply(&mut self, op: Op) -> StatusResult<()> {
        if op.key().resource == resource::SERVICES {
            self.allocated.clear();
        }
        let events = self.view.apply_op(&op, self.at).map_err(|refusal| refusal_status(&refusal))?;
        self.events.extend(events);
        // The preconditions of a transaction are checked against the state before its first change. So only the first
        // operation on an object can have one.
        let first = self.touched.insert(op.key().clone());
        self.ops.push(if first { op } else { unconditional(op) });
        Ok(())
    }

    pub fn warn(&mut self, warning: impl Into<String>) {
        self.warnings.push(warning.into());
    }

    /// The response with a stored object.
    pub fn reply(&mut self, object: Arc<Object>, created: bool) -> WriteResponse {
        WriteResponse {
            body: object.bytes(),
            created,
            revision: object.revision,
            warnings: std::mem::take(&mut self.warnings),
            object: Some(object),
        }
    }

    /// The response with something that is not stored: a Status or a Scale.
    pub fn reply_value(&mut self, value: &Value, created: bool) -> WriteResponse {
        WriteResponse {
            body: Bytes::from(value.to_string()),
            created,
            revision: self.view.revision(),
            warnings: std::mem::take(&mut self.warnings),
            object: None,
        }
    }
}

fn unconditional(op: Op) -> Op {
    match op {
        Op::Put { key, body, .. } => Op::Put { key, body, expect: Precondition::Any },
        Op::Delete { key, .. } => Op::Delete { key, expect: Precondition::Any },
        check @ Op::Check { .. } => check,
    }
}

fn refusal_status(refusal: &TxnError) -> Status {
    match refusal {
        TxnError::Exists(key) => Status::already_exists(&key.resource, key.name()),
        TxnError::Absent(key) => Status::not_found(&key.resource, key.name()),
        TxnError::Changed { key, .. } => Status::changed_meanwhile(&key.resource, key.name()),
        TxnError::Malformed { key, reason } => Status::bad_request(format!("{key} is not an object: {reason}")),
    }
}

/// Letters that form no words and are not mistaken for each other.
const NAME_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

pub(crate) const NAME_SUFFIX: usize = 5;

pub(crate) fn random_suffix(txn: &mut WriteTxn<'_>) -> String {
    let mut number = txn.random();
    (0..NAME_SUFFIX)
        .map(|_| {
            let letter = NAME_LETTERS[(number % NAME_LETTERS.len() as u64) as usize];
            number /= NAME_LETTERS.len() as u64;
            char::from(letter)
        })
        .collect()
}

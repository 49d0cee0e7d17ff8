//! A transaction that is being built: a fork of the view, and the operations that led to it.

use std::{cell::RefCell, collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use copepod_api::{
    EncodedObject, Key, Object, Op, Precondition, RequestTarget, Resource, Status, StatusResult, Timestamp, Txn,
    WriteResponse, decode::BODY_BYTES_MAX, resource,
};
use copepod_store::{ServiceAllocation, TxnError, View, WatchEvent};
use serde_json::Value;

use super::LiveObject;
use crate::{
    KindEntry, TxnEnv,
    deferred_work::{Allowance, Lane},
    dynamic_admission::{PendingCalls, TransactError, WebhookAnswers},
};

/// The size of one object. Every server keeps every object in memory and sends it to every watcher; larger data belongs
/// in a volume or a registry. Kubernetes has the same limit, so objects that fit there fit here.
pub const OBJECT_BYTES_MAX: usize = 1536 * 1024;

/// A fork of a view on which requests are carried out one after the other.
pub(crate) struct WriteTxn<'e> {
    pub view: View,
    /// The time of the first attempt at these requests.
    pub now: Timestamp,
    pub warnings: Vec<String>,
    /// What was given to the Service that is being admitted, and that the view does not show yet.
    pub allocated: BTreeSet<ServiceAllocation>,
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

#[cfg(test)]
thread_local! {
    static ENCODED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// How many objects this thread has encoded.
#[cfg(test)]
pub fn n_encoded() -> usize {
    ENCODED.get()
}

/// Counts an encoding, for tests.
fn count_encoding(body: EncodedObject) -> EncodedObject {
    #[cfg(test)]
    ENCODED.set(ENCODED.get() + 1);
    body
}

impl<'e> WriteTxn<'e> {
    pub fn fork(view: &View, env: &'e mut TxnEnv<'_>, mut answers: WebhookAnswers) -> WriteTxn<'e> {
        WriteTxn {
            view: view.clone(),
            now: *answers.since.get_or_insert(env.now),
            warnings: Vec::new(),
            allocated: BTreeSet::new(),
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

    /// The stored object, or the error that it does not exist.
    ///
    /// It is a copy, so that its decoded form is dropped with the request. Decoded in place, every object that was ever
    /// written to would keep its decoded form, which is ten times as large, as long as a view or the event history
    /// refers to it.
    pub fn find(&self, entry: &KindEntry, target: &RequestTarget) -> StatusResult<Arc<Object>> {
        match self.view.object(&entry.key(target)) {
            Some(object) => self.show(entry, &Arc::new(object.uncached())),
            None => Err(Status::not_found(&entry.kind.resource(), &target.name)),
        }
    }

    /// Stores a new object. `managed_fields` are its managed fields, unless `value` has them.
    pub fn create(
        &mut self,
        entry: &KindEntry,
        (namespace, name): (&str, &str),
        value: &Value,
        managed_fields: &str,
    ) -> StatusResult<Arc<Object>> {
        let (resource, value) = (entry.resource(), self.stored(entry, value)?);
        let body = count_encoding(EncodedObject::encode_with_managed_fields(&value, managed_fields))
            .read_from(&resource, &value);
        self.created_bytes += body.bytes.len();
        self.put(entry, Key::new(resource, namespace, name), body, Precondition::Absent)
    }

    /// Replaces a stored object with `value`.
    pub fn replace(
        &mut self,
        entry: &KindEntry,
        live: &LiveObject,
        value: &Value,
        managed_fields: &str,
    ) -> StatusResult<Arc<Object>> {
        let resource = &live.key.resource;
        let body = match live.partial() {
            Some(partial) => partial.encode(value, managed_fields).read_from(resource, value),
            None => {
                let value = self.stored(entry, value)?;
                EncodedObject::encode(&value).read_from(resource, &value)
            }
        };
        self.put(entry, live.key.clone(), count_encoding(body), Precondition::At(live.revision))
    }

    /// Stores an object and returns it as `entry` shows it.
    fn put(
        &mut self,
        entry: &KindEntry,
        key: Key,
        body: EncodedObject,
        expect: Precondition,
    ) -> StatusResult<Arc<Object>> {
        check_size(entry, &key, &body.bytes)?;
        self.apply(Op::Put { key: key.clone(), body, expect })?;
        match self.view.object(&key) {
            Some(stored) => self.show(entry, stored),
            None => Err(Status::internal(format!("{key} was not found after it was stored"))),
        }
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

    fn apply(&mut self, op: Op) -> StatusResult<()> {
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

/// Kubernetes stores built-in kinds as protobuf, where a line end or a quote in a text takes one byte. Their JSON may be
/// longer by its escapes, as long as a request can carry it.
fn check_size(entry: &KindEntry, key: &Key, json: &[u8]) -> StatusResult<()> {
    if json.len() <= OBJECT_BYTES_MAX {
        return Ok(());
    }
    let size = if entry.is_custom() { json.len() } else { unescaped_len(json) };
    let why = match size {
        _ if size > OBJECT_BYTES_MAX => format!("{size} bytes exceed the object size limit of {OBJECT_BYTES_MAX}"),
        _ if json.len() > BODY_BYTES_MAX => {
            format!("{} bytes of JSON exceed the request size limit of {BODY_BYTES_MAX}", json.len())
        }
        _ => return Ok(()),
    };
    let object: Value = serde_json::from_slice(json).unwrap_or_default();
    let (resource, name, field) = (&key.resource, key.name(), largest_field(&object));
    Err(Status::too_large(format!("{resource} \"{name}\" is too large: {why}; its largest part is {field}")))
}

fn unescaped_len(json: &[u8]) -> usize {
    let (mut at, mut length) = (0, 0);
    while at < json.len() {
        at += match json[at..] {
            [b'\\', b'u', ..] => 6,
            [b'\\', ..] => 2,
            _ => 1,
        };
        length += 1;
    }
    length
}

/// The path of the largest field of the largest field.
fn largest_field(object: &Value) -> String {
    fn largest(value: &Value) -> Option<(&String, &Value)> {
        value.as_object()?.iter().max_by_key(|(_, field)| field.to_string().len())
    }
    let path = std::iter::successors(largest(object), |(_, field)| largest(field)).take(2);
    path.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(".")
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

//! Reads and writes the objects of a transaction as their kind stores them.

mod conversion;

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use copepod_api::{
    EncodedObject, Key, Object, Op, PartialObject, Precondition, RequestTarget, Status, StatusResult,
    decode::BODY_BYTES_MAX, stored_value,
};
use serde_json::Value;

use crate::{KindEntry, write_txn::WriteTxn};

/// The stored object that a request changes, either whole or without the parts of the spec that the request cannot
/// touch.
pub(crate) struct LiveObject {
    pub(crate) object: Arc<Object>,
    pub(crate) partial: Option<PartialObject>,
    /// The decoded form of a large object. In the object's own cache, it would outlive a request that changes nothing.
    pub(crate) large: OnceLock<Value>,
}

impl LiveObject {
    /// The whole object.
    pub fn whole(object: Arc<Object>) -> LiveObject {
        LiveObject { object, partial: None, large: OnceLock::new() }
    }

    /// `Some` if parts of the spec are left out. These must be neither defaulted nor validated.
    pub fn partial(&self) -> Option<&PartialObject> {
        self.partial.as_ref()
    }

    /// The managed fields, if they are kept beside the value.
    pub fn managed_fields(&self) -> &str {
        self.partial.as_ref().map_or("", PartialObject::managed_fields)
    }

    pub fn value(&self) -> &Value {
        match &self.partial {
            Some(partial) => partial.value(),
            None if self.object.is_large() => self.large.get_or_init(|| self.object.to_value()),
            None => self.object.value(),
        }
    }
}

impl Deref for LiveObject {
    type Target = Arc<Object>;

    fn deref(&self) -> &Arc<Object> {
        &self.object
    }
}

/// The size of one object. Every server keeps every object in memory and sends it to every watcher; larger data belongs
/// in a volume or a registry. Kubernetes has the same limit, so objects that fit there fit here.
pub const OBJECT_BYTES_MAX: usize = 1536 * 1024;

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
    let object = stored_value(json);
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

impl WriteTxn<'_> {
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
}

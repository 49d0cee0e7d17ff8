//! An object as the store keeps it.
//!
//! An object is stored as its canonical JSON. Lists, watch events and assignments to nodes are copied from these bytes.
//! The typed form is decoded at most once a revision, on first use, and shared by all readers. The encoder does not
//! know the object's revision yet, because the state machine assigns it. So the encoding leaves a gap for it
//! (`EncodedObject`), and storing an object means filling the gap.

pub(crate) mod facts;
pub(crate) mod from_json;
pub(crate) mod json_writer;
pub mod key;
pub mod metadata;
pub(crate) mod packed_text;
pub(crate) mod partial;
pub mod string_map;
pub mod typed;

use std::{
    any::Any,
    borrow::Cow,
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use kube_core::TypeMeta;
use serde::{Deserialize, Deserializer, de::DeserializeOwned};
use serde_json::Value;

use crate::{
    Key, Meta, Resource, Revision, TypedResource, json, json_text,
    object::{
        facts::{KindFacts, NodeFacts, NodeHead, PartialPod, PodFacts},
        json_writer::{separate, write_json, write_string},
        packed_text::{ObjectText, TextCell},
        typed::ObjectDecodeError,
    },
    resource,
};

/// The metadata field that records which manager set which field.
pub(crate) const MANAGED_FIELDS: &str = "managedFields";

/// Canonical JSON (sorted keys, no white space) with a gap for the value of `metadata.resourceVersion`.
#[derive(Clone, Debug)]
pub struct EncodedObject {
    pub bytes: Bytes,
    /// The offset between the quotes of `"resourceVersion":""`.
    pub gap: u32,
    /// The parsed header, if the encoder had it at hand.
    head: Option<Arc<ObjectHeader>>,
}

impl PartialEq for EncodedObject {
    fn eq(&self, other: &EncodedObject) -> bool {
        (&self.bytes, self.gap) == (&other.bytes, other.gap)
    }
}

/// What is parsed of an object when it is stored.
#[derive(Clone, Debug)]
struct ObjectHeader {
    meta: Meta,
    node: Option<Arc<str>>,
    facts: Option<Box<KindFacts>>,
}

impl ObjectHeader {
    /// Parses `text`, which must be exactly one object.
    fn of(key: &Key, text: &[u8]) -> Result<ObjectHeader, ObjectDecodeError> {
        let mut text = serde_json::Deserializer::from_slice(text);
        let head = ObjectHeader::read(&key.resource, &mut text).and_then(|head| text.end().map(|()| head));
        head.map_err(|error| ObjectDecodeError::new(key, error))
    }

    fn read<'o, D: Deserializer<'o>>(resource: &Resource, object: D) -> Result<ObjectHeader, D::Error> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct MetaOnly {
            metadata: Meta,
        }
        let (meta, node, facts) = if *resource == resource::PODS {
            let mut head = PartialPod::deserialize(object)?;
            let (node, facts) = (head.node(), head.facts());
            (head.metadata, node, Some(KindFacts::Pod(facts)))
        } else if *resource == resource::NODES {
            let mut head = NodeHead::deserialize(object)?;
            let facts = head.facts();
            (head.metadata, None, Some(KindFacts::Node(facts)))
        } else {
            (MetaOnly::deserialize(object)?.metadata, None, None)
        };
        Ok(ObjectHeader { meta, node, facts: facts.map(Box::new) })
    }
}

impl EncodedObject {
    /// Wraps bytes that were encoded elsewhere.
    pub fn new(bytes: Bytes, gap: u32) -> EncodedObject {
        EncodedObject { bytes, gap, head: None }
    }

    /// Takes the header from `object` instead of parsing the text again, which saves a quarter of the time to bind a
    /// pod. `object` is the value that was encoded, or its partial form.
    pub fn read_from(self, resource: &Resource, object: &Value) -> EncodedObject {
        // If the header cannot be parsed, storing the object fails.
        EncodedObject { head: ObjectHeader::read(resource, object).ok().map(Arc::new), ..self }
    }

    /// Encodes an object without the `metadata.resourceVersion` that it carries.
    ///
    /// `object` must be a JSON object. If its `metadata` is missing or of another type, an empty object is written, so
    /// that a broken caller gets an object without a name, which the store refuses, and no panic.
    pub fn encode(object: &Value) -> EncodedObject {
        EncodedObject::encode_with(object, "", |out, _, value| write_json(out, value))
    }

    /// Like `encode`, for an object without managed fields: `owners` is their JSON, and empty if there are none.
    pub fn encode_with_managed_fields(object: &Value, owners: &str) -> EncodedObject {
        EncodedObject::encode_with(object, owners, |out, _, value| write_json(out, value))
    }

    /// Like `encode_with_managed_fields`; `write` writes the values of the fields other than the metadata.
    pub(crate) fn encode_with(
        object: &Value,
        owners: &str,
        write: impl Fn(&mut Vec<u8>, &str, &Value),
    ) -> EncodedObject {
        let mut out = Vec::with_capacity(1024);
        let mut gap = 0;
        out.push(b'{');
        let mut first = true;
        let empty = serde_json::Map::new();
        let fields = object.as_object().unwrap_or(&empty);
        let mut metadata_written = false;
        for (name, value) in fields {
            if !metadata_written && name.as_str() >= "metadata" {
                separate(&mut out, &mut first);
                let metadata = fields.get("metadata").and_then(Value::as_object).unwrap_or(&empty);
                gap = write_metadata(&mut out, metadata, owners);
                metadata_written = true;
            }
            if name != "metadata" {
                separate(&mut out, &mut first);
                write_string(&mut out, name);
                out.push(b':');
                write(&mut out, name, value);
            }
        }
        if !metadata_written {
            separate(&mut out, &mut first);
            gap = write_metadata(&mut out, &empty, owners);
        }
        out.push(b'}');
        EncodedObject::new(out.into(), gap)
    }

    /// The JSON with `revision` in the gap.
    pub fn at(&self, revision: Revision) -> Bytes {
        let gap = self.gap as usize;
        let number = revision.0.to_string();
        let mut out = Vec::with_capacity(self.bytes.len() + number.len());
        out.extend_from_slice(&self.bytes[..gap]);
        out.extend_from_slice(number.as_bytes());
        out.extend_from_slice(&self.bytes[gap..]);
        out.into()
    }
}

fn write_metadata(out: &mut Vec<u8>, metadata: &serde_json::Map<String, Value>, owners: &str) -> u32 {
    out.extend_from_slice(b"\"metadata\":{");
    let mut first = true;
    let mut gap = None;
    let mut owners = Some(owners).filter(|owners| !owners.is_empty());
    for (name, value) in metadata {
        if name.as_str() >= MANAGED_FIELDS
            && let Some(owners) = owners.take()
        {
            write_owners(out, &mut first, owners);
        }
        if gap.is_none() && name.as_str() >= "resourceVersion" {
            gap = Some(write_gap(out, &mut first));
        }
        if name != "resourceVersion" {
            separate(out, &mut first);
            write_string(out, name);
            out.push(b':');
            write_json(out, value);
        }
    }
    if let Some(owners) = owners {
        write_owners(out, &mut first, owners);
    }
    let gap = gap.unwrap_or_else(|| write_gap(out, &mut first));
    out.push(b'}');
    gap
}

fn write_owners(out: &mut Vec<u8>, first: &mut bool, owners: &str) {
    separate(out, first);
    write_string(out, MANAGED_FIELDS);
    out.push(b':');
    out.extend_from_slice(owners.as_bytes());
}

fn write_gap(out: &mut Vec<u8>, first: &mut bool) -> u32 {
    separate(out, first);
    out.extend_from_slice(b"\"resourceVersion\":\"");
    let gap = out.len() as u32;
    out.push(b'"');
    gap
}

/// One object at one revision. Immutable; shared by every view that contains it.
pub struct Object {
    pub key: Key,
    pub revision: Revision,
    pub meta: Meta,
    /// `spec.nodeName` of a pod, for the index of pods by node.
    pub node: Option<Arc<str>>,
    facts: Option<Box<KindFacts>>,
    held: TextCell,
    size: u32,
    gap: u32,
    /// Most objects are never decoded, so an empty cache takes one word.
    cache: OnceLock<Box<DecodeCache>>,
}

/// Decoded forms, each made on first use.
#[derive(Default)]
struct DecodeCache {
    value: OnceLock<Value>,
    typed: OnceLock<Arc<dyn Any + Send + Sync>>,
    derived: OnceLock<Arc<dyn Any + Send + Sync>>,
}

impl Object {
    /// Makes the object that the state machine stores: `body` with its revision filled in.
    pub fn store(key: Key, body: &EncodedObject, revision: Revision) -> Result<Object, ObjectDecodeError> {
        let ObjectHeader { meta, node, facts } = match &body.head {
            Some(head) => ObjectHeader::clone(head),
            None => ObjectHeader::of(&key, &body.bytes)?,
        };
        let (bytes, gap) = (body.at(revision), body.gap);
        let size = bytes.len() as u32;
        Ok(Object { held: TextCell::new(bytes), size, gap, key, revision, meta, node, facts, cache: OnceLock::new() })
    }

    /// Restores an object from the parts that `form`, `revision` and `gap` gave, in the same form.
    pub fn restore(key: Key, revision: Revision, gap: u32, form: ObjectText) -> Result<Object, ObjectDecodeError> {
        let refuse = |why: &str| ObjectDecodeError::new(&key, serde::de::Error::custom(why));
        let text = form.text().ok_or_else(|| refuse("failed to decompress the stored object"))?;
        let number = format!("{}\"", revision.0);
        if !text.get(gap as usize..).is_some_and(|rest| rest.starts_with(number.as_bytes())) {
            return Err(refuse("the stored object has a different revision"));
        }
        let ObjectHeader { meta, node, facts } = ObjectHeader::of(&key, &text)?;
        let size = text.len() as u32;
        Ok(Object { held: form.into(), size, gap, key, revision, meta, node, facts, cache: OnceLock::new() })
    }

    /// The stored form of the text, for snapshots, which `restore` reads back.
    pub fn form(&self) -> ObjectText {
        self.held.form().clone()
    }

    /// The offset of the revision in the text.
    pub fn gap(&self) -> u32 {
        self.gap
    }

    /// The canonical JSON, resourceVersion included. If the object is packed (`DictionaryPacker`), every call unpacks a
    /// copy, so a caller that needs it more than once should keep it.
    pub fn bytes(&self) -> Bytes {
        self.held.text(self.size())
    }

    /// Calls `read` with the canonical JSON. This is cheaper than `bytes`, whose reference count costs a cache miss.
    /// The text is locked meanwhile, so `read` must not use any `Object`.
    pub fn with_text<T>(&self, read: impl FnOnce(&[u8]) -> T) -> T {
        self.held.with_text(self.size(), read)
    }

    /// Loads the names and texts of a few objects into the processor's cache. Objects are scattered over the heap, so
    /// a list would wait for each cache miss in turn. In a tight loop the misses overlap.
    pub fn preload(objects: &[Arc<Object>]) {
        for object in objects {
            std::hint::black_box(object.key.name().bytes().next());
        }
        TextCell::preload(objects.iter().map(|object| &object.held));
    }

    /// The length of the canonical JSON in bytes, whether packed or not.
    pub fn size(&self) -> usize {
        self.size as usize
    }

    /// Whether the object is far larger than usual. Its decoded forms may take a hundred times its size, so code that
    /// reads many objects should not cache them.
    pub fn is_large(&self) -> bool {
        self.size > 32 << 10
    }

    /// How many bytes the text takes in memory: fewer if it is packed.
    pub fn held_size(&self) -> usize {
        self.held.size()
    }

    pub(crate) fn held(&self) -> &TextCell {
        &self.held
    }

    /// The object with its text unpacked: itself, or a copy if it is packed.
    pub fn unpacked(self: &Arc<Object>) -> Arc<Object> {
        if matches!(*self.held.form(), ObjectText::Plain(_)) {
            return self.clone();
        }
        Arc::new(Object { held: TextCell::new(self.bytes()), ..self.uncached() })
    }

    /// The encoding without its revision: objects are equal if their bodies are.
    pub fn body(&self) -> EncodedObject {
        let text = self.bytes();
        let (before, after) = text.split_at(self.gap as usize);
        let digits = after.iter().take_while(|byte| byte.is_ascii_digit()).count();
        EncodedObject::new([before, &after[digits..]].concat().into(), self.gap)
    }

    /// What is known of a pod without decoding it; `PodFacts::NONE` for other objects.
    pub fn facts(&self) -> &PodFacts {
        match self.facts.as_deref() {
            Some(KindFacts::Pod(facts)) => facts,
            _ => PodFacts::NONE,
        }
    }

    /// What is known of a node without decoding it; `NodeFacts::NONE` for other objects.
    pub fn node_facts(&self) -> &NodeFacts {
        match self.facts.as_deref() {
            Some(KindFacts::Node(facts)) => facts,
            _ => NodeFacts::NONE,
        }
    }

    /// Decodes the object as the Rust type of its kind and does not cache the result, for callers that need it once.
    /// The managed fields are left out: they take most of the memory of a small object, and code that needs them reads
    /// the JSON.
    pub fn decoded<T: TypedResource>(&self) -> Result<T, ObjectDecodeError> {
        let bytes = self.bytes();
        let text = without_managed_fields(&bytes, self.gap as usize);
        let mut decoded = T::from_json(&text).map_err(|error| ObjectDecodeError::new(&self.key, error))?;
        decoded.metadata_mut().managed_fields = None;
        Ok(decoded)
    }

    /// The JSON without managed fields, which are a third of a pod, for readers that never need them.
    pub fn bytes_without_managed_fields(&self) -> Bytes {
        let bytes = self.bytes();
        match without_managed_fields(&bytes, self.gap as usize) {
            Cow::Owned(text) => text.into(),
            Cow::Borrowed(_) => bytes.clone(),
        }
    }

    /// Appends the JSON of the metadata. It is not parsed up to the revision, which skips the managed fields.
    pub fn copy_metadata(&self, out: &mut Vec<u8>) {
        self.with_text(|text| {
            let range = metadata_range(text, self.gap as usize).expect("a stored object has metadata");
            out.extend_from_slice(&text[range]);
        });
    }

    /// Whether the object has cached a decoded form.
    pub fn is_decoded(&self) -> bool {
        self.cache.get().is_some()
    }

    fn cache(&self) -> &DecodeCache {
        self.cache.get_or_init(Box::default)
    }

    /// The object as a JSON value. Decoded on the first call and cached.
    pub fn value(&self) -> &Value {
        self.cache().value.get_or_init(|| self.to_value())
    }

    /// The same without caching the result, for callers that need it once or change it.
    pub fn to_value(&self) -> Value {
        json::stored_value(&self.bytes())
    }

    /// Its `apiVersion` and `kind`, read without decoding the rest.
    pub fn type_meta(&self) -> TypeMeta {
        let named = || {
            let value = self.to_value();
            let [api_version, kind] = ["apiVersion", "kind"].map(|field| json::text_at(&value, field).to_owned());
            TypeMeta { api_version, kind }
        };
        self.part().unwrap_or_else(|_| named())
    }

    /// Decodes the fields that `T` names, for callers that need few of many objects.
    pub fn part<T: DeserializeOwned>(&self) -> Result<T, ObjectDecodeError> {
        serde_json::from_slice(&self.bytes()).map_err(|error| ObjectDecodeError::new(&self.key, error))
    }

    /// The object as the Rust type of its kind. Decoded on the first call and cached; an object has one such type.
    pub fn typed<T: TypedResource>(&self) -> Result<&T, ObjectDecodeError> {
        let cache = &self.cache().typed;
        if cache.get().is_none() {
            // Another thread may have been faster; then both decoded the same bytes.
            let _ = cache.set(Arc::new(self.decoded::<T>()?));
        }
        cache
            .get()
            .and_then(|any| any.downcast_ref::<T>())
            .ok_or_else(|| ObjectDecodeError::other_type(&self.key, std::any::type_name::<T>()))
    }

    /// A value that depends on this object alone and is expensive to compute, such as the kinds of a
    /// CustomResourceDefinition. Computed on the first call and cached; an object has one such type.
    pub fn derived<T: Send + Sync + 'static>(&self, make: impl FnOnce(&Object) -> T) -> Option<Arc<T>> {
        let derived = self.cache().derived.get_or_init(|| Arc::new(make(self)));
        derived.clone().downcast::<T>().ok()
    }

    /// The same object at the same revision with another JSON, for conversion to another version of its kind.
    pub fn with_value(&self, value: &Value) -> Result<Object, ObjectDecodeError> {
        Object::store(self.key.clone(), &EncodedObject::encode(value), self.revision)
    }

    /// The same object with another revision: the final state in the event of a deletion.
    pub fn at(&self, revision: Revision) -> Object {
        let bytes = self.body().at(revision);
        Object { revision, size: bytes.len() as u32, held: TextCell::new(bytes), ..self.uncached() }
    }

    /// The object without a revision, for the response to a dry-run create. It must not be stored.
    pub fn without_revision(&self) -> Object {
        const FIELD: &str = "\"resourceVersion\":\"";
        let (text, gap) = (self.bytes(), self.gap as usize);
        let digits = text[gap..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (mut from, mut to) = (gap.saturating_sub(FIELD.len()), gap + digits + 1);
        // One of the adjacent commas goes with the field.
        if text.get(to) == Some(&b',') {
            to += 1;
        } else if text[..from].ends_with(b",") {
            from -= 1;
        }
        let bytes = [&text[..from], &text[to..]].concat();
        let (size, held) = (bytes.len() as u32, TextCell::new(bytes.into()));
        Object { revision: Revision(0), size, gap: from as u32, held, ..self.uncached() }
    }

    /// A copy that shares its text but has no cached forms. A decoded form is ten times as large as the text, and would
    /// otherwise stay in memory as long as a view or the event log holds the object.
    pub fn uncached(&self) -> Object {
        Object {
            key: self.key.clone(),
            revision: self.revision,
            meta: self.meta.clone(),
            node: self.node.clone(),
            facts: self.facts.clone(),
            held: self.held.clone(),
            size: self.size,
            gap: self.gap,
            cache: OnceLock::new(),
        }
    }
}

/// Finds the value of `metadata` in canonical JSON.
fn metadata_range(text: &[u8], gap: usize) -> Option<Range<usize>> {
    let start = text.len() - json_text::seek_field(text, "metadata")?.len();
    let end = metadata_end_after_revision(text, gap).or_else(|| json_text::value_end(text, start))?;
    Some(start..end)
}

/// Finds the end of the metadata from its revision. The response to a dry run has none.
fn metadata_end_after_revision(text: &[u8], gap: usize) -> Option<usize> {
    if !text.get(gap)?.is_ascii_digit() {
        return None;
    }

    let mut end = json_text::string_end(text, gap - 1)?;
    while *text.get(end)? == b',' {
        let colon = json_text::string_end(text, end + 1)?;
        end = json_text::value_end(text, colon + 1)?;
    }
    (text[end] == b'}').then_some(end + 1)
}

/// Canonical JSON without `metadata.managedFields`, which take as long to decode as the rest of many objects. `gap`
/// lies behind them in the same metadata, because field names are sorted.
fn without_managed_fields(text: &[u8], gap: usize) -> Cow<'_, [u8]> {
    const NAME: &[u8] = b"\"managedFields\":";
    let before = &text[..gap.min(text.len())];
    let Some(from) = memchr::memmem::rfind(before, NAME) else { return Cow::Borrowed(text) };
    let Some(to) = json_text::value_end(before, from + NAME.len()) else { return Cow::Borrowed(text) };
    // A field of the same name elsewhere, as in a template, is followed by the end of the object that contains it.
    let is_own = before.get(to) == Some(&b',') && !leaves_object(&before[to..]);
    if is_own { Cow::Owned([&text[..from], &text[to + 1..]].concat()) } else { Cow::Borrowed(text) }
}

/// Whether this part of an object's JSON ends beyond the end of the object.
fn leaves_object(text: &[u8]) -> bool {
    let (mut depth, mut in_text, mut escaped) = (0_usize, false, false);
    for byte in text {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_text,
            b'"' => in_text = !in_text,
            b'{' | b'[' if !in_text => depth += 1,
            b'}' | b']' if !in_text => match depth.checked_sub(1) {
                Some(outer) => depth = outer,
                None => return true,
            },
            _ => {}
        }
    }
    false
}

impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.key, self.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_revision_is_filled_into_its_sorted_place() {
        let body = EncodedObject::encode(&json!({
            "kind": "Pod", "apiVersion": "v1", "spec": {"nodeName": "n1"},
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "99"},
        }));
        let object = Object::store(Key::new(resource::PODS, "", "a"), &body, Revision(7)).unwrap();
        let stored = object.bytes();
        let text = std::str::from_utf8(&stored).unwrap();
        assert_eq!(
            text,
            r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"a","resourceVersion":"7","uid":"u"},"spec":{"nodeName":"n1"}}"#
        );
        assert_eq!(object.node.as_deref(), Some("n1"));
        assert_eq!(object.body(), body);
        assert_eq!(object.at(Revision(1234)).value()["metadata"]["resourceVersion"], "1234");
    }

    #[test]
    fn a_typed_form_leaves_out_who_set_what() {
        let body = EncodedObject::encode(&json!({"kind": "Node", "apiVersion": "v1", "metadata": {
            "name": "n1", "managedFields": [{"manager": "kubectl", "fieldsV1": {"f:spec": {"f:taints": {}}}}],
        }}));
        let object = Object::store(Key::new(resource::NODES, "", "n1"), &body, Revision(7)).unwrap();
        let node = object.typed::<k8s_openapi::api::core::v1::Node>().unwrap();
        assert_eq!((node.metadata.name.as_deref(), &node.metadata.managed_fields), (Some("n1"), &None));
        assert_eq!(object.value()["metadata"]["managedFields"][0]["manager"], "kubectl");
    }

    #[test]
    fn nothing_else_is_left_out() {
        use k8s_openapi::api::apps::v1::ReplicaSet;
        let who =
            json!([{"manager": "a \\ \"managedFields\":[],{ b", "fieldsV1": {"f:metadata": {"f:managedFields": {}}}}]);
        let owners = json!([{"apiVersion": "v1", "kind": "[", "name": "}", "uid": "\\\"}"}]);
        let text = who.to_string();
        for own in [None, Some(&who), Some(&json!([]))] {
            for template in
                [json!({}), json!({"managedFields": who, "name": "x"}), json!({"labels": {"managedFields": "y"}})]
            {
                let mut value = json!({
                    "apiVersion": "apps/v1", "kind": "ReplicaSet",
                    "metadata": {"annotations": {"managedFields": text}, "name": "a", "ownerReferences": owners},
                    "spec": {"selector": {}, "template": {"metadata": template}},
                });
                if let Some(own) = own {
                    value["metadata"]["managedFields"] = own.clone();
                }
                let key = Key::new(resource::REPLICA_SETS, "", "a");
                let object = Object::store(key, &EncodedObject::encode(&value), Revision(7)).unwrap();
                let mut whole: ReplicaSet = serde_json::from_slice(&object.bytes()).unwrap();
                whole.metadata.managed_fields = None;
                assert_eq!(object.decoded::<ReplicaSet>().unwrap(), whole, "{value}");
                let left: Value = serde_json::from_slice(&object.bytes_without_managed_fields()).unwrap();
                value["metadata"].as_object_mut().unwrap().remove("managedFields");
                value["metadata"]["resourceVersion"] = json!("7");
                assert_eq!(left, value);
            }
        }
        // In another object, which precedes the metadata.
        let value = json!({"data": {"metadata": {"managedFields": who, "name": "x"}}, "metadata": {"name": "a"}});
        let body = EncodedObject::encode(&value);
        assert_eq!(*without_managed_fields(&body.bytes, body.gap as usize), *body.bytes);
    }

    #[test]
    fn an_object_without_metadata_still_gets_a_revision() {
        for value in [json!({}), json!({"kind": "A"}), json!({"spec": 1}), json!({"metadata": 3, "z": 1})] {
            let text: Value = serde_json::from_slice(&EncodedObject::encode(&value).at(Revision(5))).unwrap();
            assert_eq!(text["metadata"]["resourceVersion"], "5", "{value}");
        }
    }

    #[test]
    fn the_metadata_is_found_with_and_without_a_revision() {
        for metadata in [json!({}), json!({"name": "}"}), json!({"name": "a", "selfLink": "\",", "uid": "}"})] {
            let value = json!({"data": {"metadata": {}}, "metadata": metadata, "spec": {"metadata": {}}});
            let key = Key::new(resource::CONFIG_MAPS, "d", "a");
            let stored = Object::store(key, &EncodedObject::encode(&value), Revision(17)).unwrap();

            for object in [stored.without_revision(), stored] {
                let mut copied = Vec::new();
                object.copy_metadata(&mut copied);
                assert_eq!(String::from_utf8(copied).unwrap(), object.value()["metadata"].to_string());
            }
        }
    }

    #[test]
    fn an_object_of_any_depth_is_decoded_whole() {
        let deep = (0..100).fold(serde_json::json!("a\"b"), |inner, _| serde_json::json!({"list": [inner, 1.5, null]}));
        let body = EncodedObject::encode(&serde_json::json!({"metadata": {"name": "a"}, "spec": deep}));
        let object = Object::store(Key::new(resource::CONFIG_MAPS, "d", "a"), &body, Revision(1)).unwrap();
        assert_eq!(object.to_value()["spec"], deep);
    }
}

//! Whatever the store accepts, every reader decodes. The inputs are derived from the schemas: each field of each typed
//! kind gets the extreme values of every type, alone in an object, so all other fields are absent.

use serde_json::{Value, json};

use crate::{
    FromJson, Schema,
    k8s_openapi::{self, api::core::v1::Service},
    schema::{Node, Slot, Text, testing},
};

/// A kind, and its decoder.
struct TypedKind {
    schema: std::sync::Arc<Schema>,
    head: Value,
    decode: fn(&Value) -> Result<(), String>,
}

fn typed_kind<T: FromJson + k8s_openapi::Resource>() -> TypedKind {
    TypedKind {
        schema: Schema::of(&crate::Kind { version: T::VERSION.into(), ..testing::built_in(T::GROUP, T::KIND, "") }),
        head: json!({"apiVersion": T::API_VERSION, "kind": T::KIND}),
        decode: |object| T::from_value(object).map(drop),
    }
}

fn typed_kinds() -> Vec<TypedKind> {
    macro_rules! list {
        ($($type:ty,)*) => { vec![$(typed_kind::<$type>()),*] };
    }
    copepod_kinds::with_kinds!(list)
}

/// Values for a slot that differ in one place.
fn variants(schema: &Schema, slot: &Slot) -> Vec<Value> {
    let numbers = json!([-0.0, 3.0, 1.5, 1e18, i32::MAX, 1_i64 << 31, i64::MIN, u64::MAX]);
    let own = match schema.node(slot) {
        Node::Object(object) => {
            let fields = object.fields.iter().map(|(name, slot)| (&**name, slot));
            let fields = fields.chain(object.values.iter().map(|slot| ("key", slot)));
            let with = |(name, slot): (&str, &Slot)| {
                Vec::from_iter(variants(schema, slot).into_iter().map(|value| json!({name: value})))
            };
            fields.flat_map(with).chain([json!({})]).collect()
        }
        Node::List(items) => variants(schema, items).into_iter().map(|item| json!([item])).chain([json!([])]).collect(),
        Node::Text(Text::Plain) => json!(["", "text"]),
        Node::Text(Text::Bytes) => json!(["", [], "YQ==", "YR==", "YWJ=", "YW\nJj"]),
        Node::Text(Text::Time | Text::DateTime) => json!([
            "",
            "0001-01-01T00:00:00Z",
            "0001-01-01T00:00:00.000000Z",
            "0000-01-01T00:00:00.000000+01:00",
            "2016-12-31T23:59:60.000000Z",
            "9999-12-30T00:00:00.000000-21:00",
            "9999-12-31T23:59:59.000000Z",
        ]),
        Node::Integer(..) | Node::Number => numbers,
        Node::IntOrString => json!(["", "50%", 3.0, i32::MIN, 1_i64 << 31, i64::MIN]),
        Node::Quantity => json!([" 1 ", 0.5, 1e18, u64::MAX, "1e-30"]),
        Node::Boolean => json!([false]),
        Node::Any => json!([{}, [null], 1, "text"]),
    };
    let Value::Array(mut own) = own else { unreachable!("all are lists") };
    own.push(Value::Null);
    own
}

fn objects(kind: &TypedKind) -> impl Iterator<Item = Value> {
    let all = variants(&kind.schema, &kind.schema.root).into_iter().filter(Value::is_object);
    all.map(|mut object| {
        for field in ["apiVersion", "kind"] {
            object[field] = kind.head[field].clone();
        }
        object
    })
}

#[test]
fn whatever_passes_the_schema_decodes() {
    let (mut n_accepted, mut n_rejected) = (0, 0);
    for kind in typed_kinds() {
        for sent in objects(&kind) {
            let mut object = sent.clone();
            kind.schema.fill_nulls(&mut object);
            // The check of a server-side apply accepts the most.
            if !kind.schema.check_part(&object).is_empty() {
                n_rejected += 1;
                continue;
            }
            n_accepted += 1;
            kind.schema.normalize(&mut object);
            kind.schema.omit_empty(&mut object);
            assert_eq!((kind.decode)(&object), Ok(()), "{sent}");
            assert!(kind.schema.check(&object).is_empty(), "it could not be updated: {sent}");
        }
    }
    assert!(n_accepted > 20_000 && n_rejected > 1_000, "{n_accepted} accepted, {n_rejected} rejected");
}

#[test]
fn what_earlier_releases_stored_decodes() {
    // Nulls from mutating webhooks, and numbers and times whose range was not checked.
    let was_stored = |why: &str| why.contains("must be between");
    let mut n_repaired = 0;
    for kind in typed_kinds() {
        for mut object in objects(&kind) {
            let errors = kind.schema.check_part(&object).errors;
            if errors.causes().iter().all(|cause| cause.message.as_deref().is_some_and(was_stored)) {
                n_repaired += errors.len();
                kind.schema.normalize(&mut object);
                assert_eq!((kind.decode)(&object), Ok(()), "{object}");
            }
        }
    }
    assert!(n_repaired > 1_000, "{n_repaired}");
}

#[test]
fn a_condition_without_a_time_is_written_back_without_one() {
    let status = json!({"conditions": [{"type": "Checked", "status": "True", "reason": "Fine", "message": ""}]});
    let stored =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {}, "spec": {"type": "NodePort"}, "status": status});
    let mut written = json!(Service::from_value(&stored).unwrap());
    Schema::of(&testing::built_in("", "Service", "services")).normalize(&mut written);
    assert_eq!(written, stored);
    assert!(Service::from_value(&json!({"apiVersion": "v1", "kind": "Service", "spec": {"ports": 3}})).is_err());
}

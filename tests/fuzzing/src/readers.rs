//! Targets for the code that reads bytes from anybody: they are read or refused, and what is written reads the same.

use std::{collections::BTreeMap, hint::black_box};

use copepod_api::{
    FieldSelector, LabelSelector, Quantity, Timestamp,
    apply::{self, FieldManager},
    certificates::{REQUEST_PEM_LABEL, SigningRequest, pem},
    decode::{self, DecodeLimits},
    patch,
    resource::PODS,
};
use copepod_protobuf::{encode_object, protobuf_kind, wire_format};
use serde_json::Value;

use crate::{FuzzInput, FuzzTarget};

pub const JSON: FuzzTarget = FuzzTarget {
    name: "json",
    run: json,
    examples: &[br#"{"a": [1, -2.5e300, 18446744073709551615, null, true], "b\n": {"c": "\u00e9\ud83e\udd90"}}"#],
};

pub const YAML: FuzzTarget = FuzzTarget {
    name: "yaml",
    run: yaml,
    examples: &[
        b"a: &x {b: 0644, c: [yes, ~, 1e3, 0x1f, '1']}\nd:\n  <<: *x\n  e: |+\n    text\n\n? f\n: !!str 1\n",
        b"- \"a\\tb\"\n- >-\n  c\n  d\n---\n- 2027-01-15\n",
    ],
};

pub const SELECTORS: FuzzTarget = FuzzTarget {
    name: "selectors",
    run: selectors,
    examples: &[b"a=b,c!=d,e in (f, g),h notin (i),!j,k>1", br"spec.nodeName==a\,b,status.phase!=Running"],
};

pub const QUANTITIES: FuzzTarget = FuzzTarget {
    name: "quantities",
    run: quantities,
    examples: &[b"1.5Gi", b"-100m", b"12e-3", b"9223372036854775807", b"0.000000001E"],
};

pub const PATCHES: FuzzTarget = FuzzTarget {
    name: "patches",
    run: patches,
    examples: &[
        br#"{"metadata":{"finalizers":["a"]},"spec":{"containers":[{"name":"a","ports":[{"containerPort":1}]}]}}
{"metadata":{"finalizers":["b"]},"spec":{"containers":[{"name":"a","image":"b"},{"name":"c"}],"nodeName":null}}"#,
        br#"{"spec":{"containers":[{"name":"a"},{"name":"b"}]}}
{"spec":{"$setElementOrder/containers":[{"name":"b"}],"containers":[{"name":"a","$patch":"delete"}]}}"#,
        br#"{"a":[1,2]}
[{"op":"move","from":"/a/0","path":"/a/-"},{"op":"copy","from":"/a","path":"/b"},{"op":"remove","path":"/a"}]"#,
    ],
};

pub const PROTOBUF: FuzzTarget = FuzzTarget {
    name: "protobuf",
    run: protobuf,
    examples: &[
        b"\x00\x0a\x0b\x0a\x01a\x5a\x06\x0a\x01b\x12\x01c\x12\x0a\x12\x06\x0a\x01d\x12\x01e\x20\x1e",
        b"\x01\x12\x09\x0a\x07\x18\x50\x22\x03\x10\x90\x3f",
    ],
};

pub const CERTIFICATES: FuzzTarget =
    FuzzTarget { name: "certificates", run: certificates, examples: &[include_bytes!("scenes/request.der")] };

fn json(input: &mut FuzzInput<'_>) {
    let limits = DecodeLimits::default();
    if let Ok((value, _)) = decode::json(input.rest(), &limits) {
        let (again, _) = decode::json(&decode::to_json(&value), &limits).expect("what was written");
        assert_eq!(again, value);
    }
}

fn yaml(input: &mut FuzzInput<'_>) {
    let bytes = input.rest();
    let limits = DecodeLimits::default();
    let _ = black_box(decode::yaml_documents(bytes, &limits));
    if let Ok((value, _)) = decode::yaml(bytes, &limits) {
        let written = decode::to_yaml(&value);
        let (again, _) = decode::yaml(written.as_bytes(), &limits).expect("what was written");
        assert_eq!(again, value, "{written}");
    }
}

fn selectors(input: &mut FuzzInput<'_>) {
    let text = String::from_utf8_lossy(input.rest());
    if let Ok(selector) = LabelSelector::parse(&text) {
        black_box(selector.matches(&BTreeMap::from([("a".to_owned(), "b".to_owned())])));
    }
    if let Ok(selector) = FieldSelector::parse(&text) {
        black_box(selector.matches(|field| Some(field.to_owned())));
    }
}

fn quantities(input: &mut FuzzInput<'_>) {
    if let Ok(quantity) = Quantity::parse(&String::from_utf8_lossy(input.rest())) {
        let again = Quantity::parse(&quantity.to_string()).expect("what was written");
        assert_eq!(again, quantity);
        black_box((quantity + again, quantity - again, quantity.milli(), quantity.value()));
    }
}

/// The input is a JSON document, a line end and a patch.
fn patches(input: &mut FuzzInput<'_>) {
    let bytes = input.rest();
    let Some(at) = bytes.iter().position(|byte| *byte == b'\n') else { return };
    let limits = DecodeLimits::default();
    let Ok((document, _)) = decode::json(&bytes[..at], &limits) else { return };
    let Ok((change, _)) = decode::json(&bytes[at..], &limits) else { return };
    let schema = copepod_registry::entry(&PODS, "").expect("pods are built in").schema();
    let merged = patch::merge(document.clone(), &change);
    assert_eq!(patch::merge(merged.clone(), &change), merged, "a merge patch that is repeated changes nothing");
    let _ = black_box(patch::json(&document, &change));
    let _ = black_box(patch::strategic(schema, &document, &change));
    black_box(schema.check(&document));
    let manager = FieldManager { name: "fuzz".into(), subresource: String::new(), api_version: "v1".into() };
    let applied_to =
        |object: &Value| apply::apply(schema, Some(object), &change, &manager, true, Timestamp::UNIX_EPOCH);
    if document.is_object()
        && change.is_object()
        && let Ok(first) = applied_to(&document)
    {
        assert_eq!(applied_to(&first).expect("what was applied"), first, "applying twice is applying once");
    }
}

/// The first byte chooses the kind as which the rest is read. Without that, hardly any input would get past the envelope.
fn protobuf(input: &mut FuzzInput<'_>) {
    const KINDS: [(&str, &str); 8] = [
        ("v1", "Pod"),
        ("v1", "Service"),
        ("v1", "Secret"),
        ("apps/v1", "Deployment"),
        ("batch/v1", "CronJob"),
        ("networking.k8s.io/v1", "Ingress"),
        ("meta.k8s.io/v1", "DeleteOptions"),
        ("v1", "Status"),
    ];
    let (version, name) = *input.pick(&KINDS);
    let message = input.rest();
    let _ = black_box(copepod_protobuf::decode(&[b"k8s\0", message].concat()));
    let mut envelope = b"k8s\0".to_vec();
    wire_format::put_message(&mut envelope, 1, |out| {
        wire_format::put_bytes(out, 1, version.as_bytes());
        wire_format::put_bytes(out, 2, name.as_bytes());
    });
    wire_format::put_bytes(&mut envelope, 2, message);
    let Ok(read) = copepod_protobuf::decode(&envelope) else { return };
    let Some(kind) = protobuf_kind(version, name) else { return };
    let again = copepod_protobuf::decode(&encode_object(&kind, &read)).expect("what was written");
    let third = copepod_protobuf::decode(&encode_object(&kind, &again)).expect("what was written");
    assert_eq!(again, third, "writing and reading changes nothing any more");
}

/// Requests for certificates, as DER and as PEM.
fn certificates(input: &mut FuzzInput<'_>) {
    let bytes = input.rest();
    let read = SigningRequest::from_der(bytes);
    assert_eq!(SigningRequest::read(&pem::write(REQUEST_PEM_LABEL, bytes)), read, "PEM changes nothing");
    let _ = black_box(SigningRequest::read(&String::from_utf8_lossy(bytes)));
}

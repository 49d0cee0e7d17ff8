//! What is kept of documents, when it is made again, and which descriptions they have.

use axum::body::to_bytes;
use copepod_api::{
    EncodedObject, Key, Op, Precondition, Resource, Timestamp, Txn, kind::SchemaSource, schema::definition,
};
use copepod_store::View;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use serde_json::json;

use super::*;

/// The view with a definition of `things` in this group, whose objects have this field.
fn define(view: &View, group: &str, field: &str) -> View {
    let (name, names) = (format!("things.{group}"), json!({"plural": "things", "singular": "thing", "kind": "Thing"}));
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {field: {"type": "string"}}}});
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema});
    let conditions = ["NamesAccepted", "Established"].map(|name| json!({"type": name, "status": "True"}));
    let object = json!({
        "metadata": {"name": name}, "spec": {"group": group, "scope": "Namespaced", "names": names, "versions": [version]},
        "status": {"acceptedNames": names, "conditions": conditions},
    });
    let key = Key::new(Resource::new("apiextensions.k8s.io", "customresourcedefinitions"), "", name);
    let put = Op::Put { key, body: EncodedObject::encode(&object), expect: Precondition::Any };
    view.apply(&Txn { ops: vec![put] }, Timestamp::UNIX_EPOCH).unwrap().0
}

#[test]
fn a_changed_definition_costs_its_own_document_and_is_not_kept_alive() {
    let view = define(&define(&View::default(), "a.test", "x"), "b.test", "x");
    let mut hashes = DocumentHashes::default();
    let before = hashes.index(&Catalog::of(&view));
    // A hash that is made again loses this mark.
    hashes.0.values_mut().for_each(|(_, hash)| hash.push('!'));
    let old = hashes.0["apis/b.test/v1"].0[0].clone();
    let changed = define(&view, "b.test", "y");
    drop(view);
    assert_eq!(old.strong_count(), 0);

    let after = hashes.index(&Catalog::of(&changed));
    let made_again = hashes.0.iter().filter(|(_, (_, hash))| !hash.ends_with('!')).map(|(path, _)| path.as_str());
    assert_eq!(made_again.collect::<Vec<_>>(), ["apis/b.test/v1"]);
    assert_ne!(before["paths"]["apis/b.test/v1"], after["paths"]["apis/b.test/v1"]);
    hashes.index(&Catalog::built_in());
    assert!(!hashes.0.keys().any(|path| path.contains(".test")));
}

#[tokio::test]
async fn the_document_of_v2_follows_definitions_with_and_without_gzip() {
    let get = async |view: &View, headers: &HeaderMap| {
        let (parts, body) = answer_v2(Catalog::of(view), Vec::new(), headers).await.unwrap().into_parts();
        (parts.headers, to_bytes(body, usize::MAX).await.unwrap())
    };
    let mut view = View::default();
    for field in ["x", "y"] {
        view = define(&view, "a.test", field);
        let (headers, plain) = get(&view, &HeaderMap::new()).await;
        let document: Value = serde_json::from_slice(&plain).unwrap();
        assert_eq!(document["definitions"]["test.a.v1.Thing"]["properties"][field]["type"], "string");
        assert!(document["paths"]["/apis/a.test/v1/things"].is_object() && !headers.contains_key(CONTENT_ENCODING));

        let (packed_headers, packed) =
            get(&view, &[(ACCEPT_ENCODING, "gzip".parse().unwrap())].into_iter().collect()).await;
        let unpacked = std::io::read_to_string(flate2::read::GzDecoder::new(&*packed)).unwrap();
        assert!(
            unpacked == plain && packed_headers[CONTENT_ENCODING] == "gzip" && packed_headers[ETAG] == headers[ETAG]
        );
    }
}

#[test]
fn every_built_in_kind_is_described() {
    let catalog = Catalog::built_in();

    for kinds in kinds_by_version(&catalog).values() {
        let document = document(kinds).unwrap();
        let schemas = &document["components"]["schemas"];

        let shared = ["ListMeta", "Status", "DeleteOptions"];
        let mut names = shared.map(|name| format!("io.k8s.apimachinery.pkg.apis.meta.v1.{name}")).to_vec();
        for entry in kinds.iter().filter(|entry| matches!(entry.kind.schema, SchemaSource::BuiltIn)) {
            names.push(definition::name(&entry.kind.group, &entry.kind.version, &entry.kind.name));
        }

        for name in names {
            let schema = &schemas[&name];
            assert!(schema["description"].is_string(), "{name}");
            assert!(schema["properties"]["kind"]["description"].is_string() || name.ends_with("ListMeta"), "{name}");
        }
    }
}

/// Kubernetes' conformance tests look for these words in the output of `kubectl explain` for a custom resource.
#[tokio::test]
async fn both_versions_have_the_descriptions_that_conformance_tests_expect() {
    let catalog = Catalog::of(&define(&View::default(), "a.test", "x"));
    let v3 = document(&kinds_at(&catalog, "apis/a.test/v1")).unwrap();

    let body = answer_v2(catalog, Vec::new(), &HeaderMap::new()).await.unwrap().into_body();
    let v2: Value = serde_json::from_slice(&to_bytes(body, usize::MAX).await.unwrap()).unwrap();

    let expected = [
        ("test.a.v1.Thing", "apiVersion", "APIVersion defines"),
        ("test.a.v1.Thing", "metadata", "Standard object's metadata"),
        ("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta", "creationTimestamp", "CreationTimestamp is a timestamp"),
    ];
    for schemas in [&v3["components"]["schemas"], &v2["definitions"]] {
        for (name, field, start) in expected {
            let description = &schemas[name]["properties"][field]["description"];
            assert!(description.as_str().is_some_and(|it| it.starts_with(start)), "{name}.{field}: {description}");
        }
    }
}

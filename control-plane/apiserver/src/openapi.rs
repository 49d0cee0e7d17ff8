//! OpenAPI v3, and v2 for older clients.
//!
//! v3 has an index and a document for each group and version; v2 has one document for everything.
//!
//! Documents of v3 are generated on request, and only their hashes are kept, each for as long as its kinds stay the same.
//! Clients read a few documents once and cache them by hash, while every server would hold all of them in memory forever.
//! The document of v2 takes seconds to make, so it is kept, compressed.

mod gnostic_v2;
mod gnostic_v3;
mod packed;
#[cfg(test)]
mod tests;
mod v2;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use axum::{body::Body, response::Response};
use copepod_api::{
    CollectMap, Status, StatusResult, json,
    schema::openapi::{self, ServedKind},
};
use copepod_base::task;
use copepod_registry::{Catalog, KindEntry};
use http::{
    HeaderMap, HeaderValue, StatusCode, Uri,
    header::{CACHE_CONTROL, ETAG, IF_NONE_MATCH, LOCATION, VARY},
};
use serde_json::{Map, Value};
use tokio::sync::Mutex;

use self::packed::PackedDocument;
use crate::{
    discovery::kinds_by_version,
    requests::{
        compression,
        negotiation::{self, Encoding},
        query::Query,
        response,
    },
};

/// Generating documents keeps a processor busy for a moment, so only the request that holds one of these does it.
static HASHES: Mutex<DocumentHashes> = Mutex::const_new(DocumentHashes(BTreeMap::new()));
static LAST_V2: Mutex<Option<KeptV2>> = Mutex::const_new(None);

/// The document of a hash never changes, so clients may keep it for the longest time that caches allow.
const CACHE_FOREVER: &str = "public, immutable, max-age=31536000";

/// The index of v3 (without a path), or one of its documents. `programs`: the index entries of extension API servers.
pub async fn answer(
    path: Option<&str>,
    catalog: Arc<Catalog>,
    programs: Map<String, Value>,
    uri: &Uri,
    headers: &HeaderMap,
) -> StatusResult<Response> {
    // The index exists in JSON only, whatever else the client accepts.
    let Some(path) = path.map(str::to_owned) else {
        let mut index = make(&HASHES, move |hashes| hashes.index(&catalog)).await?;
        if let Some(paths) = json::find_mut(&mut index, "paths").and_then(Value::as_object_mut) {
            paths.extend(programs);
        }
        let index = index.to_string();
        let tag = format!("\"{}\"", openapi::hash(index.as_bytes()));
        let mut response = match known(headers, &tag) {
            true => empty_response(StatusCode::NOT_MODIFIED),
            false => response::json(200, index, Encoding::Json),
        };
        tagged(&mut response, &tag);
        return Ok(response);
    };
    let in_protobuf = wants_protobuf(headers, [gnostic_v3::MEDIA_TYPE, gnostic_v3::ACCEPT_NAME])?;
    let (own_path, own_catalog) = (path.clone(), catalog.clone());
    let hash =
        make(&HASHES, move |hashes| hashes.of_path(&own_catalog, &own_path)).await?.ok_or_else(Status::no_such_path)?;
    let tag = format!("\"{hash}\"");
    let query = Query::of(uri)?;
    let mut response = match (query.text("hash"), known(headers, &tag)) {
        // The hash is outdated. Clients cache documents by hash, so this one must not be returned for it.
        (Some(requested_hash), _) if requested_hash != hash => {
            let mut response = empty_response(StatusCode::MOVED_PERMANENTLY);
            let location = HeaderValue::from_str(&openapi::location(&path, &hash)).map_err(Status::internal)?;
            response.headers_mut().insert(LOCATION, location);
            return Ok(response);
        }
        (_, true) => empty_response(StatusCode::NOT_MODIFIED),
        (requested_hash, false) => {
            let is_for_good = requested_hash.is_some();
            let make_it = move |_: &mut DocumentHashes| {
                let document = document(&kinds_at(&catalog, &path))?;
                Some(if in_protobuf { gnostic_v3::document(&document) } else { document.to_string().into_bytes() })
            };
            let document = make(&HASHES, make_it).await?.ok_or_else(Status::no_such_path)?;
            let mut response = match in_protobuf {
                true => response::typed(200, gnostic_v3::MEDIA_TYPE, document),
                false => response::json(200, document, Encoding::Json),
            };
            if is_for_good {
                response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static(CACHE_FOREVER));
            }
            response
        }
    };
    tagged(&mut response, &tag);
    Ok(response)
}

/// Runs `make` on a blocking thread, one call at a time for each state.
async fn make<S: Send, T: Send + 'static>(
    state: &'static Mutex<S>,
    make: impl FnOnce(&mut S) -> T + Send + 'static,
) -> StatusResult<T> {
    let mut state = state.lock().await;
    task::blocking("OpenAPI document", move || make(&mut state)).await.map_err(Status::internal)
}

/// Whether the client has the document with this tag.
fn known(headers: &HeaderMap, tag: &str) -> bool {
    headers.get_all(IF_NONE_MATCH).iter().any(|known| known.as_bytes() == tag.as_bytes())
}

fn empty_response(code: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = code;
    response
}

fn tagged(response: &mut Response, tag: &str) {
    if let Ok(tag) = HeaderValue::from_str(tag) {
        response.headers_mut().insert(ETAG, tag);
    }
    response.headers_mut().append(VARY, HeaderValue::from_static("Accept"));
}

/// `api/v1`, `apis/apps/v1` and so on.
fn path_of(entry: &KindEntry) -> String {
    openapi::group_path(&entry.kind.group, &entry.kind.version).trim_start_matches('/').to_owned()
}

fn kinds_at<'a>(catalog: &'a Catalog, path: &str) -> Vec<&'a Arc<KindEntry>> {
    catalog.entries().iter().filter(|entry| path.ends_with(&*entry.kind.version) && path_of(entry) == path).collect()
}

/// Whether the client wants protobuf, by one of these names, and not JSON.
fn wants_protobuf(headers: &HeaderMap, names: [&str; 2]) -> StatusResult<bool> {
    let mut ranges = negotiation::ranges(headers).peekable();
    if ranges.peek().is_none() {
        return Ok(false);
    }
    let known = ranges.find_map(|range| match &*range.media {
        "application/json" | "*/*" | "application/*" => Some(false),
        other => names.contains(&other).then_some(true),
    });
    known.ok_or_else(|| Status::not_acceptable(format!("only application/json and {} are supported", names[0])))
}

/// The last document of v2, and what it was made of.
struct KeptV2 {
    catalog: Weak<Catalog>,
    programs: Vec<(Arc<Value>, String)>,
    tag: String,
    json: PackedDocument,
    protobuf: PackedDocument,
}

impl KeptV2 {
    fn make(catalog: &Arc<Catalog>, programs: Vec<(Arc<Value>, String)>) -> KeptV2 {
        let mut whole = v2::V2Document::default();
        let mut groups = kinds_by_version(catalog);
        // In the order of the catalog: of definitions with one name the first counts, and built-in kinds come first.
        let groups =
            catalog.entries().iter().filter_map(|entry| groups.remove(&(&*entry.kind.group, &*entry.kind.version)));
        groups.filter_map(|kinds| document(&kinds)).for_each(|group| whole.add_group(group));
        whole.add_kinds();
        programs.iter().for_each(|(program, prefix)| whole.add_extension(program, prefix));
        let (tag, json) = {
            let json = whole.to_json();
            (format!("\"{}\"", openapi::hash(&json)), PackedDocument::of(&json))
        };
        let protobuf = PackedDocument::of(&gnostic_v2::document(&whole));
        KeptV2 { catalog: Arc::downgrade(catalog), programs, tag, json, protobuf }
    }
}

/// The document of v2. `programs`: the documents of extension API servers, each with the path prefix that it may
/// define.
pub async fn answer_v2(
    catalog: Arc<Catalog>,
    programs: Vec<(Arc<Value>, String)>,
    headers: &HeaderMap,
) -> StatusResult<Response> {
    let in_protobuf = wants_protobuf(headers, [gnostic_v2::MEDIA_TYPE, gnostic_v2::ACCEPT_NAME])?;
    let (document, tag) = make(&LAST_V2, move |last| {
        last.take_if(|last| !std::ptr::eq(last.catalog.as_ptr(), &*catalog) || last.programs != programs);
        let kept = last.get_or_insert_with(|| KeptV2::make(&catalog, programs));
        (if in_protobuf { &kept.protobuf } else { &kept.json }.clone(), kept.tag.clone())
    })
    .await?;
    let media_type = if in_protobuf { gnostic_v2::MEDIA_TYPE } else { "application/json" };
    let mut response = match known(headers, &tag) {
        true => empty_response(StatusCode::NOT_MODIFIED),
        false => document.response(media_type, compression::accepts_gzip(headers)),
    };
    tagged(&mut response, &tag);
    Ok(response)
}

/// The document of v3 for the kinds of one group and version; `None` if there are none.
fn document(kinds: &[&Arc<KindEntry>]) -> Option<Value> {
    let first = &kinds.first()?.kind;
    let served: Vec<ServedKind<'_>> =
        kinds.iter().map(|entry| ServedKind { kind: &entry.kind, verbs: entry.verbs }).collect();
    let (group, version) = (&first.group, &first.version);
    let mut document = openapi::document(group, version, &served);
    // Clients in Go drop an empty list when they write the document again, and then find that its hash differs.
    let items = json::find_mut(&mut document, "paths")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(|paths| paths.values_mut());
    let parts = items.filter_map(Value::as_object_mut).flat_map(|item| item.values_mut());
    for operation in parts.filter_map(Value::as_object_mut) {
        if operation.get("parameters").and_then(Value::as_array).is_some_and(Vec::is_empty) {
            operation.remove("parameters");
        }
    }
    Some(document)
}

/// The hash of each document of v3 by its path, with the kinds that it was made of. These are not kept alive by it.
#[derive(Default)]
struct DocumentHashes(BTreeMap<String, (Vec<Weak<KindEntry>>, String)>);

impl DocumentHashes {
    fn of_kinds(&mut self, kinds: &[&Arc<KindEntry>]) -> Option<(String, String)> {
        let path = path_of(kinds.first()?);
        let is_current =
            |made_of: &[Weak<KindEntry>]| made_of.iter().map(Weak::as_ptr).eq(kinds.iter().map(|it| Arc::as_ptr(it)));
        if !self.0.get(&path).is_some_and(|(made_of, _)| is_current(made_of)) {
            let hash = openapi::hash(document(kinds)?.to_string().as_bytes());
            self.0.insert(path.clone(), (kinds.iter().map(|entry| Arc::downgrade(entry)).collect(), hash));
        }
        let hash = self.0.get(&path)?.1.clone();
        Some((path, hash))
    }

    fn of_path(&mut self, catalog: &Catalog, path: &str) -> Option<String> {
        self.of_kinds(&kinds_at(catalog, path)).map(|(_, hash)| hash)
    }

    fn index(&mut self, catalog: &Catalog) -> Value {
        let all: BTreeMap<String, String> =
            kinds_by_version(catalog).values().filter_map(|kinds| self.of_kinds(kinds)).collect_map();
        self.0.retain(|path, _| all.contains_key(path));
        openapi::index(all.iter().map(|(path, hash)| (path.as_str(), hash.as_str())))
    }
}

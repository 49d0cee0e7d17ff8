//! The objects of one kind, in one namespace or in all. kube-core builds the requests.

use std::{
    borrow::Cow,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_api::{Kind, Status, json, percent_encoding::encode_except};
use copepod_project::manifest::ObjectManifest;
use http::{HeaderValue, header};
use kube_core::{
    ApiResource, DynamicObject, GroupVersionKind, Request, Resource, WatchEvent,
    params::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams, WatchParams},
    subresource::LogParams,
};
use serde::Serialize;
use serde_json::Value;

use super::{Client, JSON, ObjectResult, ResponseReader};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    output::text,
};

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Objects in one page of a list, as in kubectl.
const PAGE_ITEMS: u32 = 500;

/// A watch is opened at most this often, if the server keeps ending it.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

type Built = Result<http::Request<Vec<u8>>, kube_core::request::Error>;

#[derive(Clone)]
pub struct Api<'a> {
    client: Cow<'a, Client>,
    collection: Request,
    accept: &'static str,
    /// Parameters of every request, which kube-core has no field for.
    query: &'static [(&'static str, &'static str)],
}

impl Client {
    /// For a kind of Kubernetes. Without a namespace, for all namespaces or a cluster-scoped kind.
    pub fn api<'n, K: Resource<DynamicType = ()>>(&self, namespace: impl Into<Option<&'n str>>) -> Api<'_> {
        self.api_at(K::url_path(&(), namespace.into().map(segment).as_deref()))
    }

    /// For a kind that arguments or manifests name. A cluster-scoped one ignores the namespace.
    pub fn api_of<'n>(&self, kind: &Kind, namespace: impl Into<Option<&'n str>>) -> Api<'_> {
        let names = [&*kind.group, &kind.version, &kind.name, &kind.plural];
        self.custom_api(names, namespace.into().filter(|_| kind.is_namespaced()))
    }

    pub fn api_for(&self, manifest: &ObjectManifest) -> Api<'_> {
        self.api_of(manifest.kind, &*manifest.namespace)
    }

    /// For another kind, by its group, version, name and plural.
    pub fn custom_api(&self, [group, version, name, plural]: [&str; 4], namespace: Option<&str>) -> Api<'_> {
        let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, name), plural);
        self.api_at(DynamicObject::url_path(&resource, namespace.map(segment).as_deref()))
    }

    fn api_at(&self, path: String) -> Api<'_> {
        Api { client: Cow::Borrowed(self), collection: Request::new(path), accept: JSON, query: &[] }
    }
}

impl<'a> Api<'a> {
    /// Reads return `Table`s, which is how the server formats objects for people. A row has its object's metadata, or
    /// all of it.
    pub fn tables(self, with_objects: bool) -> Api<'a> {
        Api { accept: TABLE, query: if with_objects { &[("includeObject", "Object")] } else { &[] }, ..self }
    }

    /// Reads return what the history has: the state `at` a moment, or the objects `deleted-since` then.
    pub fn past(self, view: &str, moment: &str) -> Api<'a> {
        Api { collection: Request::new(format!("/copepod/v1/{view}/{}{}", segment(moment), self.collection())), ..self }
    }

    /// The same objects, through the client for another server.
    pub fn at(&self, server: &Client) -> Api<'static> {
        let client = Cow::Owned(server.clone());
        Api { client, collection: self.collection.clone(), accept: self.accept, query: self.query }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn collection(&self) -> &str {
        &self.collection.url_path
    }

    /// For subresources that kube-core has no request for.
    pub fn path(&self, name: &str) -> String {
        format!("{}/{}", self.collection(), segment(name))
    }

    pub async fn get(&self, name: &str) -> CliResult<ObjectResult> {
        self.send(self.collection.get(&segment(name), &GetParams::default())).await
    }

    pub async fn page(&self, params: &ListParams) -> CliResult<ObjectResult> {
        self.send(self.collection.list(params)).await
    }

    pub async fn all(&self) -> CliResult<Vec<Value>> {
        self.list(ListParams::default()).await
    }

    pub async fn list(&self, params: ListParams) -> CliResult<Vec<Value>> {
        Ok(self.list_with_version(params).await?.0)
    }

    /// All items of a list, read page by page, and its `resourceVersion`.
    pub async fn list_with_version(&self, params: ListParams) -> CliResult<(Vec<Value>, String)> {
        let (mut params, mut items) = (params.limit(PAGE_ITEMS), Vec::new());
        loop {
            let mut list = self.page(&params).await??;
            if let Value::Array(page) = json::take(&mut list, "items") {
                items.extend(page);
            }
            match list["metadata"]["continue"].as_str().filter(|text| !text.is_empty()) {
                Some(next) => params = params.continue_token(next),
                None => return Ok((items, text(&list["metadata"]["resourceVersion"]).to_owned())),
            }
        }
    }

    pub async fn create(&self, object: &Value, dry_run: bool) -> CliResult<ObjectResult> {
        self.send(self.collection.create(&PostParams { dry_run, field_manager: None }, object.to_string().into())).await
    }

    pub async fn replace(&self, name: &str, object: &Value) -> CliResult<ObjectResult> {
        self.send(self.collection.replace(&segment(name), &PostParams::default(), object.to_string().into())).await
    }

    pub async fn merge(&self, name: &str, patch: &Value) -> CliResult<ObjectResult> {
        self.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await
    }

    pub async fn patch(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<impl Serialize>,
    ) -> CliResult<ObjectResult> {
        self.send(self.collection.patch(&segment(name), params, patch)).await
    }

    pub async fn get_scale(&self, name: &str) -> CliResult<ObjectResult> {
        self.send(self.collection.get_subresource("scale", &segment(name))).await
    }

    pub async fn scale(&self, name: &str, replicas: u64, dry_run: bool) -> CliResult<ObjectResult> {
        let params = PatchParams { dry_run, ..PatchParams::default() };
        let patch = serde_json::json!({"spec": {"replicas": replicas}});
        self.send(self.collection.patch_subresource("scale", &segment(name), &params, &Patch::Merge(patch))).await
    }

    pub async fn delete(&self, name: &str, params: &DeleteParams) -> CliResult<ObjectResult> {
        self.send(self.collection.delete(&segment(name), params)).await
    }

    pub async fn logs(
        &self,
        pod: &str,
        params: &LogParams,
        query: &[(&str, &str)],
    ) -> CliResult<Result<ResponseReader, Status>> {
        self.client.open(accepting(self.collection.logs(&segment(pod), params), "*/*", query)?).await
    }

    /// The changes after a `resourceVersion`.
    pub fn watch(&self, selectors: &ListParams, version: &str) -> ApiWatch<'a> {
        let ListParams { label_selector, field_selector, .. } = selectors.clone();
        let params = WatchParams { label_selector, field_selector, ..WatchParams::default() };
        ApiWatch { api: self.clone(), params, version: version.to_owned(), open: None }
    }

    async fn send(&self, request: Built) -> CliResult<ObjectResult> {
        self.client.execute(accepting(request, self.accept, self.query)?).await
    }
}

/// A watch that goes on where it was when the server ends it.
pub struct ApiWatch<'a> {
    api: Api<'a>,
    params: WatchParams,
    version: String,
    open: Option<(ResponseReader, Instant)>,
}

impl ApiWatch<'_> {
    /// The next object that has changed, and whether it still exists.
    pub async fn next(&mut self) -> CliResult<(Value, bool)> {
        loop {
            let Some((events, opened)) = &mut self.open else {
                let request =
                    accepting(self.api.collection.watch(&self.params, &self.version), self.api.accept, self.api.query)?;
                self.open = Some((self.api.client.open(request).await??, Instant::now()));
                continue;
            };
            let Some(line) = events.line().await else {
                tokio::time::sleep(REOPEN_INTERVAL.saturating_sub(opened.elapsed())).await;
                self.open = None;
                continue;
            };
            // A broken connection may cut a line off.
            let Ok(event) = serde_json::from_slice::<WatchEvent<Value>>(&line) else { continue };
            let exists = !matches!(event, WatchEvent::Deleted(_));
            match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) | WatchEvent::Deleted(object) => {
                    text(&object["metadata"]["resourceVersion"]).clone_into(&mut self.version);
                    return Ok((object, exists));
                }
                WatchEvent::Bookmark(bookmark) => self.version = bookmark.metadata.resource_version,
                WatchEvent::Error(status) => {
                    return Err(CliError::new(format!("the watch failed: {}", status.message)));
                }
            }
        }
    }
}

fn accepting(request: Built, accept: &'static str, query: &[(&str, &str)]) -> CliResult<http::Request<Bytes>> {
    let mut request = request.context("invalid request")?.map(Bytes::from);
    for (name, value) in query {
        let separator = if request.uri().query().is_some() { '&' } else { '?' };
        let uri = format!("{}{separator}{name}={}", request.uri(), segment(value));
        *request.uri_mut() = uri.parse().context("invalid request")?;
    }
    request.headers_mut().insert(header::ACCEPT, HeaderValue::from_static(accept));
    Ok(request)
}

/// kube-core puts names into paths as they are.
fn segment(name: &str) -> String {
    encode_except(name, |byte| byte.is_ascii_alphanumeric() || b"-._~:@".contains(&byte))
}

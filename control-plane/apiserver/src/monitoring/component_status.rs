//! `componentstatuses`: the deprecated list of the control plane's components, which scripts still read.
//!
//! All components run in one process here, and they are healthy while this server is ready.

use axum::{extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{FieldSelector, LabelSelector, Resource, Status, StatusResult};
use copepod_store::{ClusterStore, LogStall};
use http::Method;
use serde_json::{Value, json};

use crate::requests::{
    negotiation::{IncludeObject, MetaVersion, ObjectShape, ResponseFormat, SupportedFormats},
    query::Query,
    response,
};

pub const PLURAL: &str = "componentstatuses";
pub const SINGULAR: &str = "componentstatus";
pub const SHORT: &[&str] = &["cs"];
pub const KIND: &str = "ComponentStatus";
pub const VERSION: &str = "v1";

/// Kubernetes' names of the components. The replicated log stands for etcd.
const NAMES: [&str; 3] = ["controller-manager", "etcd-0", "scheduler"];

/// The access that a request for one component, or for all, needs.
pub fn access_request(name: &str) -> AccessRequest<'_> {
    let verb = if name.is_empty() { "list" } else { "get" };
    AccessRequest::Object(RequestAttributes { verb, resource: PLURAL, name, ..RequestAttributes::default() })
}

pub fn answer(store: &dyn ClusterStore, request: &Request, name: &str, query: &Query) -> StatusResult<Response> {
    if request.method() != Method::GET || query.flag("watch") {
        return Err(Status::method_not_allowed(format!("{PLURAL} support only get and list")));
    }
    let wanted = ResponseFormat::of(
        request.headers(),
        request.uri(),
        SupportedFormats { has_protobuf: false, has_shapes: true },
    )?;
    let stall = store.progress().stall();
    let document = if name.is_empty() {
        let chosen = chosen(query)?;
        list(chosen.into_iter().map(|name| component(name, stall)).collect(), wanted.shape)
    } else if NAMES.contains(&name) {
        one(component(name, stall), wanted.shape)
    } else {
        return Err(Status::not_found(&Resource::new("", PLURAL), name));
    };
    let mut response = response::value(200, &document, wanted.encoding);
    response::warn(&mut response, ["v1 ComponentStatus is deprecated in v1.19+"]);
    Ok(response)
}

fn chosen(query: &Query) -> StatusResult<Vec<&'static str>> {
    let selector = |name: &str| query.text(name).unwrap_or_default();
    let labels = LabelSelector::parse(selector("labelSelector")).map_err(Status::bad_request)?;
    let fields = FieldSelector::parse(selector("fieldSelector")).map_err(Status::bad_request)?;
    let is_chosen = |name: &&str| {
        labels.matches(&copepod_api::StringMap::default())
            && fields.matches(|field| (field == "metadata.name").then(|| (*name).to_owned()))
    };
    Ok(NAMES.into_iter().filter(is_chosen).collect())
}

fn component(name: &str, stall: Option<LogStall>) -> Value {
    let condition = match stall {
        None => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Some(stall) => {
            json!({"type": "Healthy", "status": "False", "error": format!("the server is not ready: {stall}")})
        }
    };
    json!({"kind": KIND, "apiVersion": VERSION, "metadata": {"name": name}, "conditions": [condition]})
}

fn one(component: Value, shape: ObjectShape) -> Value {
    match shape {
        ObjectShape::Whole => component,
        ObjectShape::Metadata(meta) => metadata(&component, meta),
        ObjectShape::Table(include, meta) => table(&[component], include, meta),
    }
}

fn list(components: Vec<Value>, shape: ObjectShape) -> Value {
    let (kind, version, items) = match shape {
        ObjectShape::Whole => (format!("{KIND}List"), VERSION, components),
        ObjectShape::Metadata(meta) => {
            let items = components.iter().map(|component| metadata(component, meta)).collect();
            ("PartialObjectMetadataList".to_owned(), meta.api_version(), items)
        }
        ObjectShape::Table(include, meta) => return table(&components, include, meta),
    };
    json!({"kind": kind, "apiVersion": version, "metadata": {}, "items": items})
}

fn metadata(component: &Value, meta: MetaVersion) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": meta.api_version(), "metadata": component["metadata"]})
}

fn table(components: &[Value], include: IncludeObject, meta: MetaVersion) -> Value {
    let column = |name: &str, format: &str, description: &str| json!({"name": name, "type": "string", "format": format, "description": description, "priority": 0});
    let rows = components.iter().map(|component| {
        let condition = &component["conditions"][0];
        let text = |field: &str| condition[field].as_str().unwrap_or_default();
        let status = if text("status") == "True" { "Healthy" } else { "Unhealthy" };
        let object = match include {
            IncludeObject::Nothing => Value::Null,
            IncludeObject::Metadata => metadata(component, meta),
            IncludeObject::Object => component.clone(),
        };
        json!({"cells": [component["metadata"]["name"], status, text("message"), text("error")], "object": object})
    });
    json!({
        "kind": "Table", "apiVersion": meta.api_version(), "metadata": {}, "rows": rows.collect::<Vec<_>>(),
        "columnDefinitions": [
            column("Name", "name", "The name of the component."),
            column("Status", "", "Whether the component is healthy."),
            column("Message", "", "The component's status message."),
            column("Error", "", "The component's error, if any."),
        ],
    })
}

//! `/copepod/v1/image-volumes?namespace&image`: the `VOLUME` paths and the `HEALTHCHECK` of a Compose service's image.
//!
//! A node looks the image up, because only nodes have the mirrors, CAs and logins with which it will be pulled. It
//! downloads no layer. The caller must be allowed to create Deployments, and so could have a node pull the image anyway.

use std::time::Duration;

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    Gate, Object, Status, StatusResult, User,
    compose::lifecycle::ImageMetadata,
    pod::obstacles::PullFailureKind,
    pushed_images::{self, ImageContentOperation, PushedImage},
    resource::NODES,
};
use copepod_store::View;
use serde_json::json;

use super::{
    image_chunks,
    pull_secrets::{PullSecretLookup, runs_namespace},
};
use crate::{
    frontend::ApiFrontend,
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        negotiation::Encoding,
        query::Query,
        response,
    },
    tunnels::Tunnels,
};

/// One node may lack the image or the way to its registry.
const NODES_MAX: usize = 3;

/// A lookup is a few small requests, and `apply` waits for it.
const NODE_TIMEOUT: Duration = Duration::from_secs(8);

pub async fn answer(front: &ApiFrontend, request: Request, user: &User) -> StatusResult<Response> {
    // Only the leader has sessions with agents.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };
    let query = Query::of(request.uri())?;
    let required = |name: &str| {
        let value = query.text(name).filter(|value| !value.is_empty());
        value.ok_or_else(|| Status::bad_request(format!("the parameter {name} is missing")))
    };
    let namespace = required("namespace")?;
    let image = required("image")?;
    let view = read::view(&*front.store, None).await?;
    let needed = RequestAttributes {
        verb: "create",
        group: "apps",
        resource: "deployments",
        subresource: "",
        namespace,
        name: "",
        selected_node: "",
    };
    front.access.at(&view).check(user, &AccessRequest::Object(needed))?;

    let metadata = metadata(&*front.tunnels, &view, namespace, image).await?;
    Ok(response::value(200, &json!(metadata), Encoding::Json))
}

/// Returns the metadata of the image that a name means to the Compose services of a namespace.
pub(super) async fn metadata(
    tunnels: &dyn Tunnels,
    view: &View,
    namespace: &str,
    image: &str,
) -> StatusResult<ImageMetadata> {
    let pushed = pushed_images::key_of(namespace, image).and_then(|key| view.object(&key));
    let pushed = pushed.map(|object| PushedImage::of(object)).filter(|pushed| pushed.is_meant_by(image));

    let lookup = PullSecretLookup { view, namespace, applied: &[], is_of_compose: true };
    let secrets = if pushed.is_some() { Vec::new() } else { lookup.of_pods(&[&json!({})]) };
    let operation = operation(image, pushed.as_ref().map(|pushed| pushed.spec.manifest.clone()));
    let mut first_failure = None;
    for (index, node) in nodes_to_ask(view, namespace, pushed.as_ref()).into_iter().enumerate() {
        let secrets = if index == 0 || runs_namespace(view, node, namespace) { secrets.as_slice() } else { &[] };
        let body = Bytes::from(serde_json::to_vec(secrets).map_err(Status::internal)?);
        match image_chunks::ask(tunnels, view, namespace, node, operation.clone(), body, NODE_TIMEOUT).await {
            Ok(answer) => return serde_json::from_slice(&answer).map_err(Status::internal),
            // The registry is probably as slow for the next node.
            Err(failure) if failure.reason() == "Timeout" => return Err(failure),
            Err(failure) => drop(first_failure.get_or_insert(failure)),
        }
    }

    Err(match first_failure {
        // Clients take `NotFound` for a server without this path.
        Some(failure) if failure.code() == 404 => {
            Status::new(422, PullFailureKind::NotFound.reason(), failure.message())
        }
        Some(failure) => failure,
        None => Status::unavailable("no suitable node is Ready"),
    })
}

/// Returns the request for the metadata of an image. A pushed one has its `manifest`.
pub(super) fn operation(image: &str, manifest: Option<String>) -> ImageContentOperation {
    let metadata = Gate::ImpliedCapabilities.is_needed();
    ImageContentOperation::Volumes { image: image.to_owned(), manifest, metadata }
}

/// The nodes that keep a pushed image. For another image, those that run pods of the namespace come first, and then
/// those on which any pod may run.
fn nodes_to_ask<'a>(view: &'a View, namespace: &str, pushed: Option<&PushedImage>) -> Vec<&'a Object> {
    let may_have_it = |node: &&Object| pushed.is_none_or(|pushed| pushed.keeper(node.key.name()).is_some());
    let ready = view.objects(&NODES, None).map(|node| &**node).filter(|node| pushed_images::serves(node));
    let mut nodes: Vec<&Object> = ready.filter(may_have_it).collect();
    nodes.sort_by_cached_key(|node| (!runs_namespace(view, node, namespace), !node.node_facts().taints.is_empty()));
    nodes.truncate(NODES_MAX);
    nodes
}

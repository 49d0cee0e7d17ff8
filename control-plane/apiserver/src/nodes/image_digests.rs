//! `/copepod/v1/image-digests`: the digests that a release of some workloads would run. Nothing is written.
//!
//! Nodes resolve the tags, because only they have the mirrors, CAs and logins. The caller must be allowed to apply the
//! workloads, and so could have a node pull these images with the same Secrets anyway.

use std::{collections::BTreeSet, time::Duration};

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    ClusterLevel, Key, Object, Resource, Status, StatusResult, User,
    json::{find_text, list_at, map_at, text_at},
    pulled_images::{self, DigestQuery, ImageChoice, StoredTag, TagFailure},
    pushed_images::ImageContentOperation,
    resource::{NODES, SECRETS, SERVICE_ACCOUNTS},
};
use copepod_releases::{
    pins::UnlistedDigest,
    tags::{self, TagNeed, TagOnNode},
};
use copepod_store::View;
use futures::future::join_all;
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    image_chunks::ask,
    image_offers::{LOGIN_KEYS, STORE_TIMEOUT, architecture, pull_secret_uids},
};
use crate::{
    frontend::ApiFrontend,
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        negotiation::Encoding,
        response,
    },
    tunnels::Tunnels,
};

/// How many nodes are asked for what they have stored, and how many of those may try the registry.
const STORES_MAX: usize = 8;
const RESOLVERS_MAX: usize = 3;

const TAGS_AT_ONCE: usize = 8;

/// A lookup is a few small requests, and `apply` waits for it.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(8);

/// After this time, no further lookup of a query starts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

pub async fn answer(front: &ApiFrontend, request: Request, user: &User) -> StatusResult<Response> {
    // Only the leader has sessions with agents.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };

    let (head, body) = request.into_parts();
    let body = front.bodies.read(user, &head.headers, body).await?;
    let query: DigestQuery = serde_json::from_slice(&body.bytes)
        .map_err(|error| Status::bad_request(format!("failed to read the request body: {error}")))?;

    let view = read::view(&*front.store, None).await?;
    authorize(front, &view, user, &query)?;
    view.level().require(ClusterLevel::FOUR, "resolving image tags").map_err(Status::bad_request)?;

    let lookup = TagLookup {
        tunnels: &*front.tunnels,
        view: &view,
        query: &query,
        secret_uids: pull_secret_uids(&view, &query.namespace),
        deadline: Instant::now() + QUERY_TIMEOUT,
    };
    let mut choices = Vec::new();
    for needs in tags::needs(&view, &query).chunks(TAGS_AT_ONCE) {
        choices.extend(join_all(needs.iter().map(|need| lookup.choose(need))).await);
    }
    Ok(response::value(200, &json!(choices), Encoding::Json))
}

/// Returns the digests of a rollback that their registries do not supply. The rollback must have been authorized.
pub async fn gone(
    front: &ApiFrontend,
    view: &View,
    namespace: &str,
    unlisted: &[UnlistedDigest],
) -> Vec<UnlistedDigest> {
    let query = DigestQuery { namespace: namespace.to_owned(), ..DigestQuery::default() };

    let mut gone = Vec::new();
    for digests in unlisted.chunks(TAGS_AT_ONCE) {
        // Each batch has its own deadline, because a lookup that never started says nothing about its image.
        let lookup = TagLookup {
            tunnels: &*front.tunnels,
            view,
            query: &query,
            secret_uids: BTreeSet::new(),
            deadline: Instant::now() + QUERY_TIMEOUT,
        };
        let answers = join_all(digests.iter().map(|digest| lookup.is_gone(digest))).await;
        gone.extend(digests.iter().zip(answers).filter(|(_, is_gone)| *is_gone).map(|(digest, _)| digest.clone()));
    }
    gone
}

fn authorize(front: &ApiFrontend, view: &View, user: &User, query: &DigestQuery) -> StatusResult<()> {
    let keys: Vec<Key> = query.objects.iter().filter_map(|it| tags::workload_key(&query.namespace, it)).collect();
    if keys.is_empty() || query.namespace.is_empty() {
        return Err(Status::bad_request("a namespace and at least one workload are required"));
    }

    let authorizer = front.access.at(view);
    for key in keys {
        let needed = RequestAttributes {
            verb: if view.object(&key).is_some() { "patch" } else { "create" },
            group: &key.resource.group,
            resource: &key.resource.plural,
            namespace: key.namespace(),
            name: key.name(),
            ..RequestAttributes::default()
        };
        authorizer.check(user, &AccessRequest::Object(needed))?;
    }
    Ok(())
}

struct TagLookup<'a> {
    tunnels: &'a dyn Tunnels,
    view: &'a View,
    query: &'a DigestQuery,
    secret_uids: BTreeSet<String>,
    deadline: Instant,
}

impl TagLookup<'_> {
    async fn choose(&self, need: &TagNeed<'_>) -> ImageChoice {
        let nodes = if need.asks_nodes() { self.nodes_for(&need.pod_specs) } else { Vec::new() };
        let stored = join_all(nodes.iter().map(|node| self.find(node, need))).await;
        let stored: Vec<TagOnNode> = stored.into_iter().flatten().collect();

        let registry = if need.asks_registry(&stored) {
            Some(self.resolve(&nodes, &need.image, &need.pod_specs).await)
        } else {
            None
        };
        need.choose(&stored, registry)
    }

    async fn is_gone(&self, unlisted: &UnlistedDigest) -> bool {
        let pod_specs: Vec<&Value> = unlisted.pod_specs.iter().collect();
        if pod_specs.is_empty() {
            return true;
        }

        let nodes = self.nodes_for(&pod_specs);
        let reference = format!("{}@{}", unlisted.image, unlisted.digest);
        let answer = self.resolve(&nodes, &reference, &pod_specs).await;
        matches!(answer, Err(TagFailure::Failed(_)))
    }

    /// Returns the nodes that the pods select. Those that run pods of the namespace come first, and tainted ones last.
    fn nodes_for(&self, pod_specs: &[&Value]) -> Vec<&Object> {
        let ready = self.view.objects(&NODES, None).map(|node| &**node).filter(|node| pulled_images::resolves(node));
        let mut nodes: Vec<&Object> = ready.filter(|node| pod_specs.iter().any(|it| selects(it, node))).collect();

        nodes.sort_by_cached_key(|node| (!self.runs_namespace(node), !node.node_facts().taints.is_empty()));
        nodes.truncate(STORES_MAX);
        nodes
    }

    fn runs_namespace(&self, node: &Object) -> bool {
        self.view.pods_on(node.key.name()).any(|pod| pod.key.namespace() == self.query.namespace)
    }

    async fn find(&self, node: &Object, need: &TagNeed<'_>) -> Option<TagOnNode> {
        let operation = ImageContentOperation::Find { image: need.image.clone(), secrets: self.secret_uids.clone() };
        let answer = self.ask(node, operation, Bytes::new(), STORE_TIMEOUT).await.ok()?;

        let tag = serde_json::from_slice::<Option<StoredTag>>(&answer).ok()??;
        Some(TagOnNode { node: node.key.name().to_owned(), architecture: architecture(node).to_owned(), tag })
    }

    async fn resolve(&self, nodes: &[&Object], image: &str, pod_specs: &[&Value]) -> Result<String, TagFailure> {
        let secrets = self.pull_secrets(pod_specs);
        let body = Bytes::from(json!(secrets).to_string());

        let mut failure = TagFailure::NoNode;
        for (index, node) in nodes.iter().enumerate().take(RESOLVERS_MAX) {
            // At most one node that runs nothing of the namespace gets its logins.
            if index > 0 && !secrets.is_empty() && !self.runs_namespace(node) {
                break;
            }

            let operation = ImageContentOperation::Resolve { image: image.to_owned() };
            let refusal = match self.ask(node, operation, body.clone(), REGISTRY_TIMEOUT).await {
                Ok(answer) => return serde_json::from_slice(&answer).map_err(|it| TagFailure::Failed(it.to_string())),
                Err(refusal) => refusal,
            };
            if index == 0 {
                failure = TagFailure::Failed(refusal.message().to_owned());
            }

            // The registry is probably as slow for the next node.
            if refusal.reason() == "Timeout" {
                break;
            }
        }
        Err(failure)
    }

    async fn ask(
        &self,
        node: &Object,
        operation: ImageContentOperation,
        body: Bytes,
        timeout: Duration,
    ) -> StatusResult<Bytes> {
        if Instant::now() > self.deadline {
            return Err(Status::timeout(format!("the other tags took more than {} s", QUERY_TIMEOUT.as_secs())));
        }
        ask(self.tunnels, self.view, &self.query.namespace, node, operation, body, timeout).await
    }

    /// Returns the logins of the pods' own pull Secrets, or else of their ServiceAccount's.
    fn pull_secrets(&self, pod_specs: &[&Value]) -> Vec<Value> {
        let mut names = BTreeSet::new();
        for spec in pod_specs {
            let account = find_text(spec, "serviceAccountName").or(find_text(spec, "serviceAccount"));
            let accounts = self.versions("ServiceAccount", SERVICE_ACCOUNTS, account.unwrap_or("default"));

            let mut lists = [*spec].into_iter().chain(accounts).map(|holder| list_at(holder, "imagePullSecrets"));
            let references = lists.find(|references| !references.is_empty()).unwrap_or_default();
            names.extend(references.iter().map(|reference| text_at(reference, "name")));
        }
        names
            .into_iter()
            .filter_map(|name| self.versions("Secret", SECRETS, name).into_iter().find_map(logins))
            .collect()
    }

    /// Returns an object as it is about to be applied, and then as it is stored.
    fn versions(&self, kind: &str, resource: Resource, name: &str) -> Vec<&Value> {
        let applied =
            self.query.objects.iter().filter(|it| text_at(it, "kind") == kind && text_at(it, "metadata.name") == name);
        let stored = self.view.object(&Key::new(resource, self.query.namespace.as_str(), name));
        applied.chain(stored.map(|stored| stored.value())).collect()
    }
}

fn selects(pod_spec: &Value, node: &Object) -> bool {
    find_text(pod_spec, "nodeName").is_none_or(|name| name == node.key.name())
        && map_at(pod_spec, "nodeSelector").all(|(label, value)| node.meta.labels.get(label) == value.as_str())
}

/// Returns a Secret that has only the logins of this one.
fn logins(secret: &Value) -> Option<Value> {
    LOGIN_KEYS.into_iter().find_map(|key| {
        let encoded = match secret.get("stringData").and_then(|data| data.get(key)?.as_str()) {
            Some(text) => json!(ByteString(text.into())),
            None => secret.get("data")?.get(key)?.clone(),
        };
        Some(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {}, "data": {key: encoded}}))
    })
}

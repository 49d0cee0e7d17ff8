//! `pushedimages/content`: passes the blobs of an image from a client to a node, and from node to node.
//!
//! | request | what it does |
//! |---|---|
//! | `POST` with a list of blobs | names the node that takes the push, and where each blob goes on |
//! | `POST ?inventory` | does the same, and lists the layers and pieces that the namespace has on that node |
//! | `PUT ?piece` | a piece of a blob, in any order |
//! | `PUT ?digest&size&offset` | the next chunk of a blob |
//! | `POST ?previous` | lists the layers of the image that this push probably replaces |
//! | `POST ?blocks` | the block list of a layer |
//! | `POST ?rebuild` | has the node rebuild a layer from a delta |
//! | `POST ?base` | has the node pull base layers, and streams its progress |
//! | `POST ?image&manifest` | has the node join pieces and verify the image, and then writes the object of the tag or the pin |
//! | `POST ?image&manifest&from` | does the same with an image of another namespace (`links`), or with `dryRun` only checks that |
//! | `GET ?manifest&digest&offset` | a chunk, from any node that has it |
//! | `GET ?offer` | for a pulled image: a node that has it |
//! | `GET ?node&digest&offset` | a chunk, from that node |
//! | `PATCH ?manifest` | a node says that it has its copy |
//!
//! Servers store no blob and remember no push, so a push goes on through any server and after a change of leader. The
//! object is written last: until then pods get the image as it was.

mod links;

use std::{sync::Arc, time::Duration};

use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use copepod_access::{AccessRequest, RequestAttributes, node_authorizer};
use copepod_api::{
    Gate, Key, Object, Patch, RequestAction, RequestTarget, Resource, Status, StatusResult, Timestamp, User,
    WriteOptions,
    pushed_images::{
        self, BaseImageHint, CONTENT, COPIES, ImageContentOperation, ImageKeeper, KEEPERS_MAX, PUSHED_IMAGES,
        PushReceiver, PushedBlob, PushedImage, PushedImageSpec,
    },
    resource::{DEPLOYMENTS, NAMESPACES, NODES, PODS},
};
use copepod_store::View;
use futures::{StreamExt, stream};
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    image_chunks::{ImageResponse, PushedImageReader, ask},
    pull_secrets::PullSecretLookup,
};
use crate::{
    auth::authorization,
    frontend::ApiFrontend,
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        negotiation::Encoding,
        query::Query,
        request_info::RequestInfo,
        response,
    },
};

/// How many tags a namespace may have that are never deleted automatically. Each node that keeps one is told of it.
const IMAGES_MAX: usize = 200;

/// A Git commit has up to 64 digits and a suffix.
const COMMIT_BYTES_MAX: usize = 80;

/// How long a node may take to write a chunk or verify an image: then it hashes gigabytes.
const WRITE_MAX: Duration = Duration::from_secs(540);

/// How often a write is made again because nodes and the controller have written the status meanwhile.
const ATTEMPTS_MAX: usize = 5;

pub fn is_content(info: &RequestInfo) -> bool {
    info.subresource == CONTENT && info.entry.kind.resource() == PUSHED_IMAGES
}

struct Call<'a> {
    front: &'a ApiFrontend,
    user: &'a User,
    info: &'a RequestInfo,
    query: Query,
    view: View,
    key: Key,
}

pub async fn answer(front: &ApiFrontend, request: Request, user: &User, info: &RequestInfo) -> StatusResult<Response> {
    // Only the leader has sessions with agents.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };
    let (head, body) = request.into_parts();
    let query = Query::of(&head.uri)?;
    let is_link = head.method == Method::POST && query.text("manifest").and(query.text("from")).is_some();
    if query.text("dryRun").is_some() && !is_link {
        return Err(Status::bad_request("dryRun: not supported for image content"));
    }
    let body = front.bodies.read(user, &head.headers, body).await?;
    let view = read::view(&*front.store, None).await?;
    let call = Call { front, user, info, query, view, key: info.target().key() };
    let answer = match head.method {
        Method::GET => return Ok(response::typed(200, "application/octet-stream", call.read().await?)),
        Method::PATCH => call.confirm().await?,
        Method::PUT => call.write(body.bytes.clone()).await?,
        _ if call.query.text("manifest").is_some() => call.commit(body.bytes.clone()).await?,
        _ if call.query.flag("previous") => call.previous_layers().await?,
        _ if call.query.flag("rebuild") => call.rebuild(body.bytes.clone()).await?,
        _ if call.query.flag("base") => return call.pull_base(&body.bytes).await,
        _ if call.query.text("blocks").is_some() => return call.block_list().await,
        _ => call.begin(body.bytes.clone()).await?,
    };
    Ok(response::value(200, &answer, Encoding::Json))
}

impl Call<'_> {
    fn text(&self, name: &str) -> StatusResult<String> {
        let text = self.query.text(name).map(str::to_owned);
        text.ok_or_else(|| Status::bad_request(format!("the parameter {name} is missing")))
    }

    fn number(&self, name: &str) -> StatusResult<u64> {
        self.text(name)?.parse().map_err(|_| Status::bad_request(format!("{name} is not a number of bytes")))
    }

    /// The node that takes a push, if the user may push. The choice is the server's, so that a namespace cannot fill the
    /// disks of all nodes.
    fn receiver(&self) -> StatusResult<&Arc<Object>> {
        let (view, namespace) = (&self.view, self.key.namespace());
        let exists = view.object(&self.key).is_some();
        let wish = authorization::attributes(self.info, if exists { "update" } else { "create" }, &self.query);
        let wish = RequestAttributes { subresource: "", ..wish };
        self.front.access.at(view).check(self.user, &AccessRequest::Object(wish))?;
        if view.object(&Key::new(NAMESPACES, "", namespace)).is_none() {
            return Err(Status::not_found(&NAMESPACES, namespace));
        }
        let stays = |image: &&Arc<Object>| {
            !image.meta.annotations.contains_key(pushed_images::PIN_OF) && pushed_images::released_by(image).is_none()
        };
        if !exists && view.objects(&PUSHED_IMAGES, Some(namespace)).filter(stays).count() >= IMAGES_MAX {
            let why = format!(
                "a namespace may have at most {IMAGES_MAX} pushed images besides those of its releases; delete unused \
                 ones with `copepod delete pushedimage NAME`"
            );
            return Err(Status::forbidden(&PUSHED_IMAGES, self.key.name(), why));
        }

        // A preview pushes to a node that has the layers of its parent.
        let namespace = self.parent_with_images().unwrap_or(namespace);
        let images = view.objects(&PUSHED_IMAGES, Some(namespace));
        pushed_images::best_keeper(namespace, images, view.objects(&NODES, None)).ok_or_else(|| {
            Status::unavailable(
                "no node can store the image: it requires a node that is Ready, is not cordoned and runs Copepod's agent",
            )
        })
    }

    async fn begin(&self, blobs: Bytes) -> StatusResult<Value> {
        let node = self.receiver()?;
        if self.query.text("inventory").is_some() {
            self.link_images_of_parent(node).await;
        }
        let offsets = self.ask_for_value(node, ImageContentOperation::Offsets, blobs).await?;

        let mut inventory = None;
        if self.query.text("inventory").is_some() {
            inventory = Some(self.ask_for_value(node, ImageContentOperation::Inventory, Bytes::new()).await?);
        }

        let architecture = node.meta.labels.get("kubernetes.io/arch").map(|name| name.to_string());
        let accepts_deltas = self.view.level() >= Gate::SmallerPushes.level();
        Ok(json!(PushReceiver { node: node.key.name().to_owned(), architecture, offsets, inventory, accepts_deltas }))
    }

    /// Lists the layers of the newest image of the repository that the query names, if the user may send deltas.
    async fn previous_layers(&self) -> StatusResult<Value> {
        let node = self.receiver()?;
        if self.check_may_run_pods().is_err() {
            return Ok(json!([]));
        }

        let name = pushed_images::complete_name(&self.text("previous")?).unwrap_or_default();
        let repository = |name: &str| name.rsplit_once(':').map(|(repository, _)| repository.to_owned());

        let images = self.view.objects(&PUSHED_IMAGES, Some(self.key.namespace())).chain(self.images_of_parent());
        let related = images
            .map(|stored| ((stored.key.namespace() == self.key.namespace(), stored.revision), PushedImage::of(stored)))
            .filter(|(_, image)| !image.is_pulled() && repository(&image.spec.image) == repository(&name));
        let Some((_, newest)) = related.max_by_key(|(rank, _)| *rank) else { return Ok(json!([])) };

        self.ask_for_value(node, ImageContentOperation::Layers { manifest: newest.spec.manifest }, Bytes::new()).await
    }

    async fn block_list(&self) -> StatusResult<Response> {
        self.check_may_run_pods()?;
        self.stream(ImageContentOperation::Blocks { digest: self.text("blocks")? }, Bytes::new()).await
    }

    async fn rebuild(&self, delta: Bytes) -> StatusResult<Value> {
        self.check_may_run_pods()?;
        self.ask_for_value(self.receiver()?, ImageContentOperation::Rebuild, delta).await
    }

    /// The shortcuts of a push are only for users who could do the same with a pod. Block lists and deltas reveal the
    /// content of the namespace's images, and a hint makes the node connect to a registry with the namespace's logins.
    fn check_may_run_pods(&self) -> StatusResult<()> {
        self.check_may_run_pods_in(self.key.namespace())
    }

    fn check_may_run_pods_in(&self, namespace: &str) -> StatusResult<()> {
        let may_create = |resource: &Resource| {
            let wish = RequestAttributes {
                verb: "create",
                group: &resource.group,
                resource: &resource.plural,
                namespace,
                ..RequestAttributes::default()
            };
            self.front.access.at(&self.view).check(self.user, &AccessRequest::Object(wish))
        };
        may_create(&DEPLOYMENTS).or_else(|_| may_create(&PODS))
    }

    async fn pull_base(&self, hint: &[u8]) -> StatusResult<Response> {
        self.check_may_run_pods()?;

        let namespace = self.key.namespace();
        let hint: BaseImageHint =
            serde_json::from_slice(hint).map_err(|error| Status::bad_request(format!("invalid hint: {error}")))?;
        let lookup = PullSecretLookup { view: &self.view, namespace, applied: &[], is_of_compose: true };
        let secrets = json!(lookup.of_pods(&[&json!({})])).to_string();
        self.stream(ImageContentOperation::PullBase { hint }, secrets.into()).await
    }

    /// Passes on the receiver's answer as it arrives. A client that disconnects cancels the operation.
    async fn stream(&self, operation: ImageContentOperation, body: Bytes) -> StatusResult<Response> {
        let node = self.receiver()?.key.name();
        let begun = async {
            let tunnels = &*self.front.tunnels;
            let mut answer =
                ImageResponse::request(tunnels, &self.view, self.key.namespace(), node, operation, body).await?;
            Ok::<_, Status>((answer.next_part().await?, answer))
        };
        let silent = |_| Status::timeout(format!("node {node} is not responding"));
        let (Some(first), answer) = tokio::time::timeout(WRITE_MAX, begun).await.map_err(silent)?? else {
            return Ok(response::typed(200, "application/octet-stream", Bytes::new()));
        };

        let rest = stream::try_unfold(answer, |mut answer| async move {
            let part = answer.next_part().await.map_err(|status| std::io::Error::other(status.message().to_owned()))?;
            Ok::<_, std::io::Error>(part.map(|part| (part, answer)))
        });
        Ok(response::typed(200, "application/octet-stream", Body::from_stream(stream::iter([Ok(first)]).chain(rest))))
    }

    async fn write(&self, chunk: Bytes) -> StatusResult<Value> {
        if self.query.text("piece").is_some() {
            return self.ask_for_value(self.receiver()?, ImageContentOperation::Piece, chunk).await;
        }

        let blob = PushedBlob { digest: self.text("digest")?, size: self.number("size")? };
        let write = ImageContentOperation::Write { blob, offset: self.number("offset")? };
        let offset: Option<u64> = self.ask_for_value(self.receiver()?, write, chunk).await?;
        Ok(json!({"offset": offset}))
    }

    async fn commit(&self, pieced: Bytes) -> StatusResult<Value> {
        let (image, manifest) = (self.text("image")?, self.text("manifest")?);
        let mut annotations = serde_json::Map::new();
        if let Some((tag, _)) = pushed_images::unpinned(&image).filter(|(_, pinned)| *pinned == manifest)
            && let Some(tag) = pushed_images::key_of(self.key.namespace(), tag)
        {
            annotations.insert(pushed_images::PIN_OF.to_owned(), json!(tag.name()));
            annotations.insert(pushed_images::BUILT_AT.to_owned(), json!(Timestamp::now().to_string()));
        }
        if let Some(commit) = self.query.all("commit").next() {
            if commit.len() > COMMIT_BYTES_MAX {
                return Err(Status::bad_request(format!("commit: longer than {COMMIT_BYTES_MAX} bytes")));
            }
            annotations.insert(pushed_images::PUSHED_FROM.to_owned(), json!(format!("{manifest}:{commit}")));
        }

        let is_named = pushed_images::key_of(self.key.namespace(), &image).is_some_and(|key| key == self.key);
        let Some(image) = pushed_images::complete_name(&image).filter(|_| is_named) else {
            return Err(Status::bad_request(format!("image: {image:?} is not the image of {}", self.key.name())));
        };
        let (node, size) = match self.query.text("from") {
            Some(source) if self.query.text("dryRun").is_some() => {
                return self.linking_nodes(source, &manifest).map(|_| json!({}));
            }
            Some(source) => self.link(source, &manifest).await?,
            None => {
                let node = self.receiver()?;
                let seal = ImageContentOperation::Seal { manifest: manifest.clone() };
                (node, self.ask_for_value(node, seal, pieced).await?)
            }
        };
        let keeper = ImageKeeper { name: node.key.name().to_owned(), manifest: manifest.clone() };
        let spec = PushedImageSpec { image, manifest, size };
        let existed = self.view.object(&self.key).is_some();
        self.submit(|stored| {
            let write = match stored {
                Some(stored) if existed => {
                    // Even the same content waits for its next release now.
                    let mut annotations = annotations.clone();
                    annotations.insert(pushed_images::RELEASED.to_owned(), Value::Null);

                    let metadata = json!({"resourceVersion": stored.revision.to_string(), "annotations": annotations});
                    RequestAction::Patch { patch: Patch::Merge(json!({"metadata": metadata, "spec": spec})) }
                }
                None if existed => return Err(Status::changed_meanwhile(&PUSHED_IMAGES, self.key.name())),
                // Refused if another push was first: this user's right to update it was not checked.
                _ => RequestAction::Create {
                    object: json!({
                        "apiVersion": self.info.entry.kind.api_version(), "kind": self.info.entry.kind.name,
                        "metadata": {
                            "name": self.key.name(), "namespace": self.key.namespace(), "annotations": annotations,
                        },
                        "spec": spec,
                    }),
                },
            };
            let mut nodes = stored.map(|stored| PushedImage::of(stored).status.nodes).unwrap_or_default();
            nodes.retain(|other| other.name != keeper.name);
            nodes.insert(0, keeper.clone());
            nodes.truncate(KEEPERS_MAX);
            Ok(vec![self.request(self.user, "", write), self.status(json!({"status": {"nodes": nodes}}))])
        })
        .await?;
        let copies = self.view.objects(&NODES, None).filter(|node| pushed_images::may_keep(node)).take(COPIES).count();
        // They stay listed until others have a copy, and the client must not count them.
        let stored = self.view.object(&self.key).map(|stored| PushedImage::of(stored).status.nodes).unwrap_or_default();
        let serves =
            |name: &str| self.view.object(&Key::new(NODES, "", name)).is_some_and(|it| pushed_images::serves(it));
        let away: Vec<String> = stored.into_iter().map(|keeper| keeper.name).filter(|name| !serves(name)).collect();
        Ok(json!({"copies": copies, "away": away, "size": size}))
    }

    async fn confirm(&self) -> StatusResult<Value> {
        let (node, manifest) = (node_authorizer::name(self.user), self.text("manifest")?);
        self.submit(|stored| {
            let stored = stored.ok_or_else(|| Status::not_found(&PUSHED_IMAGES, self.key.name()))?;
            let mut nodes = PushedImage::of(stored).status.nodes;
            let Some(keeper) = nodes.iter_mut().find(|keeper| Some(keeper.name.as_str()) == node) else {
                return Err(Status::forbidden(
                    &PUSHED_IMAGES,
                    self.key.name(),
                    "only nodes that store the image may report their copy",
                ));
            };
            keeper.manifest = manifest.clone();
            let metadata = json!({"resourceVersion": stored.revision.to_string()});
            Ok(vec![self.status(json!({"metadata": metadata, "status": {"nodes": nodes}}))])
        })
        .await?;
        Ok(json!({}))
    }

    async fn read(&self) -> StatusResult<Bytes> {
        let asker = node_authorizer::name(self.user);
        let image = PushedImageReader { tunnels: &*self.front.tunnels, view: &self.view, key: &self.key, asker };

        if self.query.text("offer").is_some() {
            return Ok(json!(image.offer().await?).to_string().into());
        }
        if let Some(node) = self.query.text("node") {
            return image.read_offered(node.to_owned(), self.text("digest")?, self.number("offset")?).await;
        }
        image.read(self.text("manifest")?, self.text("digest")?, self.number("offset")?).await
    }

    async fn ask_for_value<T: DeserializeOwned>(
        &self,
        node: &Object,
        operation: ImageContentOperation,
        body: Bytes,
    ) -> StatusResult<T> {
        serde_json::from_slice(
            &ask(&*self.front.tunnels, &self.view, self.key.namespace(), node, operation, body, WRITE_MAX).await?,
        )
        .map_err(Status::internal)
    }

    fn request(&self, user: &User, subresource: &str, action: RequestAction) -> copepod_api::Request {
        let target = RequestTarget { subresource: subresource.into(), ..self.info.target() };
        let options = WriteOptions { field_manager: "copepod-image-push".to_owned(), ..WriteOptions::default() };
        copepod_api::Request { user: user.clone(), target, action, options }
    }

    /// Where an image is, is for the cluster to say.
    fn status(&self, patch: Value) -> copepod_api::Request {
        self.request(&User::system("system:apiserver"), "status", RequestAction::Patch { patch: Patch::Merge(patch) })
    }

    async fn submit(
        &self,
        requests: impl Fn(Option<&Arc<Object>>) -> StatusResult<Vec<copepod_api::Request>>,
    ) -> StatusResult<()> {
        let mut attempt = 1;
        loop {
            let view = read::view(&*self.front.store, None).await?;
            match self.front.store.submit(requests(view.object(&self.key))?).await {
                Err(refusal) if refusal.reason() == "Conflict" && attempt < ATTEMPTS_MAX => attempt += 1,
                written => return written.map(drop),
            }
        }
    }
}

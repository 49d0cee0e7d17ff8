//! The requests with which a client sends an image to a node, through the API server.

use std::time::Duration;

use bytes::Bytes;
use copepod_api::{
    RefusalCause, Status,
    percent_encoding::encode,
    pushed_images::{
        self, BaseImageHint, CONTENT, LayerRebuild, PiecedBlob, PushReceiver, PushedBlob, PushedImage, VerifiedLayer,
    },
    releases::ImageOrigin,
};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    connection::{Api, Client, ResponseReader},
    error::{CliError, CliResult, ErrorContext, FailureCause, foreign_messages, refused},
    follow::{OUTAGE_TIMEOUT, Wait, Watched},
};

/// How long the second copy may take: this, and the time of its bytes at the speed below.
const COPY_MIN: Duration = Duration::from_secs(30);
const COPY_BYTES_A_SECOND: u64 = 5_000_000;

pub const ONE_COPY_WARNING: &str =
    "warning: only one node has the image so far; `copepod get pushedimages` shows the number of copies";

/// The response to a commit.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct CommittedImage {
    /// How many nodes will keep the image.
    pub copies: usize,
    /// The nodes that are listed as keepers, but are not ready.
    away: Vec<String>,
    /// A server of 0.5.0 does not send this.
    pub size: u64,
}

/// The outcome of the wait for the copies of an image.
#[derive(Default)]
pub struct ImageCopies {
    pub nodes: Vec<String>,
    pub has_timed_out: bool,
}

/// The requests for one name.
#[derive(Clone)]
pub struct ImageUpload<'a> {
    client: &'a Client,
    images: Api<'a>,
    /// The name of the PushedImage.
    object: String,
}

impl<'a> ImageUpload<'a> {
    pub fn of(client: &'a Client, namespace: &str, name: &str) -> CliResult<ImageUpload<'a>> {
        let key = pushed_images::key_of(namespace, name).ok_or_else(|| {
            CliError::new(format!("{name} has a digest but no tag"))
                .hint("set a name and tag with --name, such as web:1")
        })?;
        Ok(ImageUpload::of_object(client, namespace, key.name()))
    }

    /// For the PushedImage with this name.
    pub fn of_object(client: &'a Client, namespace: &str, object: &str) -> ImageUpload<'a> {
        let images = client.custom_api(["copepod.io", "v1", "PushedImage", "pushedimages"], Some(namespace));
        ImageUpload { client, images, object: object.to_owned() }
    }

    /// Asks which node receives the push, and where these blobs continue. Fails if they do not fit there.
    pub async fn begin(&self, blobs: &[PushedBlob]) -> CliResult<PushReceiver> {
        self.ask_receiver("", blobs).await
    }

    /// Does the same as `begin`, and asks what the namespace already has on that node.
    pub async fn begin_with_inventory(&self, blobs: &[PushedBlob]) -> CliResult<PushReceiver> {
        self.ask_receiver("?inventory=true", blobs).await
    }

    async fn ask_receiver(&self, query: &str, blobs: &[PushedBlob]) -> CliResult<PushReceiver> {
        let response = self.request(Method::POST, query, json!(blobs).to_string().into()).await?;
        serde_json::from_value(response).context("the server's response to a push")
    }

    pub async fn send_piece(&self, compressed: Bytes) -> CliResult {
        self.request(Method::PUT, "?piece=true", compressed).await.map(drop)
    }

    /// Returns the layers of the newest image in the repository of `image`.
    pub async fn previous_layers(&self, image: &str) -> CliResult<Vec<VerifiedLayer>> {
        let response = self.request(Method::POST, &format!("?previous={}", escaped(image)), Bytes::new()).await?;
        serde_json::from_value(response).context("the server's response to a push")
    }

    pub async fn block_list(&self, layer: &VerifiedLayer) -> CliResult<Vec<u8>> {
        let read = async {
            let mut body = self.open(&format!("?blocks={}", layer.blob.digest), &Value::Null).await?;
            let mut list = Vec::new();
            while let Some(part) = body.chunk().await {
                list.extend_from_slice(&part);
            }
            // The start of a list is as valid as all of it.
            Ok(list)
        };
        self.client.while_running(read).await?
    }

    pub async fn rebuild(&self, request: &LayerRebuild) -> CliResult<VerifiedLayer> {
        let response = self.request(Method::POST, "?rebuild=true", json!(request).to_string().into()).await?;
        serde_json::from_value(response).context("the server's response to a push")
    }

    /// Has the node pull base layers for as long as the response is kept. Each line is a `BasePullReport`.
    pub async fn pull_base(&self, hint: &BaseImageHint) -> CliResult<ResponseReader> {
        self.open("?base=true", &json!(hint)).await
    }

    pub fn round_trip(&self) -> Option<Duration> {
        self.client.round_trip()
    }

    /// Makes a cheap request, so that the next one finds an open connection.
    pub async fn keep_connection(&self) {
        let _ = self.client.send(Method::GET, "/version", "application/json", Bytes::new()).await;
    }

    async fn open(&self, query: &str, body: &Value) -> CliResult<ResponseReader> {
        let path = format!("{}/{CONTENT}{query}", self.images.path(&self.object));
        self.client.post_stream(&path, body).await?.map_err(|status| refused(&status))
    }

    /// Returns the offset at which the blob continues, unless it is complete.
    pub async fn send_chunk(&self, blob: &PushedBlob, offset: u64, chunk: Bytes) -> CliResult<Option<u64>> {
        let query = format!("?digest={}&size={}&offset={offset}", blob.digest, blob.size);
        Ok(self.request(Method::PUT, &query, chunk).await?["offset"].as_u64())
    }

    /// Has the node join the pieces and verify the image, which the name means from then on. The server records
    /// `git_commit` for releases.
    pub async fn commit(
        &self,
        image: &str,
        manifest: &str,
        pieced: &[PiecedBlob],
        git_commit: Option<&str>,
    ) -> CliResult<CommittedImage> {
        let mut query = format!("?image={}&manifest={manifest}", escaped(image));
        query.extend(git_commit.map(|commit| format!("&commit={commit}")));
        let body = if pieced.is_empty() { Bytes::new() } else { json!(pieced).to_string().into() };
        let response = self.request(Method::POST, &query, body).await?;
        serde_json::from_value(response).context("the server's response to a push")
    }

    /// Does the same as `commit` with an image that another namespace has.
    pub async fn link(&self, image: &str, manifest: &str, origin: &ImageOrigin) -> CliResult<CommittedImage> {
        let query = format!("{}&commit={}", link_query(image, manifest, &origin.namespace), encode(&origin.commit));
        let response = self.request(Method::POST, &query, Bytes::new()).await?;
        serde_json::from_value(response).context("the server's response to a promotion")
    }

    pub async fn check_link(&self, image: &str, manifest: &str, source: &str) -> CliResult {
        let query = format!("{}&dryRun=All", link_query(image, manifest, source));
        self.request(Method::POST, &query, Bytes::new()).await.map(drop)
    }

    /// A chunk of a blob, from any node that has the image.
    pub async fn read(&self, manifest: &str, digest: &str, offset: u64) -> CliResult<Result<Vec<u8>, Status>> {
        let path =
            format!("{}/{CONTENT}?manifest={manifest}&digest={digest}&offset={offset}", self.images.path(&self.object));
        let read = async |server: &Client| {
            let mut body = match server.stream(&path, "*/*").await? {
                Err(status) if is_transient(&status) => return Err(unavailable(status.message())),
                Err(status) => return Ok(Err(status)),
                Ok(body) => body,
            };
            let mut chunk = Vec::new();
            while let Some(piece) = body.chunk().await {
                chunk.extend_from_slice(&piece);
            }
            if body.is_broken { Err(unavailable("the connection to the server broke")) } else { Ok(Ok(chunk)) }
        };
        self.transfer(read).await
    }

    async fn request(&self, method: Method, query: &str, body: Bytes) -> CliResult<Value> {
        let path = format!("{}/{CONTENT}{query}", self.images.path(&self.object));
        let send = async |server: &Client| match server
            .send(method.clone(), &path, "application/octet-stream", body.clone())
            .await?
        {
            Err(status) if is_transient(&status) => Err(unavailable(status.message())),
            response => Ok(response),
        };
        match self.transfer(send).await {
            Ok(response) => response.map_err(|status| explained(&status)),
            Err(error) if error.is_unavailable() => Err(interrupted(&error.message).caused_by(error.cause)),
            Err(error) => Err(error),
        }
    }

    /// Makes a request, which may take any time while bytes move. If it fails, it is repeated on any server.
    async fn transfer<T>(&self, send: impl AsyncFn(&Client) -> CliResult<T>) -> CliResult<T> {
        let attempt = async |server: &Client| server.while_running(send(server)).await?;
        Wait::retrying(self.client, OUTAGE_TIMEOUT).request(attempt).await
    }

    /// Waits until as many nodes have the image as the answer to its commit says.
    pub async fn keepers_of(&self, manifest: &str, size: u64, committed: &CommittedImage) -> ImageCopies {
        let timeout = COPY_MIN + Duration::from_secs(size / COPY_BYTES_A_SECOND);
        let mut wait = Wait::new(self.client, "the copies of the image").timeout(timeout);
        let mut watched = Watched::object(self.images.clone(), &self.object);
        loop {
            let object = wait.next([&mut watched]).await.ok().and(watched.find());
            let Some(Ok(PushedImage { spec, status })) = object.map(PushedImage::deserialize) else {
                return ImageCopies::default();
            };
            let keepers = status.nodes.into_iter().filter(|keeper| keeper.manifest == manifest);
            let nodes: Vec<String> =
                keepers.map(|keeper| keeper.name).filter(|node| !committed.away.contains(node)).collect();
            if nodes.len() >= committed.copies.max(1) || spec.manifest != manifest {
                return ImageCopies { nodes, has_timed_out: false };
            }
            if wait.is_late() {
                return ImageCopies { nodes, has_timed_out: true };
            }
        }
    }
}

pub fn interrupted(why: &str) -> CliError {
    CliError::new(format!("the push was interrupted: {why}")).hint(
        "push again to resume: uploaded layers are kept for an hour, and pods use the new image only once it is \
             complete",
    )
}

fn link_query(image: &str, manifest: &str, source: &str) -> String {
    format!("?image={}&manifest={manifest}&from={}", escaped(image), encode(source))
}

/// Escapes the brackets of an IPv6 address, which are the only characters of a name that a query does not allow.
fn escaped(image: &str) -> String {
    image.replace('[', "%5B").replace(']', "%5D")
}

/// Returns whether a request failed only because the link, a server or the node was busy or down.
fn is_transient(status: &Status) -> bool {
    matches!(status.code(), 408 | 429 | 502..=504)
}

fn unavailable(why: &str) -> CliError {
    CliError::new(why).caused_by(FailureCause::Unavailable)
}

fn explained(status: &Status) -> CliError {
    match status.code() {
        403 if status.refusal_cause() == Some(RefusalCause::NotPermitted) => {
            refused(status).hint("ask an administrator to bind the ClusterRole image-pusher to you in this namespace")
        }
        404 if foreign_messages::is_unknown_path(status) => CliError::new("this cluster does not support image push")
            .hint("it is not a Copepod cluster; use a registry"),
        // It is about no object, so a node has lost what was uploaded.
        404 if status.reason() == "NotFound" && status.details().is_none() => {
            interrupted(status.message()).caused_by(FailureCause::UploadLost)
        }
        413 => refused(status)
            .hint("`copepod delete pushedimage NAME` frees an image's space in a few hours, unless a release has it"),
        _ => refused(status),
    }
}

//! `copepod image push`: sends the blobs that a node lacks through the API, and waits for the second copy.

use std::{
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use copepod_api::{
    RefusalCause, Status, earlier_releases,
    pushed_images::{self, CHUNK_BYTES, CONTENT, PushedBlob, PushedImage},
};
use copepod_oci::{BlobStore, Reference, StoredImage};
use futures::{StreamExt, TryStreamExt};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::source::{ImageLookup, ImageSource, ImageStagingDirectory, LocalImages};
use crate::{
    connection::{Api, Client},
    error::{CliError, CliResult, ErrorContext, FailureCause, foreign_messages, refused},
    follow::{Wait, Watched},
};

/// How many blobs are sent at once. Each waits for the answer to one chunk before it sends the next.
const BLOBS_AT_ONCE: usize = 4;

/// How long a request is repeated while a server or the node is away: a new leader has its nodes within seconds.
const RETRY_TIME: Duration = Duration::from_secs(7);

/// How long an answer may take. The last chunk of a blob waits until the node has hashed all of it.
const ANSWER_MAX: Duration = Duration::from_secs(600);

/// How long the second copy may take: this, and the time of its bytes at the speed below.
const COPY_MIN: Duration = Duration::from_secs(30);
const COPY_BYTES_A_SECOND: u64 = 5_000_000;

#[derive(Args)]
pub struct ImagePushArgs {
    /// Image to push: an image name in Docker, Podman, Buildah or the local store, a Docker or OCI archive, an OCI
    /// directory, or - for standard input
    image: String,
    /// Name that pods use for the image [default: its current name]
    #[arg(long)]
    name: Option<String>,
    /// Where to look up the image name [default: the first source that has it]
    #[arg(long, value_enum)]
    from: Option<ImageSource>,
    /// CPU architecture to push: amd64 or arm64 [default: the receiving node's architecture]
    #[arg(long)]
    arch: Option<String>,
    /// Whether only the pin of `name` is pushed, so that the tag does not move.
    #[arg(skip)]
    as_pin: bool,
}

impl ImagePushArgs {
    pub fn built(id: String, name: &str, from: ImageSource, architecture: String, as_pin: bool) -> ImagePushArgs {
        ImagePushArgs { image: id, name: Some(name.to_owned()), from: Some(from), arch: Some(architecture), as_pin }
    }
}

/// The architecture of the node that would receive an image. Fails if the user may not push it.
pub async fn node_architecture(client: &Client, namespace: &str, image: &str) -> CliResult<String> {
    let node = ImageUpload::of(client, namespace, image)?.begin(&[]).await?;
    Ok(node["architecture"].as_str().unwrap_or(std::env::consts::ARCH).to_owned())
}

/// Moves a tag to the image that was pushed as this pin.
pub async fn move_tag(client: &Client, namespace: &str, pin: &str) -> CliResult {
    let Some((image, manifest)) = pushed_images::unpinned(pin) else { return Ok(()) };
    ImageUpload::of(client, namespace, image)?.commit(image, manifest).await.map(drop)
}

/// Returns the complete name and the manifest of each image.
pub async fn push_all(
    client: &Client,
    namespace: &str,
    wanted: ImagePushArgs,
    local_store: Option<LocalImages>,
) -> CliResult<Vec<(String, String)>> {
    let directory = ImageStagingDirectory::create()?;
    let pushed = async {
        // The name in a file is not known yet, but rights and the architecture are better known before it is read.
        let guess = wanted.name.as_deref().unwrap_or(&wanted.image);
        let architecture = match wanted.arch {
            Some(architecture) => architecture,
            None => node_architecture(client, namespace, guess).await?,
        };
        let staging =
            BlobStore::open(&directory.store()).context(directory.0.display())?.for_architecture(&architecture);
        let pinned_name = wanted.name.clone().filter(|_| wanted.as_pin);
        let lookup = ImageLookup { image: wanted.image, from: wanted.from, name: wanted.name, local_store, staging };
        // On a thread that nobody waits for, so that an interruption ends the command even while it reads a pipe.
        let (found, wait) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || found.send(lookup.find()).ok());
        let (store, images) = wait.await.context("failed to read the image")??;
        let store = store.for_architecture(&architecture);
        for (name, image) in &images {
            let pin = pinned_name.as_deref().and_then(|name| pushed_images::pinned(name, &image.manifest.to_string()));
            let target = pin.unwrap_or_else(|| name.to_string());
            push(client, namespace, &store, name, &target, image).await?;
        }
        let pushed = |(name, image): &(Reference, StoredImage)| {
            Some((pushed_images::complete_name(&name.to_string())?, image.manifest.to_string()))
        };
        Ok(images.iter().filter_map(pushed).collect())
    };
    tokio::select! {
        pushed = pushed => pushed,
        () = crate::os::stop_on_signal().cancelled_owned() => Err(broke_off("the operation was interrupted")),
    }
}

/// `target` is `name`, or its pinned reference.
async fn push(
    client: &Client,
    namespace: &str,
    store: &BlobStore,
    name: &Reference,
    target: &str,
    image: &StoredImage,
) -> CliResult {
    let upload = ImageUpload::of(client, namespace, target)?;
    let files = store.files_of(image).context(name)?;
    let blobs: Vec<PushedBlob> =
        files.keys().map(|(digest, size)| PushedBlob { digest: digest.to_string(), size: *size }).collect();
    let begun = upload.begin(&blobs).await?;
    let offsets = begun["offsets"].as_array().into_iter().flatten().map(Value::as_u64);
    let missing: Vec<_> = blobs
        .iter()
        .zip(files.values())
        .zip(offsets)
        .filter_map(|((blob, path), at)| Some((blob, path, at?)))
        .collect();
    let sent = futures::stream::iter(&missing).map(|(blob, path, offset)| upload.send_blob(blob, path, *offset));
    let sent: Vec<u64> = sent.buffer_unordered(BLOBS_AT_ONCE).try_collect().await?;
    let committed = upload.commit(target, &image.manifest.to_string()).await?;
    let is_missing = |digest: String| missing.iter().any(|(blob, ..)| blob.digest == digest);
    let n_sent = image.layers.iter().filter(|layer| is_missing(layer.blob.to_string())).count();
    let nodes = upload.keepers(image, &committed).await;
    println!(
        "{name}@{} pushed to {namespace}: {n_sent} of {} layers sent ({:.1} MB), stored on {}",
        image.manifest,
        image.layers.len(),
        sent.iter().sum::<u64>() as f64 / 1e6,
        if nodes.is_empty() { begun["node"].as_str().unwrap_or_default().to_owned() } else { nodes.join(", ") }
    );
    Ok(())
}

/// The requests for one name.
pub struct ImageUpload<'a> {
    client: &'a Client,
    images: Api<'a>,
    /// The name of the PushedImage.
    object: String,
}

impl<'a> ImageUpload<'a> {
    fn of(client: &'a Client, namespace: &str, name: &str) -> CliResult<ImageUpload<'a>> {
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

    /// The answer names the receiving node, and has the `offsets` at which the blobs go on there.
    pub async fn begin(&self, blobs: &[PushedBlob]) -> CliResult<Value> {
        self.request(Method::POST, "", json!(blobs).to_string().into()).await
    }

    /// Returns the offset at which the blob goes on, unless it is whole.
    pub async fn send_chunk(&self, blob: &PushedBlob, offset: u64, chunk: Bytes) -> CliResult<Option<u64>> {
        let query = format!("?digest={}&size={}&offset={offset}", blob.digest, blob.size);
        Ok(self.request(Method::PUT, &query, chunk).await?["offset"].as_u64())
    }

    /// Has the node verify the image, which the name means from then on.
    pub async fn commit(&self, image: &str, manifest: &str) -> CliResult<Value> {
        let query = format!("?image={}&manifest={manifest}", image.replace('[', "%5B").replace(']', "%5D"));
        self.request(Method::POST, &query, Bytes::new()).await
    }

    /// A chunk of a blob, from any node that has the image.
    pub async fn read(&self, manifest: &str, digest: &str, offset: u64) -> CliResult<Result<Vec<u8>, Status>> {
        let path =
            format!("{}/{CONTENT}?manifest={manifest}&digest={digest}&offset={offset}", self.images.path(&self.object));
        let read = async {
            let mut body = match self.client.stream(&path, "*/*").await? {
                Ok(body) => body,
                Err(status) => return Ok(Err(status)),
            };
            let mut chunk = Vec::new();
            while let Some(piece) = body.chunk().await {
                chunk.extend_from_slice(&piece);
            }
            if body.is_broken { Err(CliError::new("the connection to the server broke")) } else { Ok(Ok(chunk)) }
        };
        tokio::time::timeout(ANSWER_MAX, read).await.context("the server is not responding")?
    }

    /// Returns how many bytes were sent.
    async fn send_blob(&self, blob: &PushedBlob, path: &Path, offset: u64) -> CliResult<u64> {
        let mut file = File::open(path).context(path.display())?;
        let (mut next, mut n_bytes) = (Some(offset), 0);
        while let Some(offset) = next {
            let mut chunk = vec![0; blob.size.saturating_sub(offset).min(CHUNK_BYTES as u64) as usize];
            file.seek(SeekFrom::Start(offset)).and_then(|_| file.read_exact(&mut chunk)).context(path.display())?;
            n_bytes += chunk.len() as u64;
            next = self.send_chunk(blob, offset, chunk.into()).await?;
        }
        Ok(n_bytes)
    }

    /// Every request of a push may be made twice.
    async fn request(&self, method: Method, query: &str, body: Bytes) -> CliResult<Value> {
        let path = format!("{}/{CONTENT}{query}", self.images.path(&self.object));
        let attempt = async |server: &Client| {
            let sent = server.send(method.clone(), &path, "application/octet-stream", body.clone());
            let why = match tokio::time::timeout(ANSWER_MAX, sent).await {
                Ok(Ok(Ok(answer))) => return Ok(answer),
                Ok(Ok(Err(status))) if [429, 503, 504].contains(&status.code()) => status.message().to_owned(),
                Ok(Ok(Err(status))) if status.code() >= 500 => return Err(explained(&status).caused_by(None)),
                Ok(Ok(Err(status))) => return Err(explained(&status)),
                Ok(Err(error)) => error.message,
                Err(_) => return Err(broke_off("the server is not responding")),
            };
            Err(broke_off(&why).caused_by(FailureCause::Unavailable))
        };
        Wait::retrying(self.client, RETRY_TIME).request(attempt).await
    }

    /// Waits until as many nodes have the image as the answer to its commit says, and returns those that do.
    async fn keepers(&self, image: &StoredImage, committed: &Value) -> Vec<String> {
        let copies = committed["copies"].as_u64().unwrap_or(1);
        let is_away = |node: &String| committed["away"].as_array().into_iter().flatten().any(|away| away == node);
        let timeout = COPY_MIN + Duration::from_secs(image.size() / COPY_BYTES_A_SECOND);
        let mut wait = Wait::new(self.client, "the copies of the image").timeout(timeout);
        let manifest = image.manifest.to_string();
        let mut watched = Watched::object(self.images.clone(), &self.object);
        loop {
            let object = wait.next([&mut watched]).await.ok().and(watched.find());
            let Some(Ok(PushedImage { spec, status })) = object.map(PushedImage::deserialize) else {
                return Vec::new();
            };
            let keepers = status.nodes.into_iter().filter(|keeper| keeper.manifest == manifest);
            let nodes: Vec<String> = keepers.map(|keeper| keeper.name).filter(|node| !is_away(node)).collect();
            if nodes.len() as u64 >= copies || spec.manifest != manifest {
                return nodes;
            }
            if wait.is_late() {
                eprintln!(
                    "warning: only one node has the image so far; `copepod get pushedimages` shows the number of \
                     copies"
                );
                return nodes;
            }
        }
    }
}

fn broke_off(why: &str) -> CliError {
    CliError::new(format!("the push was interrupted: {why}")).hint(
        "push again to resume: uploaded layers are kept for an hour, and pods use the new image only once it is \
             complete",
    )
}

fn explained(status: &Status) -> CliError {
    let cause = status.refusal_cause().or_else(|| earlier_releases::refusal_cause(status.message()));
    match status.code() {
        403 if cause == Some(RefusalCause::NotPermitted) => {
            refused(status).hint("ask an administrator to bind the ClusterRole image-pusher to you in this namespace")
        }
        404 if foreign_messages::is_unknown_path(status) => {
            CliError::new("this cluster does not support image push").hint("upgrade its servers")
        }
        // It is about no object, so a node has lost what was uploaded.
        404 if status.reason() == "NotFound" && status.details().is_none() => broke_off(status.message()),
        413 => refused(status).hint("`copepod delete pushedimage NAME` frees an image's disk space within 70 minutes"),
        _ => refused(status),
    }
}

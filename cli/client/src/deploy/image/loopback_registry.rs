//! Receives one image from an engine's `push` command, on a port of the loopback address.
//!
//! `save` always writes a complete image, whereas `push` first asks which layers are needed. This is the part of the OCI
//! distribution API that a push uses. It serves no content, and accepts one image, under a random name, for each `push`
//! that the client runs. Other users of the machine can see that name in the list of processes. They can use it to make
//! the push fail, but not to read or replace the image.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::Ipv4Addr,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use copepod_api::pushed_images::PIECE_BYTES;
use copepod_base::lock;
use copepod_oci::{BlobStore, Digest, ImageError, blob_store::Ingest, manifest::DOCUMENT_BYTES_MAX};
use copepod_transport::{http1, read_body};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use tokio::{net::TcpListener, task::JoinSet};

use super::{pieces::BlobPiece, staging::size_in};

const TAG: &str = "push";

type RegistryResponse = Response<Empty<Bytes>>;

/// A listening registry, which stops when it is dropped.
pub struct LoopbackRegistry {
    /// The name that the engine must push.
    pub image: String,
    state: Arc<Mutex<RegistryState>>,
    _listener: JoinSet<()>,
}

/// What is known of an image before it is pushed.
#[derive(Default)]
pub struct ExpectedPush {
    /// If it is set, only these blobs are requested, and the registry reports that all others exist.
    ///
    /// Docker's classic store asks for a layer by the digest that the layer had in some other registry. Only the
    /// manifest, which comes last, shows which layer that is.
    pub only: Option<BTreeSet<Digest>>,
    /// How many layers the cluster has. Docker does not ask for a layer that it has never pushed or pulled, so an
    /// upload may be one of them. Uploads are forwarded early only once the engine has skipped that many.
    pub n_in_cluster: usize,
}

struct RegistryState {
    store: BlobStore,
    /// The start of every path.
    prefix: String,
    expected: ExpectedPush,
    skipped: BTreeSet<Digest>,
    uploads: BTreeMap<String, BlobUpload>,
    n_uploads: u64,
    /// The pieces that have arrived, and were not forwarded yet.
    held: Vec<BlobPiece>,
    forward: Box<dyn Fn(BlobPiece) + Send>,
    root: Option<Digest>,
    was_reached: bool,
    failure: Option<ImageError>,
}

struct BlobUpload {
    ingest: Ingest,
    file: Arc<File>,
    /// Where the next piece begins.
    cut_at: u64,
}

impl LoopbackRegistry {
    /// Stores blobs in `store`, and calls `forward` with the pieces of a layer while the engine is still compressing it.
    pub async fn open(store: BlobStore, forward: impl Fn(BlobPiece) + Send + 'static) -> io::Result<LoopbackRegistry> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let repository = super::unique_name("copepod-")?;
        let image = format!("{}/{repository}:{TAG}", listener.local_addr()?);

        let state = Arc::new(Mutex::new(RegistryState {
            store,
            prefix: format!("/v2/{repository}/"),
            expected: ExpectedPush::default(),
            skipped: BTreeSet::new(),
            uploads: BTreeMap::new(),
            n_uploads: 0,
            held: Vec::new(),
            forward: Box::new(forward),
            root: None,
            was_reached: false,
            failure: None,
        }));

        let mut task = JoinSet::new();
        task.spawn(listen(listener, state.clone()));
        Ok(LoopbackRegistry { image, state, _listener: task })
    }

    /// Call it before each `push`.
    pub fn expect(&self, expected: ExpectedPush) {
        let mut state = lock(&self.state);
        state.expected = expected;
        state.skipped.clear();
        state.held.clear();
        state.root = None;
    }

    pub fn was_reached(&self) -> bool {
        lock(&self.state).was_reached
    }

    /// Returns the manifest or index that was pushed, or the reason why a blob could not be stored.
    pub fn received(&self) -> Result<Option<Digest>, ImageError> {
        let mut state = lock(&self.state);
        match (state.root.clone(), state.failure.take()) {
            (None, Some(failure)) => Err(failure),
            (root, _) => Ok(root),
        }
    }
}

async fn listen(listener: TcpListener, state: Arc<Mutex<RegistryState>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let _ = stream.set_nodelay(true);
        let state = state.clone();
        connections.spawn(http1::serve(http1::Builder::new(), stream, move |request| answer(state.clone(), request)));
    }
}

async fn answer(state: Arc<Mutex<RegistryState>>, request: Request<Incoming>) -> RegistryResponse {
    let (head, body) = request.into_parts();
    if head.uri.path() == "/v2/" {
        return response(200, &[]);
    }

    let path = head.uri.path().strip_prefix(&lock(&state).prefix);
    let Some(path) = path else { return response(404, &[]) };
    lock(&state).was_reached = true;

    let mut parameters = head.uri.query().unwrap_or_default().split('&');
    let digest = parameters.find_map(|pair| pair.strip_prefix("digest=")?.replace("%3A", ":").parse().ok());

    let outcome = match (head.method, path.split('/').collect::<Vec<_>>().as_slice()) {
        (Method::HEAD, ["blobs", digest]) => digest.parse().map(|digest| lock(&state).describe(digest)),
        (Method::POST, ["blobs", "uploads", ""]) => lock(&state).begin_upload(),
        (Method::PATCH, ["blobs", "uploads", id]) => receive(&state, id, body, None).await,
        (Method::PUT, ["blobs", "uploads", id]) if digest.is_some() => receive(&state, id, body, digest).await,
        (Method::DELETE, ["blobs", "uploads", _]) => Ok(response(204, &[])),
        (Method::PUT, ["manifests", reference]) => match read_body(body, DOCUMENT_BYTES_MAX as usize).await {
            Ok(manifest) => lock(&state).put_manifest(reference, &manifest),
            Err(_) => Ok(response(400, &[])),
        },
        _ => Ok(response(404, &[])),
    };

    outcome.unwrap_or_else(|error| {
        lock(&state).failure = Some(error);
        // Engines do not retry after this status.
        response(403, &[])
    })
}

/// Appends a body to an upload. With a digest, the upload is complete.
async fn receive(
    state: &Mutex<RegistryState>,
    id: &str,
    mut body: Incoming,
    digest: Option<Digest>,
) -> Result<RegistryResponse, ImageError> {
    let Some(mut upload) = lock(state).uploads.remove(id) else { return Ok(response(404, &[])) };

    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return Ok(response(400, &[])) };
        upload.ingest.write(frame.data_ref().map_or(&[], |data| data))?;

        // A blob with a known digest is only copied, which is quick. It may also belong to another architecture.
        while digest.is_none() && upload.ingest.bytes() - upload.cut_at >= PIECE_BYTES as u64 {
            lock(state).add_piece(BlobPiece { file: upload.file.clone(), offset: upload.cut_at });
            upload.cut_at += PIECE_BYTES as u64;
        }
    }

    match digest {
        Some(digest) => Ok(created(&upload.ingest.finish(Some(&digest))?)),
        None => Ok(lock(state).keep_upload(id, upload)),
    }
}

impl RegistryState {
    fn describe(&mut self, digest: Digest) -> RegistryResponse {
        let is_declined = self.expected.only.as_ref().is_some_and(|only| !only.contains(&digest));
        if !self.store.has_blob(&digest) && !is_declined {
            return response(404, &[]);
        }

        let size = size_in(&self.store, &digest);
        if size == 0 {
            self.skipped.insert(digest.clone());
        }

        // The engine's manifest is replaced, so any size will do for a skipped blob. Docker would omit a size of 0.
        response(200, &[("content-length", size.max(1).to_string()), ("docker-content-digest", digest.to_string())])
    }

    fn begin_upload(&mut self) -> Result<RegistryResponse, ImageError> {
        let ingest = self.store.ingest()?;
        let file = File::open(ingest.path()).map_err(ImageError::io(ingest.path().display().to_string()))?;

        self.n_uploads += 1;
        Ok(self.keep_upload(&self.n_uploads.to_string(), BlobUpload { ingest, file: Arc::new(file), cut_at: 0 }))
    }

    fn keep_upload(&mut self, id: &str, upload: BlobUpload) -> RegistryResponse {
        let headers = [
            ("location", format!("{}blobs/uploads/{id}", self.prefix)),
            ("range", format!("0-{}", upload.ingest.bytes().saturating_sub(1))),
            ("docker-upload-uuid", id.to_owned()),
        ];
        self.uploads.insert(id.to_owned(), upload);
        response(202, &headers)
    }

    fn add_piece(&mut self, piece: BlobPiece) {
        self.held.push(piece);
        if self.skipped.len() >= self.expected.n_in_cluster {
            self.held.drain(..).for_each(&self.forward);
        }
    }

    /// A second image under the tag is refused. The engine's own push therefore fails if somebody else was first.
    fn put_manifest(&mut self, reference: &str, manifest: &[u8]) -> Result<RegistryResponse, ImageError> {
        let digest = self.store.put(manifest)?;
        if reference == TAG && *self.root.get_or_insert_with(|| digest.clone()) != digest {
            return Ok(response(403, &[]));
        }
        Ok(created(&digest))
    }
}

fn created(digest: &Digest) -> RegistryResponse {
    response(201, &[("docker-content-digest", digest.to_string())])
}

fn response(status: u16, headers: &[(&str, String)]) -> RegistryResponse {
    let mut response = Response::builder().status(status).header("docker-distribution-api-version", "registry/2.0");
    for (name, value) in headers {
        response = response.header(*name, value);
    }
    response.body(Empty::new()).unwrap_or_default()
}

#[cfg(test)]
mod tests;

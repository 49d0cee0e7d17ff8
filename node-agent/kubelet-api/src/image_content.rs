//! Answers a server's requests for pushed blobs: chunks of a push, and chunks for other nodes. Also says which
//! volumes and health check an image declares and which digest a tag has, and downloads images for future pods.

use copepod_api::{
    Status,
    decode::BODY_BYTES_MAX,
    pushed_images::{BaseImageHint, CHUNK_BYTES, ImageContentOperation, ImageContentRequest, PiecedBlob, PushedBlob},
};
use copepod_image_manager::ImageManager;
use copepod_images::{Digest, ImageError, PullError, PullProgress, PushedBlobs, SizedBlob};
use copepod_proto::nodes::TunnelData;
use k8s_openapi::api::core::v1::Secret;
use serde::de::DeserializeOwned;
use serde_json::json;
use tonic::Streaming;

use crate::frames::{self, CLOSE, TunnelSender};

/// The size of the messages that an answer is cut into.
const PART_BYTES: usize = 64 << 10;

/// How long a registry has to answer a lookup: a second less than the server waits.
const LOOKUP_MAX: std::time::Duration = std::time::Duration::from_secs(7);

pub async fn answer(
    images: &ImageManager,
    node: &str,
    request: &str,
    up: &TunnelSender,
    down: &mut Streaming<TunnelData>,
) -> Result<(), Status> {
    let request: ImageContentRequest =
        serde_json::from_str(request).map_err(|error| Status::bad_request(error.to_string()))?;
    let _ = up.send(TunnelData::default()).await;
    let mut body = Vec::new();
    loop {
        let Ok(Some(part)) = down.message().await else { return Ok(()) };
        if part.channel == CLOSE {
            break;
        }
        body.extend_from_slice(&part.data);
        if body.len() > BODY_BYTES_MAX {
            return Err(Status::too_large("the chunk is too large"));
        }
    }
    let manifests = images.pushed().manifests_in(&request.namespace);
    let answer = match &request.operation {
        ImageContentOperation::Volumes { image, manifest: None, .. } => {
            look_up(node, images.metadata(&request.namespace, image, &pull_secrets(&body)?)).await?
        }
        ImageContentOperation::Resolve { image } => {
            look_up(node, images.resolve(&request.namespace, image, &pull_secrets(&body)?)).await?
        }
        ImageContentOperation::Find { image, secrets } => {
            look_up(node, images.find(&request.namespace, image, secrets)).await?
        }
        ImageContentOperation::Offer { image, secrets } => {
            let offer = images.offer(&request.namespace, image, secrets).await;
            json!(offer.map_err(|error| refusal(node, &error))?).to_string().into_bytes()
        }
        ImageContentOperation::Prefetch => {
            tokio::select! {
                fetched = prefetch(images, &request.namespace, &body, up) => fetched?,
                // The server closes the tunnel when the image is no longer needed.
                _ = down.message() => return Ok(()),
            }
            Vec::new()
        }
        ImageContentOperation::PullBase { hint } => {
            let secrets = pull_secrets(&body)?;
            tokio::select! {
                pulled = pull_base(images, &request, hint, &secrets, up) => pulled.map_err(|error| refusal(node, &error))?,
                // The client no longer waits for the layers.
                _ = down.message() => return Ok(()),
            }
            Vec::new()
        }
        _ => {
            let answer = images.pushed().with_blobs(move |blobs| carry_out(blobs, request, &manifests, &body)).await;
            answer.map_err(|error| refusal(node, &error))?
        }
    };
    for part in answer.chunks(PART_BYTES) {
        if !frames::send(up, part.to_vec()).await {
            return Ok(());
        }
    }
    let _ = up.send(TunnelData { channel: CLOSE, ..TunnelData::default() }).await;
    Ok(())
}

async fn prefetch(images: &ImageManager, namespace: &str, body: &[u8], up: &TunnelSender) -> Result<(), Status> {
    let image = serde_json::from_slice(body).map_err(|error| Status::bad_request(error.to_string()))?;
    let report = |progress: PullProgress| {
        if let PullProgress::Received { bytes, total } = progress {
            let percent = u8::try_from(bytes.saturating_mul(100) / total.max(1)).unwrap_or(100);
            // A report that does not fit is dropped, because the next one replaces it.
            let _ = up.try_send(TunnelData { data: vec![percent].into(), ..TunnelData::default() });
        }
    };

    let fetched = Box::pin(images.prefetch(namespace, &image, &report)).await;
    fetched.map_err(|error| Status::new(422, error.kind.reason(), error.message))
}

async fn pull_base(
    images: &ImageManager,
    request: &ImageContentRequest,
    hint: &BaseImageHint,
    secrets: &[Secret],
    up: &TunnelSender,
) -> Result<(), ImageError> {
    if let Some(uid) = request.namespace_uid.clone() {
        let namespace = request.namespace.clone();
        let manifests = images.pushed().manifests_in(&namespace);
        images.pushed().with_blobs(move |blobs| blobs.admit(&namespace, &uid, &manifests)).await?;
    }

    let (sender, mut reports) = tokio::sync::mpsc::channel(1);
    let forward = async {
        while let Some(report) = reports.recv().await {
            for part in format!("{}\n", json!(report)).as_bytes().chunks(PART_BYTES) {
                frames::send(up, part.to_vec()).await;
            }
        }
    };
    tokio::join!(Box::pin(images.pull_base(&request.namespace, hint, secrets, sender)), forward).0
}

fn refusal(node: &str, error: &ImageError) -> Status {
    let message = format!("node {node}: {error}");
    match error {
        ImageError::Missing(_) => Status::new(404, "NotFound", message),
        ImageError::InvalidName(_) | ImageError::Malformed(_) => Status::bad_request(message),
        ImageError::NoRoom(_) => Status::too_large(message),
        _ => Status::internal(message),
    }
}

fn pull_secrets(body: &[u8]) -> Result<Vec<Secret>, Status> {
    serde_json::from_slice(body).map_err(|error| Status::bad_request(error.to_string()))
}

async fn look_up(
    node: &str,
    lookup: impl Future<Output = Result<impl serde::Serialize, PullError>>,
) -> Result<Vec<u8>, Status> {
    match tokio::time::timeout(LOOKUP_MAX, lookup).await {
        Ok(Ok(found)) => Ok(json!(found).to_string().into_bytes()),
        Ok(Err(error)) => Err(Status::new(422, error.kind.reason(), format!("node {node}: {error}"))),
        Err(_) => {
            Err(Status::timeout(format!("node {node}: the registry did not respond in {} s", LOOKUP_MAX.as_secs())))
        }
    }
}

fn carry_out(
    blobs: &PushedBlobs,
    request: ImageContentRequest,
    manifests: &[Digest],
    body: &[u8],
) -> Result<Vec<u8>, ImageError> {
    let namespace = &request.namespace;
    // A server reads only the images that the namespace has.
    let is_push =
        !matches!(request.operation, ImageContentOperation::Read { .. } | ImageContentOperation::Volumes { .. });
    if let Some(uid) = request.namespace_uid.as_ref().filter(|_| is_push) {
        blobs.admit(namespace, uid, manifests)?;
    }
    let sized = |blob: &PushedBlob| Ok::<SizedBlob, ImageError>((blob.digest.parse()?, blob.size));
    let answer = match request.operation {
        ImageContentOperation::Offsets => {
            let listed: Vec<PushedBlob> = parse(body, "the list of blobs")?;
            json!(blobs.offsets(namespace, &listed.iter().map(sized).collect::<Result<Vec<_>, _>>()?)?)
        }
        ImageContentOperation::Write { blob, offset } => json!(blobs.write(namespace, &sized(&blob)?, offset, body)?),
        ImageContentOperation::Inventory => json!(blobs.inventory(namespace)?),
        ImageContentOperation::Piece => json!({"digest": blobs.write_piece(namespace, body)?}),
        ImageContentOperation::Layers { manifest } => json!(blobs.layers_of(namespace, &manifest.parse()?)),
        ImageContentOperation::Blocks { digest } => return blobs.block_list(namespace, &digest.parse()?),
        ImageContentOperation::Rebuild => json!(blobs.rebuild(namespace, &parse(body, "the delta")?)?),
        ImageContentOperation::Seal { manifest } => {
            if !body.is_empty() {
                blobs.join(namespace, &parse::<Vec<PiecedBlob>>(body, "the list of pieces")?)?;
            }

            let manifest = manifest.parse()?;
            if !blobs.is_sealed(namespace, &manifest) {
                blobs.verify(namespace, &manifest)?;
            }
            json!(blobs.seal(namespace, &manifest)?)
        }
        ImageContentOperation::Link { source, manifest } => {
            json!(blobs.link_image(namespace, &source, &manifest.parse()?)?)
        }
        ImageContentOperation::Volumes { manifest, .. } => {
            json!(blobs.metadata(namespace, &manifest.unwrap_or_default().parse()?)?)
        }
        ImageContentOperation::Read { manifest, digest, offset } => {
            return blobs.read(namespace, &manifest.parse()?, &digest.parse()?, offset, CHUNK_BYTES);
        }
        ImageContentOperation::Resolve { .. }
        | ImageContentOperation::Find { .. }
        | ImageContentOperation::Offer { .. }
        | ImageContentOperation::PullBase { .. }
        | ImageContentOperation::Prefetch => {
            return Err(ImageError::Malformed("the request is not about pushed blobs".into()));
        }
    };
    Ok(answer.to_string().into_bytes())
}

fn parse<T: DeserializeOwned>(body: &[u8], what: &str) -> Result<T, ImageError> {
    serde_json::from_slice(body).map_err(|error| ImageError::Malformed(format!("failed to parse {what}: {error}")))
}

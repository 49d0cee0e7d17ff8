//! Answers a server's requests for pushed blobs: chunks of a push, and chunks for other nodes.

use copepod_api::{
    Status,
    decode::BODY_BYTES_MAX,
    pushed_images::{CHUNK_BYTES, ImageContentOperation, ImageContentRequest, PushedBlob},
};
use copepod_image_manager::NodePushedImages;
use copepod_images::{ImageError, PushedBlobs, SizedBlob};
use copepod_proto::nodes::TunnelData;
use serde_json::json;
use tonic::Streaming;

use crate::frames::{self, CLOSE, TunnelSender};

/// The size of the messages that an answer is cut into.
const PART_BYTES: usize = 64 << 10;

pub async fn answer(
    images: &NodePushedImages,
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
    let answer = images.with_blobs(move |blobs| carry_out(blobs, request, &body)).await;
    let answer = answer.map_err(|error| {
        let message = format!("node {node}: {error}");
        match error {
            ImageError::Missing(_) => Status::new(404, "NotFound", message),
            ImageError::InvalidName(_) | ImageError::Malformed(_) => Status::bad_request(message),
            ImageError::NoRoom(_) => Status::too_large(message),
            _ => Status::internal(message),
        }
    })?;
    for part in answer.chunks(PART_BYTES) {
        if !frames::send(up, part.to_vec()).await {
            return Ok(());
        }
    }
    let _ = up.send(TunnelData { channel: CLOSE, ..TunnelData::default() }).await;
    Ok(())
}

fn carry_out(blobs: &PushedBlobs, request: ImageContentRequest, body: &[u8]) -> Result<Vec<u8>, ImageError> {
    let namespace = &request.namespace;
    let sized = |blob: &PushedBlob| Ok::<SizedBlob, ImageError>((blob.digest.parse()?, blob.size));
    let answer = match request.operation {
        ImageContentOperation::Offsets => {
            let listed: Vec<PushedBlob> = serde_json::from_slice(body)
                .map_err(|error| ImageError::Malformed(format!("invalid blob list: {error}")))?;
            json!(listed.iter().map(|blob| blobs.offset(namespace, &sized(blob)?)).collect::<Result<Vec<_>, _>>()?)
        }
        ImageContentOperation::Write { blob, offset } => json!(blobs.write(namespace, &sized(&blob)?, offset, body)?),
        ImageContentOperation::Seal { manifest } => {
            let manifest = manifest.parse()?;
            if !blobs.is_sealed(namespace, &manifest) {
                blobs.verify(namespace, &manifest)?;
            }
            json!(blobs.seal(namespace, &manifest)?)
        }
        ImageContentOperation::Read { manifest, digest, offset } => {
            return blobs.read(namespace, &manifest.parse()?, &digest.parse()?, offset, CHUNK_BYTES);
        }
    };
    Ok(answer.to_string().into_bytes())
}

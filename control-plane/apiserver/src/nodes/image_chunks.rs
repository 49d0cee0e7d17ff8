//! Asks nodes about the blobs of pushed images, for clients, for other nodes and for backups.

use std::time::Duration;

use bytes::Bytes;
use copepod_api::{
    Key, Object, Status, StatusResult, pulled_images,
    pushed_images::{self, ImageContentOperation, ImageContentRequest, PUSHED_IMAGES, PushedImage},
    resource::{NAMESPACES, NODES, PODS},
    volume_copies::PrefetchedImage,
};
use copepod_gateways::preview_images::admit_image;
use copepod_store::View;
use futures::{SinkExt, StreamExt};
use tokio::time::timeout;

use crate::tunnels::{ChannelFrame, ENDS, ERROR, STDIN, TunnelChannels, Tunnels};

/// How many nodes are asked for a chunk.
pub(super) const SOURCES_MAX: usize = 16;

/// The size of the messages that a chunk is cut into.
const PART_BYTES: usize = 64 << 10;

/// How long a node may be silent while it reads and sends a chunk.
const READ_MAX: Duration = Duration::from_secs(20);

/// Reads a PushedImage from any node that has it.
pub struct PushedImageReader<'a> {
    pub tunnels: &'a dyn Tunnels,
    pub view: &'a View,
    pub key: &'a Key,
    /// The node that the chunk is for.
    pub asker: Option<&'a str>,
}

impl PushedImageReader<'_> {
    /// A chunk of a blob.
    pub async fn read(&self, manifest: String, digest: String, offset: u64) -> StatusResult<Bytes> {
        let stored = self.view.object(self.key).ok_or_else(|| Status::not_found(&PUSHED_IMAGES, self.key.name()))?;
        let image = PushedImage::of(stored);
        if manifest != image.spec.manifest {
            return Err(Status::conflict(&PUSHED_IMAGES, self.key.name(), "the image was replaced by a newer push"));
        }
        let read = ImageContentOperation::Read { manifest, digest, offset };
        let mut keepers = image.status.nodes;
        keepers.sort_by_key(|keeper| keeper.manifest != image.spec.manifest);
        let keepers: Vec<String> = keepers.into_iter().map(|keeper| keeper.name).collect();
        let mut reasons = Vec::new();
        if let Some(chunk) = self.read_from(&keepers, &read, &mut reasons).await {
            return Ok(chunk);
        }
        // Nodes whose pods run the image have it too, and are worth looking for only now.
        let mut users: Vec<String> = Vec::new();
        for pod in self.view.objects(&PODS, Some(self.key.namespace())) {
            let node = pod.node.as_deref().filter(|node| !users.iter().chain(&keepers).any(|known| known == node));
            if let Some(node) = node.filter(|_| users.len() < SOURCES_MAX && pulled_images::is_named_by(pod, self.key))
            {
                users.push(node.to_owned());
            }
        }
        self.read_from(&users, &read, &mut reasons).await.ok_or_else(|| {
            // Tenants read this in the events of their pods, and must not learn the repository.
            let message = format!(
                "no reachable node has the image ({}); start one of these nodes, or push the image again. An \
                 administrator gets the command that restores it from `copepod why pushedimage/{} -n {}`",
                reasons.join("; "),
                self.key.name(),
                self.key.namespace()
            );
            Status::new(404, "NotFound", message)
        })
    }

    pub(super) async fn read_from(
        &self,
        nodes: &[String],
        read: &ImageContentOperation,
        reasons: &mut Vec<String>,
    ) -> Option<Bytes> {
        for name in nodes.iter().filter(|name| Some(name.as_str()) != self.asker) {
            let node = self.view.object(&Key::new(NODES, "", name.as_str())).filter(|node| pushed_images::serves(node));
            let Some(node) = node else {
                reasons.push(format!("node {name} is not ready"));
                continue;
            };
            match ask(self.tunnels, self.view, self.key.namespace(), node, read.clone(), Bytes::new(), READ_MAX).await {
                Ok(chunk) => return Some(chunk),
                Err(refusal) => reasons.push(refusal.message().to_owned()),
            }
        }
        None
    }
}

/// Sends a request to a node, and returns its answer. `patience` applies to each part of that.
pub(super) async fn ask(
    tunnels: &dyn Tunnels,
    view: &View,
    namespace: &str,
    node: &Object,
    operation: ImageContentOperation,
    body: Bytes,
    patience: Duration,
) -> StatusResult<Bytes> {
    let node = node.key.name();
    let silent = |_| Status::timeout(format!("node {node} is not responding"));
    let request = ImageResponse::request(tunnels, view, namespace, node, operation, body);
    let mut response = timeout(patience, request).await.map_err(silent)??;

    let mut answer = Vec::new();
    while let Some(part) = timeout(patience, response.next_part()).await.map_err(silent)?? {
        answer.extend_from_slice(&part);
        if answer.len() > pushed_images::CHUNK_BYTES {
            return Err(Status::unavailable(format!("the response from node {node} is too large")));
        }
    }
    Ok(answer.into())
}

/// A node's response to an `ImageContentOperation`. Dropping it closes the tunnel.
pub struct ImageResponse {
    node: String,
    tunnel: TunnelChannels,
}

impl ImageResponse {
    pub async fn request(
        tunnels: &dyn Tunnels,
        view: &View,
        namespace: &str,
        node: &str,
        operation: ImageContentOperation,
        mut body: Bytes,
    ) -> StatusResult<ImageResponse> {
        if let Some(mark) = view.preview(namespace)
            && let Some(image) = image_from_registry(&operation, &body)
        {
            admit_image(view, mark, &image).map_err(|why| Status::new(403, "Forbidden", why))?;
        }

        let namespace_uid = view.object(&Key::new(NAMESPACES, "", namespace)).map(|it| it.meta.uid.clone());
        let request = ImageContentRequest { namespace: namespace.to_owned(), namespace_uid, operation };

        let mut tunnel = tunnels.image_content(node.to_owned(), request).await?;
        while !body.is_empty() {
            let data = body.split_to(body.len().min(PART_BYTES));
            tunnel.to_node.send(ChannelFrame { channel: STDIN, data }).await?;
        }
        tunnel.to_node.send(ChannelFrame { channel: ENDS, data: Bytes::new() }).await?;
        Ok(ImageResponse { node: node.to_owned(), tunnel })
    }

    /// Returns `None` at the end of a complete response.
    pub async fn next_part(&mut self) -> StatusResult<Option<Bytes>> {
        match self.tunnel.from_node.next().await.transpose()? {
            Some(ChannelFrame { channel: ENDS, .. }) => Ok(None),
            Some(ChannelFrame { channel: ERROR, data }) => {
                let refusal = serde_json::from_slice(&data).ok().and_then(Status::from_value);
                Err(refusal.unwrap_or_else(|| Status::internal(String::from_utf8_lossy(&data))))
            }
            Some(frame) => Ok(Some(frame.data)),
            None => Err(Status::unavailable(format!("the response from node {} was interrupted", self.node))),
        }
    }
}

/// Returns the image for which an operation makes the node connect to a registry.
fn image_from_registry(operation: &ImageContentOperation, body: &[u8]) -> Option<String> {
    match operation {
        ImageContentOperation::Resolve { image } | ImageContentOperation::Volumes { image, manifest: None, .. } => {
            Some(image.clone())
        }
        ImageContentOperation::PullBase { hint } => Some(hint.image.clone()),
        ImageContentOperation::Prefetch => serde_json::from_slice(body).ok().map(|it: PrefetchedImage| it.reference),
        _ => None,
    }
}

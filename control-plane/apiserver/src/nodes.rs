//! What only nodes can answer: logs, commands, forwarded ports, proxied requests, the blobs of pushed images, and the
//! resource use of pods and nodes.

pub(crate) mod image_chunks;
pub(crate) mod image_content;
pub(crate) mod image_digests;
mod image_offers;
pub(crate) mod image_volumes;
pub(crate) mod logs;
mod masked_logs;
pub(crate) mod proxy;
pub(crate) mod pull_secrets;
pub(crate) mod released_images;
pub(crate) mod resource_metrics;
pub(crate) mod spdy;
pub(crate) mod streams;

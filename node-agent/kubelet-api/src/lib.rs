//! What others ask of a node: the kubelet API with its metrics, and the tunnels that servers request.

mod frames;
mod image_content;
mod metrics;
pub mod pod_resources;
mod pod_streams;
mod reboots;
mod server;
mod tunnels;
mod volume_transfers;

pub use frames::CLOSE;
pub use metrics::{ImageStoreDisk, NodeDisks, NodeMetrics};
pub use pod_streams::PodStreams;
pub use server::{KubeletApi, KubeletListener};
pub use tunnels::TunnelOpener;
pub use volume_transfers::VolumeTransfers;

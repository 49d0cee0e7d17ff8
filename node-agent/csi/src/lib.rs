//! The node's side of the Container Storage Interface: finds drivers, and has them mount and unmount volumes.
//!
//! ```text
//! record ─▶ NodeStageVolume ─▶ NodePublishVolume ─▶ fsGroup ─▶ marker        for each pod; staged once
//! marker ─▶ NodeUnpublishVolume ─▶ NodeUnstageVolume ─▶ record               unstaged with the last pod
//! ```
//! A record is on the disk before a driver is called, and goes when the driver has undone everything. Drivers must take
//! each call twice. So whatever dies at whichever step, the next attempt begins from the left and ends right.

mod directory;
mod driver;
mod iscsi;
mod plugin_watcher;
pub mod proto;
mod publications;
mod record;
pub mod registration;
mod volume_views;

pub use directory::{KUBELET_DIRECTORY, KubeletDirectory};
pub use driver::{CsiCallError, CsiDriverClient};
pub use plugin_watcher::CsiDrivers;
pub use publications::{CsiPublications, PublishOptions, UnpublishError};
pub use record::CsiPublication;
pub use volume_views::{VolumeView, VolumeViewKind};

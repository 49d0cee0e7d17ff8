//! Container images: pulled, verified, stored once, unpacked once, and mounted for every container that uses them.
//!
//! ```text
//! registry ─ pull ─┐
//! client ─── push ─┤
//! archive ─ import ┼─▶ blobs ──▶ layers (unpacked, shared, read only) ──▶ a container's root (overlay)
//! files ──── build ┘      ▲
//!                references (name → manifest)
//! ```
//! A [`Store`] is a directory and nothing else: no daemon owns it, and nothing about it is kept in memory. Several
//! agents of one machine and the command line may use one store at the same time, and each sees at once what the others
//! add. Three rules make that safe. Content appears by renaming a finished file or directory to its final name. Work
//! that two processes would do twice is done under a lock on that blob or layer. Whoever adds or mounts content holds
//! the store's lock shared, and garbage collection takes it exclusively. A pull takes too long to hold that lock, so it
//! holds a lock on its image instead (`store::PullLock`).
//!
//! What is deliberately absent: nothing is executed, nothing is sent to a registry, and no image is ever changed.

mod access;
mod digest;
mod error;
mod layer;
mod manifest;
mod pull;
mod reference;
mod registry;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;

pub use access::{ImageAccess, ImageAccessPolicy};
pub use digest::Digest;
pub use error::ImageError;
pub use manifest::Platform;
pub use pull::{EnsureError, NodeCredentialSource, PullProgress, Puller, RegistryPullPolicy};
pub use reference::Reference;
pub use registry::credentials::{RegistryAuthConfig, matching_credentials, pattern_matches};
pub use registry::settings::{CredentialVerification, Registries};
pub use snapshot::{RootfsIdMapping, Snapshotter};
pub use store::build::{BuildContent, BuildSpec};
pub use store::garbage_collection::ImageGcResult;
pub use store::gc_policy::{ImageFsSpace, ImageGcPolicy};
pub use store::pushed::{PushLimits, PushedBlobs, SizedBlob};
pub use store::verification::{LayerDamage, LayerVerifier};
pub use store::{ImageRunConfig, ImageSummary, Layer, Store, StoredImage};

//! OCI images as files: names, digests, manifests, and reading archives into a directory of blobs.
//!
//! A client needs this much to push an image. Pulling, unpacking and mounting are in the agent's `copepod-images`.

pub mod blob_store;
mod compression;
pub mod delta;
pub mod digest;
mod error;
pub mod image;
mod import;
pub mod manifest;
pub mod reference;

pub use blob_store::BlobStore;
pub use compression::{compress_layer, compress_piece, decompress, decompress_piece};
pub use digest::Digest;
pub use error::ImageError;
pub use image::{ImageRunConfig, Layer, StoredImage};
pub use import::NamedImages;
pub use manifest::{Platform, SizedBlob};
pub use reference::Reference;

//! Builds images with the engines of this machine, and pushes them to a cluster.

pub mod builders;
pub mod push;
mod source;

pub use source::LocalImages;

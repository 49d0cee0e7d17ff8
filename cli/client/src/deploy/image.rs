//! Builds images with the engines of this machine, pushes them to a cluster, and stores logins for registries.

pub mod builders;
pub mod login;
pub mod push;
mod source;

pub use source::LocalImages;

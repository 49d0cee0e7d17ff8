//! Turns a checkout and what the cluster knows into the request that deploys it.
//!
//! Which facts a decision needs depends on earlier ones: only a conversion shows the images whose digests are needed.
//! So a function that misses a fact notes its question in [`facts::ProjectFacts`], and returns [`Undecided::Needs`].
//! The caller answers the open questions, and calls the function again.
//!
//! [`identity::identify`] finds the project of every command, and [`plan::plan`] builds the request.

pub mod checkout;
pub mod compose;
pub mod deletion;
mod error;
pub mod facts;
pub mod identity;
pub mod images;
pub mod manifest;
pub mod paths;
pub mod plan;
pub mod previews;
pub mod senders;

pub use error::{Decided, ProjectError, Undecided};

//! Backends for containers, networking and images: the interfaces that the agent uses, and their implementations.

pub(crate) mod cri;
pub mod embedded;
#[cfg(any(test, feature = "hollow"))]
pub mod hollow;
pub mod interfaces;
pub mod network_state;

//! The implementations of `copepod_interfaces`: embedded, behind a CRI socket, and simulated.

pub mod cri;
pub mod embedded;
pub mod hollow;
mod node_credentials;

pub use copepod_runtime::has_cdi_device;

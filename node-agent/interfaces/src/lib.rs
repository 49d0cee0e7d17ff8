//! What the agent asks of a container runtime, a network and an image store, and the values that they exchange.

mod backends;
mod connection_state;
mod error;
mod network_state;
pub mod pull_credentials;

pub use backends::*;
pub use connection_state::AgentConnectionState;
pub use error::AgentError;
pub use network_state::*;

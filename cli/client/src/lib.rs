//! The commands that only speak to a cluster's API. They use nothing of a server's or an agent's runtime.
//!
//! Each module imports only from the layers before its own:
//!
//! 1. `output`, `error`, `os`, `flags` and `consent` know nothing of a cluster.
//! 2. `connection` sends requests, and `follow` is the one way to wait.
//! 3. `cluster`, `volumes`, `manifests` and `deploy` are what commands share. The rules for projects are in
//!    `copepod-project`: `manifests` reads its input, and `deploy` answers its questions and sends its request.
//! 4. `verbs` has the commands, and `machines` has those that work over SSH.

pub mod cluster;
pub mod connection;
pub mod consent;
pub mod deploy;
pub mod error;
pub mod flags;
pub mod follow;
pub mod machines;
pub mod manifests;
pub mod os;
pub mod output;
pub mod verbs;
pub mod volumes;
mod width;

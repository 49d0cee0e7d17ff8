//! The commands that only speak to a cluster's API. They use nothing of a server's or an agent's runtime.
//!
//! Each module imports only from the layers before its own:
//!
//! 1. `output`, `error`, `flags`, `file_lock`, `limited_input`, `os`, `paths`, `checkout`, `formats`
//! 2. the API `client`, and `follow`, which waits for the cluster
//! 3. what commands share: `streams`, `workloads`, `targets`, `manifests`, `transactions`, `volume_moves`, `volume_copies`, `image`,
//!    `release_files`, `quorum`, `reservations`, `local_context`, `volume_backups`, `volume_operations`
//! 4. the commands: `verbs`, `admin`, `login`, `contexts`, `kubectl`, `upgrade`, `remote_install`, `remote_uninstall`

pub mod admin;
mod checkout;
pub mod client;
pub mod contexts;
pub mod deploy;
mod disk_usage;
pub mod error;
pub mod file_lock;
pub mod flags;
pub mod follow;
mod foreign_messages;
pub mod formats;
pub mod image;
pub mod kubectl;
pub mod limited_input;
pub mod local_context;
pub mod log_excerpt;
pub mod login;
pub mod manifests;
pub mod moments;
mod node_loss;
pub mod os;
pub mod output;
pub mod paths;
pub mod promotions;
pub mod quorum;
pub mod reboot;
mod release_files;
pub mod releases;
pub mod remote_install;
pub mod remote_uninstall;
pub mod report;
mod reservations;
mod secret_fields;
pub mod simulation;
pub mod streams;
pub mod targets;
pub mod transactions;
pub mod upgrade;
pub mod verbs;
mod volume_backups;
pub mod volume_copies;
pub mod volume_moves;
pub mod volume_operations;
pub mod workloads;

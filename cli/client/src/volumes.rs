//! Asks the leader to move, promote, list and restore local volumes, and follows these operations.

pub mod promotions;
pub(crate) mod volume_backups;
pub mod volume_copies;
pub mod volume_moves;
pub mod volume_operations;

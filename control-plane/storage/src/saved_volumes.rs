//! Reads the volumes in the repositories of backup schedules, with the credentials that are sealed in those schedules.
//! It serves the requests of users and the orders of volume operations. All of it blocks.

mod error;
mod fill;
pub(crate) mod listing;
mod ownership;
mod repository;
pub(crate) mod restore_spec;

pub(crate) use self::{
    error::SavedVolumeError,
    fill::{BackupFill, find_backups},
    ownership::namespace_uid,
    repository::ScheduleRepository,
};

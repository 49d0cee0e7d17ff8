//! What the leader does with data: backups of the state and of volumes, their schedules, and moves, standbys and
//! clones of local volumes.

pub mod admin_api;
pub mod backup_schedules;
pub mod backup_sites;
pub mod backups;
pub mod local_copies;
mod restored_state;
pub mod standbys;
pub mod state_backup;
pub mod volume_copies;
pub mod volume_moves;

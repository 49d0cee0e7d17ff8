//! Installs and retires machines over SSH.

pub mod remote_install;
pub mod remote_uninstall;

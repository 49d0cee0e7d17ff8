//! Exec, attach, port-forward, logs, images and volumes, for clients at the other end of a tunnel.

pub(crate) mod exec;
pub(crate) mod image_content;
pub(crate) mod port_forward;
pub(crate) mod tunnels;
pub(crate) mod volume_backup;
pub(crate) mod volume_content;

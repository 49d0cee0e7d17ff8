//! Streams of a container's command, and the operator's terminal.

pub(crate) mod remote_command;
pub(crate) mod tar_upload;
pub(crate) mod terminal;

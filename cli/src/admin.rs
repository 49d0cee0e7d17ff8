//! `copepod backup` and `copepod restore`, which read and write the files of a server.

pub(crate) mod backup;
mod local_room;
pub(crate) mod restore;

//! Checkpoints of containers, which Copepod does not make.
//!
//! libcontainer asks CRIU for them, in a protocol for which the crate of this name brings two code generators and the
//! runtime of a third protobuf. This one has what libcontainer names, and says at once that there are no checkpoints: a
//! [`Criu`] cannot exist, so nothing else here can be called.

use std::{fmt, os::fd::RawFd};

/// A connection to CRIU.
pub enum Criu {}

/// How CRIU is to treat cgroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CgMode {
    IGNORE,
    DEFAULT,
}

#[derive(Debug)]
pub struct CriuError;

impl fmt::Display for CriuError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this program makes no checkpoints of containers")
    }
}

impl std::error::Error for CriuError {}

/// The name under which CRIU is given a namespace.
pub fn criu_ns_to_key(name: &str) -> String {
    format!("extRoot{name}NS")
}

macro_rules! never_called {
    ($($name:ident($($value:ty),*) $(-> $answer:ty)?;)*) => {
        impl Criu {
            $(pub fn $name(&mut self, $(_: $value),*) $(-> $answer)? { match *self {} })*
        }
    };
}

never_called! {
    get_criu_version() -> Result<u32, CriuError>;
    dump() -> Result<(), CriuError>;
    add_external(String);
    cgroups_mode(CgMode);
    set_empty_net_ns(bool);
    set_ext_unix_sk(bool);
    set_external_mount(String, String);
    set_file_locks(bool);
    set_images_dir_fd(RawFd);
    set_leave_running(bool);
    set_link_remap(bool);
    set_log_file(String);
    set_log_level(i32);
    set_manage_cgroups(bool);
    set_orphan_pts_master(bool);
    set_page_server(String, i32);
    set_pid(i32);
    set_root(String);
    set_shell_job(bool);
    set_tcp_established(bool);
    set_tcp_skip_in_flight(bool);
    set_work_dir_fd(RawFd);
}

impl Criu {
    pub fn new() -> Result<Criu, CriuError> {
        Err(CriuError)
    }
}

//! The gateway reads what anybody on the network sends. So it keeps one right of root, which is to listen at low ports.

use std::{fs::File, io, os::unix::fs::fchown};

use caps::{CapSet, Capability, CapsHashSet};
use nix::{
    sys::prctl,
    unistd::{Gid, Uid, geteuid, setgroups, setresgid, setresuid},
};

/// `nobody` and `nogroup`, on all distributions.
const NOBODY: u32 = 65534;

/// Gives a directory to the user that the gateway is about to become.
pub fn hand_over(directory: &File) -> io::Result<()> {
    if geteuid().is_root() { fchown(directory, Some(NOBODY), Some(NOBODY)) } else { Ok(()) }
}

pub fn drop_all_but_ports() -> io::Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let failed = |error: caps::errors::CapsError| io::Error::other(error.to_string());
    let kept: CapsHashSet = [Capability::CAP_NET_BIND_SERVICE].into_iter().collect();
    prctl::set_keepcaps(true)?;
    setgroups(&[])?;
    setresgid(Gid::from_raw(NOBODY), Gid::from_raw(NOBODY), Gid::from_raw(NOBODY))?;
    setresuid(Uid::from_raw(NOBODY), Uid::from_raw(NOBODY), Uid::from_raw(NOBODY))?;
    caps::set(None, CapSet::Effective, &CapsHashSet::new()).map_err(failed)?;
    caps::set(None, CapSet::Permitted, &kept).map_err(failed)?;
    caps::set(None, CapSet::Effective, &kept).map_err(failed)?;
    prctl::set_no_new_privs()?;
    Ok(())
}

//! What the kernel knows about a TCP connection.

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};

use nix::libc;

/// What has become of the bytes that were written to a socket.
#[derive(Debug, PartialEq, Eq)]
pub enum Delivery {
    Acknowledged,
    /// They wait to be sent, as when the program at the other end does not read.
    Queued,
    /// The other machine owes an acknowledgement, and nothing has come from it for this long.
    Unanswered(Duration),
}

/// While bytes are queued, the kernel sends window probes, with growing pauses. One of them may be under way or lost.
const UNANSWERED_PROBES_MAX: u8 = 1;

pub fn delivery(socket: &impl AsFd) -> io::Result<Delivery> {
    // SAFETY: the struct consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    let socket = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel writes at most `length` bytes to `info`.
    if unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let silence = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
    Ok(if info.tcpi_unacked > 0 || info.tcpi_probes > UNANSWERED_PROBES_MAX {
        Delivery::Unanswered(Duration::from_millis(silence.into()))
    } else if info.tcpi_notsent_bytes > 0 {
        Delivery::Queued
    } else {
        Delivery::Acknowledged
    })
}

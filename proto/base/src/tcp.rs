//! What the kernel knows about a TCP connection.

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};

use nix::libc;

/// For how long nothing has come from the other machine, if it owes an acknowledgement.
pub fn unanswered_for(socket: &impl AsFd) -> io::Result<Option<Duration>> {
    // SAFETY: the struct consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    let socket = socket.as_fd().as_raw_fd();
    // SAFETY: the kernel writes at most `length` bytes to `info`.
    if unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let silence = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
    Ok((info.tcpi_unacked > 0).then(|| Duration::from_millis(silence.into())))
}

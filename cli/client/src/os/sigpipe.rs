//! Ends an operator's command when nobody reads its output any more, as in `copepod get pods | head`.
//!
//! The command ends at once and silently, by SIGPIPE, like other programs. But the kernel also sends SIGPIPE when a
//! server has closed a connection, which the command has to report. So a handler first checks whether the output is
//! closed. Programs that a command starts are not affected, as handlers do not survive exec.

use std::os::fd::BorrowedFd;

use nix::{
    libc,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction},
};

pub fn install_handler() {
    let on_sigpipe = SigAction::new(SigHandler::Handler(on_sigpipe), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler makes only async-signal-safe system calls (signal-safety(7)), and allocates nothing.
    let _ = unsafe { sigaction(Signal::SIGPIPE, &on_sigpipe) };
}

extern "C" fn on_sigpipe(_: libc::c_int) {
    if [libc::STDOUT_FILENO, libc::STDERR_FILENO].into_iter().any(is_unread) {
        let default = SigAction::new(SigHandler::SigDfl, SaFlags::empty(), SigSet::empty());
        // SAFETY: the default action runs no code of ours. It takes effect when this handler returns.
        let _ = unsafe { sigaction(Signal::SIGPIPE, &default) };
        let _ = raise(Signal::SIGPIPE);
    }
}

/// Whether the other end of a pipe is closed.
fn is_unread(output: libc::c_int) -> bool {
    // SAFETY: both descriptors are open as long as the program runs; if not, the kernel reports that.
    let output = unsafe { BorrowedFd::borrow_raw(output) };
    let mut asked = [PollFd::new(output, PollFlags::POLLOUT)];
    let is_told = poll(&mut asked, PollTimeout::ZERO).is_ok();
    // Linux reports an error, and macOS a hangup.
    is_told && asked[0].revents().is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
}

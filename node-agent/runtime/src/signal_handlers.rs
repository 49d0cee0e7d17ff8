//! Observes whether a container's process reacts to its stop signal.
//!
//! The kernel drops a signal for the first process of a PID namespace that has no handler for it, so waiting for such a
//! process is useless. A process that cannot be inspected counts as handling the signal.

use std::fs;

use nix::libc::{self, c_int};

use crate::{ContainerState, State, signal};

/// Returns whether a container is running, and handles its stop signal.
pub fn handles_stop_signal(container: &ContainerState) -> bool {
    let State::Running { pid, .. } = container.state else { return false };
    handles(pid, container.stop_signal.as_deref().and_then(signal::number).unwrap_or(libc::SIGTERM))
}

pub(crate) fn handles(pid: i32, signal: c_int) -> bool {
    let read = |path: &str| fs::read_to_string(format!("/proc/{path}")).ok();
    let Some(status) = read(&format!("{pid}/status")) else { return true };
    if takes(&status, signal) {
        return true;
    }

    let syscall = read(&format!("{pid}/syscall")).unwrap_or_default();
    let children = read(&format!("{pid}/task/{pid}/children"));
    let ignores = |child: &str| read(&format!("{child}/status")).is_some_and(|it| has(&it, "SigIgn", signal));
    let children: Option<Vec<bool>> = children.map(|all| all.split_whitespace().map(ignores).collect());

    // The process may have left `sigtimedwait` between the two reads.
    awaits_signal(&syscall, children.as_deref()) || read(&format!("{pid}/status")).is_none_or(|it| takes(&it, signal))
}

/// Returns whether a process handles a signal, or blocks it to read it later.
fn takes(status: &str, signal: c_int) -> bool {
    has(status, "SigCgt", signal) || has(status, "SigBlk", signal)
}

/// Returns whether a set of proc_pid_status(5) contains a signal.
fn has(status: &str, set: &str, signal: c_int) -> bool {
    let line = status.lines().find_map(|line| line.strip_prefix(set)?.strip_prefix(':'));
    line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| (mask >> (signal - 1)) & 1 == 1)
}

/// Returns whether a process is in `sigtimedwait` (proc_pid_syscall(5)), where its status shows the awaited signals as
/// neither handled nor blocked. Init processes wait there, and forward the signal. `children` tells which ones ignore it.
fn awaits_signal(syscall: &str, children: Option<&[bool]>) -> bool {
    let number = syscall.split_whitespace().next().unwrap_or_default();
    let is_waiting = number.parse::<libc::c_long>() == Ok(libc::SYS_rt_sigtimedwait);
    if children.is_some_and(<[bool]>::is_empty) {
        return is_waiting;
    }

    // An init process that has just been woken shows no system call.
    (is_waiting || number == "running") && children.is_none_or(|ignoring| ignoring.contains(&false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_taken_if_it_is_caught_or_blocked() {
        let status =
            |blocked: &str, caught: &str| format!("Pid:\t7\nSigBlk:\t{blocked}\nSigIgn:\t0\nSigCgt:\t{caught}\n");
        assert!(!takes(&status("0000000000000000", "0000000000000002"), libc::SIGTERM));
        assert!(takes(&status("0000000000000000", "0000000000000002"), libc::SIGINT));
        assert!(takes(&status("0000000000000000", "0000000000004000"), libc::SIGTERM));
        assert!(takes(&status("0000000000004000", "0000000000000000"), libc::SIGTERM));
    }

    #[test]
    fn an_init_process_handles_a_signal_unless_its_children_ignore_it() {
        let waiting = format!("{} 0x7ffe7c4ace30 0x0 0x0 0x8\n", libc::SYS_rt_sigtimedwait);
        let sleeping = format!("{} 0x0 0x0\n", libc::SYS_clock_nanosleep);
        for (syscall, children, expected) in [
            (waiting.as_str(), Some(&[false][..]), true),
            (waiting.as_str(), Some(&[true][..]), false),
            (waiting.as_str(), Some(&[][..]), true),
            (waiting.as_str(), None, true),
            ("running\n", Some(&[false][..]), true),
            ("running\n", Some(&[][..]), false),
            (sleeping.as_str(), Some(&[false][..]), false),
        ] {
            assert_eq!(awaits_signal(syscall, children), expected, "{syscall} {children:?}");
        }
    }
}

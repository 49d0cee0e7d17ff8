//! Ends a probe or a hook that has timed out, with every process that it has started.
//!
//! Killing all of them is not enough, because the container's first process inherits them, and most applications never
//! reap. Killing only the children is wrong, because their shell would continue its script, as in `check || kill 1`.
//!
//! So the command runs below a small *reaper*, which inherits its orphans and exits with its status. If the command is
//! killed, the reaper first waits for all other processes. The shim kills them until the reaper has exited.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::{Duration, Instant},
};

use nix::{
    sys::{
        prctl,
        signal::{SigSet, Signal, kill},
    },
    unistd::Pid,
};

use super::init::{self, ParentProgram};
use crate::cgroup;

/// How soon the processes are killed again. One may have been forked while the others were listed.
const KILL_INTERVAL_MIN: Duration = Duration::from_millis(250);

const REAPER: ParentProgram = ParentProgram { name: c"reaper", x86_64: X86_64_CODE, aarch64: AARCH64_CODE };

/// What `/proc/PID/exe` shows for a reaper.
const REAPER_PATH: &str = "/memfd:reaper (deleted)";

/// A command that has timed out, and whose first process has not exited yet.
pub struct TimedOutExec {
    pub pid: i32,
    pub next_kill: Instant,
    timed_out_at: Instant,
    /// The cgroup of its container.
    cgroup: String,
}

/// Turns the calling process into a reaper, and returns in a child. If a limit or a security policy of the container
/// forbids that, it returns in the calling process, because the command must still run.
pub fn fork_command() {
    let Ok(mask) = SigSet::thread_get_mask() else { return };
    if init::fork_command(&REAPER).is_err() {
        let _ = prctl::set_child_subreaper(false);
        let _ = mask.thread_set_mask();
    }
}

impl TimedOutExec {
    /// Kills the command's processes for the first time.
    pub fn kill(pid: i32, cgroup: String, now: Instant) -> TimedOutExec {
        let mut exec = TimedOutExec { pid, next_kill: now, timed_out_at: now, cgroup };
        exec.kill_if_due(now);
        exec
    }

    /// Kills all of its processes except the reaper. Parents come first, so that none reacts to the end of its child.
    pub fn kill_if_due(&mut self, now: Instant) {
        if now < self.next_kill {
            return;
        }
        self.next_kill = next_kill(self.timed_out_at, now);

        let in_container = BTreeSet::from_iter(cgroup::processes(&self.cgroup));
        let parents = in_container.into_iter().filter_map(|pid| Some((pid, parent_of(pid)?))).collect();
        let has_reaper = fs::read_link(format!("/proc/{}/exe", self.pid)).is_ok_and(|it| it == Path::new(REAPER_PATH));

        for pid in process_tree(self.pid, parents).into_iter().skip(usize::from(has_reaper)) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// Doubles the interval. On a hung file system, each check leaves a process that cannot die, and each kill lists them all.
fn next_kill(timed_out_at: Instant, now: Instant) -> Instant {
    now + now.duration_since(timed_out_at).max(KILL_INTERVAL_MIN)
}

fn parent_of(pid: i32) -> Option<i32> {
    // The name of the process, which comes before the state and the parent, can be any bytes.
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    str::from_utf8(fields).ok()?.split_whitespace().nth(1)?.parse().ok()
}

/// Returns a process and its descendants, each after its parent.
fn process_tree(root: i32, mut parents: BTreeMap<i32, i32>) -> Vec<i32> {
    let mut tree = vec![root];
    let mut n_visited = 0;
    while let Some(&visited) = tree.get(n_visited) {
        tree.extend(parents.extract_if(.., |_, parent| *parent == visited).map(|(child, _)| child));
        n_visited += 1;
    }
    tree
}

/// The reaper. All signals are blocked, so `wait4` fails only when no child is left.
#[rustfmt::skip]
const X86_64_CODE: &[u8] = &[
    0x8b, 0x1d, 0x42, 0x00, 0x00, 0x00, // mov ebx, [rip + child]
    0x6a, 0x00, // push 0 ; room for a wait status
    0xbf, 0xff, 0xff, 0xff, 0xff, // wait: mov edi, -1
    0x48, 0x89, 0xe6, // mov rsi, rsp
    0x31, 0xd2, // xor edx, edx
    0x45, 0x31, 0xd2, // xor r10d, r10d
    0xb8, 0x3d, 0x00, 0x00, 0x00, // mov eax, 61 ; wait4
    0x0f, 0x05, // syscall
    0xbf, 0x89, 0x00, 0x00, 0x00, // mov edi, 137 ; the exit code after SIGKILL
    0x85, 0xc0, // test eax, eax
    0x78, 0x1c, // js done
    0x39, 0xd8, // cmp eax, ebx
    0x75, 0xdf, // jne wait
    0x0f, 0xb6, 0x7c, 0x24, 0x01, // movzx edi, byte ptr [rsp + 1] ; the exit code
    0x8b, 0x04, 0x24, // mov eax, [rsp]
    0x83, 0xe0, 0x7f, // and eax, 127 ; the fatal signal
    0x74, 0x0b, // jz done
    0x83, 0xf8, 0x09, // cmp eax, 9 ; SIGKILL
    0x74, 0xcd, // je wait
    0x8d, 0xb8, 0x80, 0x00, 0x00, 0x00, // lea edi, [rax + 128]
    0xb8, 0xe7, 0x00, 0x00, 0x00, // done: mov eax, 231 ; exit_group
    0x0f, 0x05, // syscall
];

/// The same program for ARM.
#[rustfmt::skip]
const AARCH64_CODE: &[u8] = &[
    0xb3, 0x02, 0x00, 0x18, // ldr w19, child
    0xff, 0x43, 0x00, 0xd1, // sub sp, sp, 16 ; room for a wait status
    0x00, 0x00, 0x80, 0x92, // wait: mov x0, -1
    0xe1, 0x03, 0x00, 0x91, // mov x1, sp
    0x02, 0x00, 0x80, 0xd2, // mov x2, 0
    0x03, 0x00, 0x80, 0xd2, // mov x3, 0
    0x88, 0x20, 0x80, 0xd2, // mov x8, 260 ; wait4
    0x01, 0x00, 0x00, 0xd4, // svc 0
    0x21, 0x01, 0x80, 0x52, // mov w1, 9 ; SIGKILL
    0x20, 0x01, 0xf8, 0x37, // tbnz w0, 31, fatal
    0x1f, 0x00, 0x13, 0x6b, // cmp w0, w19
    0xe1, 0xfe, 0xff, 0x54, // b.ne wait
    0xe0, 0x07, 0x40, 0x39, // ldrb w0, [sp, 1] ; the exit code
    0xe1, 0x03, 0x40, 0xb9, // ldr w1, [sp]
    0x21, 0x18, 0x00, 0x72, // ands w1, w1, 127 ; the fatal signal
    0x80, 0x00, 0x00, 0x54, // b.eq done
    0x3f, 0x24, 0x00, 0x71, // cmp w1, 9
    0x20, 0xfe, 0xff, 0x54, // b.eq wait
    0x20, 0x00, 0x02, 0x11, // fatal: add w0, w1, 128
    0xc8, 0x0b, 0x80, 0xd2, // done: mov x8, 94 ; exit_group
    0x01, 0x00, 0x00, 0xd4, // svc 0
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents_come_before_their_children_and_other_processes_are_spared() {
        let parents = [(2, 1), (3, 90), (4, 2), (50, 1), (90, 50), (91, 50)];
        assert_eq!(process_tree(50, parents.into()), [50, 90, 91, 3]);
    }

    #[test]
    fn a_process_that_cannot_die_is_killed_less_and_less_often() {
        let timed_out_at = Instant::now();
        let kills = std::iter::successors(Some(timed_out_at), |last| Some(next_kill(timed_out_at, *last)));
        let milliseconds: Vec<u128> = kills.take(6).map(|at| at.duration_since(timed_out_at).as_millis()).collect();
        assert_eq!(milliseconds, [0, 250, 500, 1000, 2000, 4000]);
    }
}

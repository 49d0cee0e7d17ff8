//! The first process of a pod, which holds the namespaces that its containers share.
//!
//! It exists in two cases. If containers see each other's processes (`shareProcessNamespace`), their PID namespace
//! needs a first process: it inherits orphans, and the kernel kills all others when it ends. If the pod has a user
//! namespace (`hostUsers: false`), its other namespaces must be created by a process in it, and containers enter them
//! through a process that they may inspect.
//!
//! So it must not expose anything: it has no file of the machine and no capability. Its program is a few instructions
//! in memory, because a copy of the shim would lead to the file that the agent runs from.

use std::{
    fs,
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::AtFlags,
    libc,
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::{
        memfd::{MFdFlags, memfd_create},
        prctl,
        signal::{SigHandler, Signal, signal},
        wait::waitpid,
    },
    unistd::{Gid, Pid, Uid, chdir, execveat, pivot_root, setgroups, setresgid, setresuid},
};

use super::elf;
use crate::user_namespace::N_USERS;

/// The user `nobody`, which pause processes of other runtimes use, too.
const NOBODY: u32 = 65_535;

/// The namespaces to hold in addition to the shim's.
#[derive(Clone, Copy, Debug, Default)]
pub struct PauseOptions {
    pub processes: bool,
    /// The machine's uid of the pod's root, if it has a user namespace. Network, UTS and IPC namespace are then created
    /// with it.
    pub users: Option<u32>,
}

/// Starts it for the pod in `directory`. It ends with the shim.
pub fn start(directory: &Path, held: PauseOptions) -> io::Result<Pid> {
    let program = memfd_create(c"pause", MFdFlags::MFD_CLOEXEC)?;
    let mut file = fs::File::from(program);
    file.write_all(&pause_elf().ok_or_else(|| io::Error::other("not supported on this CPU architecture"))?)?;
    let (mut mapped, mut map) = io::pipe()?;
    let mut flags = libc::CLONE_NEWNS | libc::SIGCHLD;
    if held.processes {
        flags |= libc::CLONE_NEWPID;
    }
    if held.users.is_some() {
        flags |= libc::CLONE_NEWUSER | libc::CLONE_NEWNET | libc::CLONE_NEWUTS | libc::CLONE_NEWIPC;
    }
    // SAFETY: without a new stack, the child continues as after fork(2), and the shim has one thread.
    let pid = unsafe { libc::syscall(libc::SYS_clone, i64::from(flags), 0usize, 0usize, 0usize, 0usize) };
    match pid {
        ..0 => Err(io::Error::last_os_error()),
        0 => {
            // Waits until the parent has written the uid map; before that, the process has no valid user.
            drop(map);
            if mapped.read_exact(&mut [0]).is_ok() {
                let _ = become_program(directory, &file);
            }
            // SAFETY: skips the destructors and buffers that belong to the parent.
            unsafe { libc::_exit(1) }
        }
        pid => {
            let pid = Pid::from_raw(pid as i32);
            let told = held.users.map_or(Ok(()), |first| {
                let line = format!("0 {first} {N_USERS}");
                ["uid_map", "gid_map"].iter().try_for_each(|file| fs::write(format!("/proc/{pid}/{file}"), &line))
            });
            let told = told.and_then(|()| fs::write(directory.join("first.pid"), pid.to_string()));
            match told.and_then(|()| map.write_all(b"\n")) {
                Ok(()) => Ok(pid),
                Err(error) => {
                    drop(map);
                    let _ = waitpid(pid, None);
                    Err(error)
                }
            }
        }
    }
}

/// The directory of its namespaces.
pub fn namespaces(directory: &Path) -> Result<PathBuf, String> {
    let pid = fs::read_to_string(directory.join("first.pid"));
    let pid = pid.map_err(|error| format!("the pod's pause process: {error}"))?;
    Ok(PathBuf::from(format!("/proc/{pid}/ns")))
}

fn become_program(directory: &Path, program: &fs::File) -> Result<(), Errno> {
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY;
    mount(Some("none"), directory, Some("tmpfs"), flags, Some("mode=555,size=4k"))?;
    chdir(directory)?;
    // The old root is then mounted over the new one, from where it can be unmounted (pivot_root(2), NOTES).
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")?;
    // Children are reaped automatically, also after execve. SAFETY: ignoring a signal runs no code.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn)? };
    setgroups(&[])?;
    let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    prctl::set_no_new_privs()?;
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    for standard in 0..3 {
        // SAFETY: nothing uses them any more.
        unsafe { libc::close(standard) };
    }
    execveat(program, c"", &[c"/pause"], &[] as &[&std::ffi::CStr], AtFlags::AT_EMPTY_PATH).map(drop)
}

/// An ELF program that sets its name to `pause` and then waits forever.
fn pause_elf() -> Option<Vec<u8>> {
    let (machine, code): (u16, &[u8]) = match std::env::consts::ARCH {
        "x86_64" => (
            elf::X86_64,
            &[
                0xbf, 15, 0, 0, 0, // mov edi, PR_SET_NAME
                0x48, 0x8d, 0x35, 16, 0, 0, 0, // lea rsi, [name]
                0xb8, 157, 0, 0, 0, // mov eax, prctl
                0x0f, 0x05, // syscall
                0xb8, 34, 0, 0, 0, // again: mov eax, pause
                0x0f, 0x05, // syscall
                0xeb, 0xf7, // jmp again
                b'p', b'a', b'u', b's', b'e', 0,
            ],
        ),
        "aarch64" => (
            elf::AARCH64,
            &[
                0xe0, 0x01, 0x80, 0xd2, // mov x0, PR_SET_NAME
                0x41, 0x01, 0x00, 0x10, // adr x1, name
                0xe8, 0x14, 0x80, 0xd2, // mov x8, prctl
                0x01, 0x00, 0x00, 0xd4, // svc 0
                0x00, 0x00, 0x80, 0xd2, // again: mov x0, 0
                0x01, 0x00, 0x80, 0xd2, // mov x1, 0
                0x02, 0x00, 0x80, 0xd2, // mov x2, 0
                0x03, 0x00, 0x80, 0xd2, // mov x3, 0
                0x28, 0x09, 0x80, 0xd2, // mov x8, ppoll
                0x01, 0x00, 0x00, 0xd4, // svc 0
                0xfa, 0xff, 0xff, 0x17, // b again
                b'p', b'a', b'u', b's', b'e', 0,
            ],
        ),
        _ => return None,
    };
    Some(elf::executable(machine, code))
}

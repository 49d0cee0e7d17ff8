//! The init process of a container. It reaps orphans, forwards signals to the command, and exits with its status.
//!
//! A pod's pause process also reaps orphans, but scripts expect more of process 1: `kill 1` stops the container, and
//! `/proc/1/fd/1` is its log. So the container's first process forks after it has been confined. Like the pause process,
//! the parent then runs a few instructions from memory, because the container could read a copy of the shim.

use std::{
    env,
    ffi::{CStr, CString},
    fs::File,
    io::{self, PipeReader, Write},
    os::unix::ffi::OsStrExt,
};

use nix::{
    fcntl::AtFlags,
    libc,
    sys::{
        memfd::{MFdFlags, memfd_create},
        prctl,
        signal::{SigSet, SigmaskHow, Signal, kill},
        wait::waitpid,
    },
    unistd::{ForkResult, Pid, execveat, fork, setpgid},
};

use super::elf;

/// The machine code of a command's parent, which finds the command's process ID directly after that code.
pub struct ParentProgram {
    pub name: &'static CStr,
    pub x86_64: &'static [u8],
    pub aarch64: &'static [u8],
}

pub const INIT: ParentProgram = ParentProgram { name: c"init", x86_64: X86_64_CODE, aarch64: AARCH64_CODE };

/// Turns the calling process into `parent`. On success, it returns in a child, which is to run the command.
pub fn fork_command(parent: &ParentProgram) -> io::Result<()> {
    // The init process takes its signals with `sigtimedwait`, so they stay blocked, and none is lost before it runs.
    let original_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let (reader, writer) = io::pipe()?;

    // SAFETY: the process has one thread.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => become_parent(parent, child).inspect_err(|_| {
            let _ = kill(child, Signal::SIGKILL);
            let _ = waitpid(child, None);
        }),
        ForkResult::Child => {
            drop(writer);
            prepare_command(reader, original_mask)
        }
    }
}

fn prepare_command(mut parent: PipeReader, mask: SigSet) -> io::Result<()> {
    // The pipe closes when the parent has replaced the shim's binary.
    io::copy(&mut parent, &mut io::sink())?;

    // In the parent's process group, the command would get each signal of its terminal twice.
    setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
    // SAFETY: these calls take no pointers. Without a terminal, `tcsetpgrp` fails and changes nothing.
    unsafe { libc::tcsetpgrp(libc::STDIN_FILENO, libc::getpgrp()) };

    Ok(mask.thread_set_mask()?)
}

/// Executes the program, and returns only if that fails.
fn become_parent(parent: &ParentProgram, child: Pid) -> io::Result<()> {
    let (machine, code) = match env::consts::ARCH {
        "x86_64" => (elf::X86_64, parent.x86_64),
        "aarch64" => (elf::AARCH64, parent.aarch64),
        _ => return Err(io::Error::other("not supported on this CPU architecture")),
    };
    let mut code = code.to_vec();
    code.extend(child.as_raw().to_le_bytes());
    let mut program = File::from(memfd_create(parent.name, MFdFlags::MFD_CLOEXEC)?);
    program.write_all(&elf::executable(machine, &code))?;

    // Cron jobs read the container's variables from `/proc/1/environ`.
    let mut variables = Vec::new();
    for (name, value) in env::vars_os() {
        variables.push(CString::new([name.as_bytes(), value.as_bytes()].join(&b'='))?);
    }

    // In a shared PID namespace, this is not process 1.
    prctl::set_child_subreaper(true)?;
    let Err(error) = execveat(&program, c"", &[parent.name], &variables, AtFlags::AT_EMPTY_PATH);
    Err(error.into())
}

/// The init program. `child` is the command's process ID.
#[rustfmt::skip]
const X86_64_CODE: &[u8] = &[
    0x8b, 0x1d, 0x69, 0x00, 0x00, 0x00, // mov ebx, [rip + child]
    0x6a, 0xff, // push -1 ; the set of all signals
    0x6a, 0x00, // push 0 ; room for a wait status
    0x48, 0x8d, 0x7c, 0x24, 0x08, // wait: lea rdi, [rsp + 8]
    0x31, 0xf6, // xor esi, esi
    0x31, 0xd2, // xor edx, edx
    0x41, 0xba, 0x08, 0x00, 0x00, 0x00, // mov r10d, 8
    0xb8, 0x80, 0x00, 0x00, 0x00, // mov eax, 128 ; rt_sigtimedwait
    0x0f, 0x05, // syscall
    0x85, 0xc0, // test eax, eax
    0x78, 0xe6, // js wait
    0x83, 0xf8, 0x11, // cmp eax, 17 ; SIGCHLD
    0x74, 0x0d, // je reap
    0x89, 0xdf, // mov edi, ebx
    0x89, 0xc6, // mov esi, eax
    0xb8, 0x3e, 0x00, 0x00, 0x00, // mov eax, 62 ; kill
    0x0f, 0x05, // syscall
    0xeb, 0xd4, // jmp wait
    0xbf, 0xff, 0xff, 0xff, 0xff, // reap: mov edi, -1
    0x48, 0x89, 0xe6, // mov rsi, rsp
    0xba, 0x01, 0x00, 0x00, 0x00, // mov edx, 1 ; WNOHANG
    0x45, 0x31, 0xd2, // xor r10d, r10d
    0xb8, 0x3d, 0x00, 0x00, 0x00, // mov eax, 61 ; wait4
    0x0f, 0x05, // syscall
    0x85, 0xc0, // test eax, eax
    0x7e, 0xb9, // jle wait
    0x39, 0xd8, // cmp eax, ebx
    0x75, 0xe1, // jne reap
    0x0f, 0xb6, 0x7c, 0x24, 0x01, // movzx edi, byte ptr [rsp + 1] ; the exit code
    0x8b, 0x04, 0x24, // mov eax, [rsp]
    0x83, 0xe0, 0x7f, // and eax, 127 ; the fatal signal
    0x74, 0x06, // jz done
    0x8d, 0xb8, 0x80, 0x00, 0x00, 0x00, // lea edi, [rax + 128]
    0xb8, 0xe7, 0x00, 0x00, 0x00, // done: mov eax, 231 ; exit_group
    0x0f, 0x05, // syscall
];

/// The same program for ARM.
#[rustfmt::skip]
const AARCH64_CODE: &[u8] = &[
    0x53, 0x04, 0x00, 0x18, // ldr w19, child
    0x00, 0x00, 0x80, 0x92, // mov x0, -1
    0xff, 0x03, 0xbf, 0xa9, // stp xzr, x0, [sp, -16]! ; room for a wait status, and the set of all signals
    0xe0, 0x23, 0x00, 0x91, // wait: add x0, sp, 8
    0x01, 0x00, 0x80, 0xd2, // mov x1, 0
    0x02, 0x00, 0x80, 0xd2, // mov x2, 0
    0x03, 0x01, 0x80, 0xd2, // mov x3, 8
    0x28, 0x11, 0x80, 0xd2, // mov x8, 137 ; rt_sigtimedwait
    0x01, 0x00, 0x00, 0xd4, // svc 0
    0x40, 0xff, 0xff, 0x37, // tbnz w0, 31, wait
    0x1f, 0x44, 0x00, 0x71, // cmp w0, 17 ; SIGCHLD
    0xc0, 0x00, 0x00, 0x54, // b.eq reap
    0xe1, 0x03, 0x00, 0x2a, // mov w1, w0
    0xe0, 0x03, 0x13, 0x2a, // mov w0, w19
    0x28, 0x10, 0x80, 0xd2, // mov x8, 129 ; kill
    0x01, 0x00, 0x00, 0xd4, // svc 0
    0xf3, 0xff, 0xff, 0x17, // b wait
    0x00, 0x00, 0x80, 0x92, // reap: mov x0, -1
    0xe1, 0x03, 0x00, 0x91, // mov x1, sp
    0x22, 0x00, 0x80, 0xd2, // mov x2, 1 ; WNOHANG
    0x03, 0x00, 0x80, 0xd2, // mov x3, 0
    0x88, 0x20, 0x80, 0xd2, // mov x8, 260 ; wait4
    0x01, 0x00, 0x00, 0xd4, // svc 0
    0x1f, 0x00, 0x00, 0x71, // cmp w0, 0
    0x6d, 0xfd, 0xff, 0x54, // b.le wait
    0x1f, 0x00, 0x13, 0x6b, // cmp w0, w19
    0xe1, 0xfe, 0xff, 0x54, // b.ne reap
    0xe0, 0x07, 0x40, 0x39, // ldrb w0, [sp, 1] ; the exit code
    0xe1, 0x03, 0x40, 0xb9, // ldr w1, [sp]
    0x21, 0x18, 0x00, 0x72, // ands w1, w1, 127 ; the fatal signal
    0x40, 0x00, 0x00, 0x54, // b.eq done
    0x20, 0x00, 0x02, 0x11, // add w0, w1, 128
    0xc8, 0x0b, 0x80, 0xd2, // done: mov x8, 94 ; exit_group
    0x01, 0x00, 0x00, 0xd4, // svc 0
];

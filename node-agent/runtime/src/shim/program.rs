//! Executes a container's program, and says why if the kernel cannot.
//!
//! The kernel's errors mislead: "no such file" may be about the interpreter or the loader that the file names. Whether a file can
//! be executed is only known by trying, as the machine may have an emulator for it. So the file is examined after a failure.

use std::{
    env,
    ffi::{CString, OsStr},
    fs::File,
    io::{self, Read, Write},
    os::{
        fd::AsFd,
        unix::{ffi::OsStrExt, fs::FileExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use libcontainer::{
    oci_spec::runtime::Spec,
    workload::{Executor, ExecutorError, ExecutorValidationError},
};
use nix::{
    errno::Errno,
    fcntl::OFlag,
    poll::{PollFd, PollFlags, poll},
    unistd::{execv, pipe2},
};

use super::{confinement::ProcessConfinement, init};

/// A hook or a CPU limit may delay the program. After this time the container counts as started, and only its log has a failure.
const EXEC_WAIT_MILLISECONDS: u16 = 5_000;

/// The kernel reads no more of a `#!` line, and follows no more interpreters.
const HEAD_BYTES: u64 = 256;
const INTERPRETERS_MAX: usize = 4;

const ELF: &[u8] = b"\x7fELF";
const PT_INTERP: u64 = 3;
const PATH_BYTES_MAX: u64 = 4096;

/// `e_machine` of ELF, with the names that Rust and images have for it.
const PROCESSORS: [(u64, &str, &str); 8] = [
    (3, "x86", "386"),
    (8, "mips", "mips"),
    (21, "powerpc64", "ppc64le"),
    (22, "s390x", "s390x"),
    (40, "arm", "arm"),
    (62, "x86_64", "amd64"),
    (183, "aarch64", "arm64"),
    (243, "riscv64", "riscv64"),
];

/// For a container's first process.
#[derive(Clone)]
pub struct ReportingExecutor {
    report: Arc<File>,
    confinement: ProcessConfinement,
    has_init: bool,
}

/// The other end of its pipe, which closes when the program is executed.
pub struct ExecReport(File);

pub fn reporting_executor(
    confinement: ProcessConfinement,
    has_init: bool,
) -> io::Result<(ReportingExecutor, ExecReport)> {
    let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
    Ok((ReportingExecutor { report: Arc::new(writer.into()), confinement, has_init }, ExecReport(reader.into())))
}

impl Executor for ReportingExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let forked = if self.has_init { init::fork_command(&init::INIT) } else { Ok(()) };
        let failure = match forked {
            Ok(()) => execute(spec),
            Err(error) => format!("starting the init process: {error}"),
        };
        if (&*self.report).write_all(failure.as_bytes()).is_err() {
            eprintln!("{failure}");
        }
        Err(ExecutorError::Other(failure))
    }

    /// Confines the process, because libcontainer calls this before it waits for the start and runs the last hooks. The
    /// program is not checked here: `exec` says better what is wrong with it.
    fn validate(&self, _: &Spec) -> Result<(), ExecutorValidationError> {
        self.confinement.apply().map_err(|error| ExecutorValidationError::ArgValidationError(error.to_string()))
    }
}

impl ExecReport {
    /// Waits until the program runs, or has failed to.
    pub fn failure(mut self) -> Option<String> {
        let wait = || poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], EXEC_WAIT_MILLISECONDS);
        let n_ready = std::iter::repeat_with(wait).find(|waited| *waited != Err(Errno::EINTR))?.ok()?;
        let mut text = [0; 4096];
        let length = if n_ready > 0 { self.0.read(&mut text).ok()? } else { 0 };
        (length > 0).then(|| String::from_utf8_lossy(&text[..length]).into_owned())
    }
}

/// Returns only if it fails, with the reason. The environment is the container's already.
pub fn execute(spec: &Spec) -> String {
    let words = spec.process().as_ref().and_then(|process| process.args().as_deref()).unwrap_or_default();
    let arguments: Result<Vec<CString>, _> = words.iter().map(|word| CString::new(word.as_str())).collect();
    let (Some(name), Ok(arguments)) = (words.first(), arguments) else {
        return "the command is empty, or has a zero byte".to_owned();
    };
    let paths: Vec<PathBuf> = match name.contains('/') {
        true => vec![name.into()],
        false => env::split_paths(&env::var_os("PATH").unwrap_or_default()).map(|place| place.join(name)).collect(),
    };
    let mut first_failure = None;
    for path in paths.iter().filter(|path| name.contains('/') || path.is_file()) {
        let Ok(program) = CString::new(path.as_os_str().as_bytes()) else { continue };
        let Err(errno) = execv(&program, &arguments);
        // Like a shell, run such a file as a script. Stored workloads may depend on that.
        if errno == Errno::ENOEXEC && head(path).is_some_and(|head| !head.starts_with(b"#!") && !head.contains(&0)) {
            let _ = execv(c"/bin/sh", &[&[c"/bin/sh".to_owned(), program], &arguments[1..]].concat());
        }
        first_failure.get_or_insert_with(|| explain(path, errno));
        if !matches!(errno, Errno::ENOENT | Errno::EACCES) {
            break;
        }
    }
    first_failure.unwrap_or_else(|| format!("exec: {name:?}: executable file not found in $PATH"))
}

/// It begins with runc's words, which people search for.
fn explain(path: &Path, errno: Errno) -> String {
    let errno = if path.is_dir() { Errno::EISDIR } else { errno };
    let failure = format!("exec {}: {}", path.display(), errno.desc().to_lowercase());
    match cause(path, errno, INTERPRETERS_MAX) {
        Some(cause) => format!("{failure}: {cause}"),
        None => failure,
    }
}

fn head(path: &Path) -> Option<Vec<u8>> {
    // To open a named pipe would block.
    if !path.is_file() {
        return None;
    }
    let mut head = Vec::new();
    File::open(path).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    Some(head)
}

fn cause(path: &Path, errno: Errno, n_interpreters_left: usize) -> Option<String> {
    let head = head(path)?;
    if head.starts_with(ELF) {
        return cause_in_binary(&ElfFile::open(path, &head)?, errno);
    }
    let Some(line) = head.strip_prefix(b"#!").and_then(|rest| rest.split(|byte| *byte == b'\n').next()) else {
        return (errno == Errno::ENOEXEC)
            .then(|| "the file is neither a Linux program nor a script with a #! line".to_owned());
    };
    let interpreter = line.split(|byte| b" \t".contains(byte)).find(|word| !word.is_empty())?;
    if interpreter.ends_with(b"\r") {
        return Some("the script has Windows line ends (CRLF); save it with LF, and build the image again".to_owned());
    }
    let interpreter = Path::new(OsStr::from_bytes(interpreter));
    let name = interpreter.display();
    if !interpreter.is_file() {
        return Some(format!("the script's interpreter {name} is not in the image; install it, or change the #! line"));
    }
    Some(format!("in its interpreter {name}, {}", cause(interpreter, errno, n_interpreters_left.checked_sub(1)?)?))
}

fn cause_in_binary(binary: &ElfFile, errno: Errno) -> Option<String> {
    if errno == Errno::ENOENT {
        let loader = binary.loader()?;
        return Some(format!(
            "the program's dynamic loader {loader} is not in the image; link it statically, or use a base image with its C library"
        ));
    }
    let machine = binary.number(18, 2)?;
    let (own_machine, _, own) = PROCESSORS.iter().find(|(_, name, _)| *name == env::consts::ARCH)?;
    let built_for = PROCESSORS.iter().find(|(number, ..)| *number == machine).map_or("another one", |(.., name)| name);
    (errno == Errno::ENOEXEC && machine != *own_machine).then(|| {
        format!("this node's architecture is {own}, and the program was built for {built_for}; build the image for linux/{own}")
    })
}

/// See elf(5).
struct ElfFile {
    file: File,
    is_64_bit: bool,
    is_big_endian: bool,
}

impl ElfFile {
    fn open(path: &Path, head: &[u8]) -> Option<ElfFile> {
        Some(ElfFile { file: File::open(path).ok()?, is_64_bit: *head.get(4)? == 2, is_big_endian: *head.get(5)? == 2 })
    }

    fn bytes(&self, offset: u64, length: u64) -> Option<Vec<u8>> {
        let mut bytes = vec![0; length.min(PATH_BYTES_MAX) as usize];
        self.file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    }

    fn number(&self, offset: u64, length: u64) -> Option<u64> {
        let mut bytes = self.bytes(offset, length)?;
        if !self.is_big_endian {
            bytes.reverse();
        }
        Some(bytes.into_iter().fold(0, |number, byte| number << 8 | u64::from(byte)))
    }

    fn loader(&self) -> Option<String> {
        let word = if self.is_64_bit { 8 } else { 4 };
        let table = self.number(24 + word, word)?;
        let entry_bytes = self.number(30 + 3 * word, 2)?;
        let n_entries = self.number(32 + 3 * word, 2)?;
        let mut entries = (0..n_entries).filter_map(|place| table.checked_add(place * entry_bytes));
        let entry = entries.find(|entry| self.number(*entry, 4) == Some(PT_INTERP))?;
        let path = self.bytes(self.number(entry + word, word)?, self.number(entry + 4 * word, word)?)?;
        Some(String::from_utf8_lossy(&path).trim_end_matches('\0').to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A 64-bit program for this processor number, with one program header that names a loader.
    fn binary(machine: u8) -> Vec<u8> {
        let mut file = [ELF, &[2, 1], &[0; 114], b"/lib/ld-test.so\0"].concat();
        for (offset, value) in [(18, machine), (32, 64), (54, 56), (56, 1), (64, 3), (72, 120), (96, 16)] {
            file[offset] = value;
        }
        file
    }

    #[test]
    fn a_failure_names_what_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("program");
        let shell = directory.path().join("shell");
        fs::write(&shell, binary(22)).unwrap();
        let for_shell = format!("#! {} -e\n", shell.display());
        for (content, errno, words) in [
            (
                &b"#!/no/bash -e\necho"[..],
                Errno::ENOENT,
                "no such file or directory: the script's interpreter /no/bash is not",
            ),
            (b"#!/bin/sh\r\necho\r\n", Errno::ENOENT, "Windows line ends"),
            (&binary(62), Errno::ENOENT, "dynamic loader /lib/ld-test.so is not"),
            (&binary(22), Errno::ENOEXEC, "exec format error: this node's architecture is"),
            (for_shell.as_bytes(), Errno::ENOEXEC, "was built for s390x"),
            (b"MZ\0", Errno::ENOEXEC, "neither a Linux program nor a script"),
            (&binary(62)[..40], Errno::ENOENT, "program: no such file or directory"),
        ] {
            fs::write(&program, content).unwrap();
            let said = explain(&program, errno);
            assert!(said.contains(words), "{said}");
        }
        assert_eq!(explain(Path::new("/no/program"), Errno::ENOENT), "exec /no/program: no such file or directory");
        assert_eq!(explain(Path::new("/"), Errno::EACCES), "exec /: is a directory");
    }
}

//! The client on Windows. Each function does what its namesake in `unix.rs` says.

use std::{
    env,
    fs::{File, Metadata},
    io::{self, IsTerminal, Read, Seek, SeekFrom, Write},
    os::windows::{
        fs::FileExt,
        io::{AsHandle, AsRawHandle},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use copepod_base::task;
use futures::{Stream, stream};
use jiff::tz::TimeZone;
use tokio::signal::windows::{ctrl_break, ctrl_c};
use tokio_util::sync::CancellationToken;
use windows_sys::Win32::System::Console::{
    CONSOLE_MODE, DISABLE_NEWLINE_AUTO_RETURN, ENABLE_ECHO_INPUT, ENABLE_LINE_INPUT, ENABLE_PROCESSED_INPUT,
    ENABLE_PROCESSED_OUTPUT, ENABLE_VIRTUAL_TERMINAL_INPUT, ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode,
    SetConsoleMode,
};

use crate::error::{CliResult, ErrorContext};

/// Windows has no signal for a new size.
const SIZE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a Unix shell reports for a program that SIGPIPE has ended.
const UNREAD_OUTPUT_CODE: i32 = 141;

const CTRL_Z: u8 = 0x1a;

static IS_RAW: AtomicBool = AtomicBool::new(false);

/// `println!` panics when its pipe is closed. The hook tells that from other panics by writing nothing to the pipe.
pub fn prepare_process() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let written = io::stdout().as_handle().try_clone_to_owned().and_then(|output| File::from(output).write(&[]));
        if written.is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
            std::process::exit(UNREAD_OUTPUT_CODE);
        }
        report(panic);
    }));
}

/// Windows has no such limit for a process.
pub fn allow_many_connections() {}

pub fn stop_on_signal() -> CancellationToken {
    let stop = CancellationToken::new();
    if let (Ok(mut interrupts), Ok(mut breaks)) = (ctrl_c(), ctrl_break()) {
        let stop = stop.clone();
        task::essential_until_done("stop signal", async move {
            tokio::select! {
                _ = interrupts.recv() => (),
                _ = breaks.recv() => (),
            }
            stop.cancel();
        });
    }
    stop
}

pub fn print_on_interrupt(notice: String) {
    /// The exit status of a process that does not handle Ctrl-C.
    const STATUS_CONTROL_C_EXIT: u32 = 0xC000_013A;

    let Ok(mut interrupts) = ctrl_c() else { return };
    task::essential_until_done("interrupt notice", async move {
        if interrupts.recv().await.is_some() {
            eprintln!("{notice}");
            std::process::exit(STATUS_CONTROL_C_EXIT.cast_signed());
        }
    });
}

pub fn replace_process(mut command: Command) -> io::Error {
    // The child gets Ctrl-C too, and decides whether to exit.
    let _interrupts = ctrl_c();

    match command.status() {
        Ok(status) => std::process::exit(status.code().unwrap_or(1)),
        Err(error) => error,
    }
}

pub fn editor_command(editor: &str, file: &Path) -> Command {
    let mut command = Command::new("cmd");
    // With /S, cmd removes only the outer quotes.
    command.raw_arg(format!("/S /C \"{editor} \"{}\"\"", file.display()));
    command
}

pub fn host_name() -> CliResult<String> {
    env::var("COMPUTERNAME").map(|name| name.to_lowercase()).context("COMPUTERNAME")
}

/// The one that kubectl uses: a directory that has a kubeconfig, or else the first that exists.
pub fn home_directory() -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty());
    let of_account = variable("HOMEDRIVE").zip(variable("HOMEPATH")).map(|(drive, path)| Path::new(&drive).join(path));
    let home = variable("HOME").map(PathBuf::from);
    let profile = variable("USERPROFILE").map(PathBuf::from);
    let in_use = [&home, &of_account, &profile].into_iter().flatten().find(|it| it.join(".kube/config").exists());
    in_use.or_else(|| [&home, &profile, &of_account].into_iter().flatten().find(|it| it.is_dir())).cloned()
}

pub fn system_zone() -> Option<TimeZone> {
    TimeZone::try_system().ok()
}

/// Without the prefix `\\?\`, which Docker and most other programs do not take.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    let path = path.canonicalize()?;
    Ok(match path.to_str().and_then(|text| text.strip_prefix(r"\\?\")) {
        Some(share) if share.starts_with(r"UNC\") => format!(r"\\{}", &share[4..]).into(),
        Some(on_drive) if on_drive.as_bytes().get(1) == Some(&b':') => on_drive.into(),
        _ => path,
    })
}

pub fn file_mode(_metadata: &Metadata) -> Option<u32> {
    None
}

/// Only the owner's permission to write has an equivalent.
pub fn set_file_mode(file: &File, mode: u32) -> io::Result<()> {
    let mut permissions = file.metadata()?.permissions();
    permissions.set_readonly(mode & 0o200 == 0);
    file.set_permissions(permissions)
}

pub fn change_time(_metadata: &Metadata) -> Option<(i64, i64)> {
    None
}

pub fn user_id() -> Option<u32> {
    None
}

pub fn file_owner(_metadata: &Metadata) -> Option<(u32, u32)> {
    None
}

pub fn is_foreign_to_root(_path: &Path) -> bool {
    false
}

pub fn create_directory(path: &Path, _mode: u32) -> io::Result<()> {
    std::fs::create_dir_all(path)
}

pub fn restore_access(_path: &Path, _previous: &Metadata, _restores_mode: bool) {}

/// Keys arrive, and output is read, as the escape sequences of a Unix terminal.
pub struct RawMode {
    input: CONSOLE_MODE,
    /// Absent if standard output is redirected.
    output: Option<CONSOLE_MODE>,
}

impl RawMode {
    pub fn begin() -> Option<RawMode> {
        let input = console_mode(&io::stdin())?;
        let cooked = ENABLE_ECHO_INPUT | ENABLE_LINE_INPUT | ENABLE_PROCESSED_INPUT;
        set_console_mode(&io::stdin(), input & !cooked | ENABLE_VIRTUAL_TERMINAL_INPUT).then_some(())?;
        let output = console_mode(&io::stdout());
        if let Some(mode) = output {
            let sequences = ENABLE_PROCESSED_OUTPUT | ENABLE_VIRTUAL_TERMINAL_PROCESSING | DISABLE_NEWLINE_AUTO_RETURN;
            set_console_mode(&io::stdout(), mode | sequences);
        }
        IS_RAW.store(true, Ordering::Relaxed);
        Some(RawMode { input, output })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        IS_RAW.store(false, Ordering::Relaxed);
        set_console_mode(&io::stdin(), self.input);
        if let Some(mode) = self.output {
            set_console_mode(&io::stdout(), mode);
        }
    }
}

fn console_mode(stream: &impl AsRawHandle) -> Option<CONSOLE_MODE> {
    let mut mode = 0;
    // SAFETY: the call writes only to `mode`, and fails for a handle that is no console.
    (unsafe { GetConsoleMode(stream.as_raw_handle(), &mut mode) } != 0).then_some(mode)
}

fn set_console_mode(stream: &impl AsRawHandle, mode: CONSOLE_MODE) -> bool {
    // SAFETY: the call fails for a handle that is no console.
    unsafe { SetConsoleMode(stream.as_raw_handle(), mode) != 0 }
}

/// Returns nothing, because the metadata of a handle does not distinguish a file from a pipe.
pub fn redirected_input() -> Option<File> {
    None
}

pub fn read_at(mut file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let position = file.stream_position()?;
    let length = file.seek_read(buffer, offset)?;
    file.seek(SeekFrom::Start(position))?;
    Ok(length)
}

/// The standard library takes Ctrl-Z for the end of the input. In raw mode it is a key like any other.
pub fn read_input(buffer: &mut [u8]) -> io::Result<usize> {
    match (io::stdin().read(buffer)?, buffer.first_mut()) {
        (0, Some(first)) if IS_RAW.load(Ordering::Relaxed) => {
            *first = CTRL_Z;
            Ok(1)
        }
        (n_bytes, _) => Ok(n_bytes),
    }
}

pub fn stream_output(output: impl Write + IsTerminal) -> impl Write {
    ConsoleText { is_console: output.is_terminal(), output, unfinished: Vec::new() }
}

/// A console refuses bytes that are not UTF-8, so it gets U+FFFD for them. Files and pipes get all bytes as they are.
struct ConsoleText<W> {
    output: W,
    is_console: bool,
    /// The first bytes of a character whose rest is still to come.
    unfinished: Vec<u8>,
}

impl<W: Write> Write for ConsoleText<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_console {
            return self.output.write(bytes);
        }
        let mut text = [&self.unfinished, bytes].concat();
        let tail = text.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
        let is_unfinished = std::str::from_utf8(tail).is_err_and(|error| error.error_len().is_none());
        self.unfinished = text.split_off(text.len() - if is_unfinished { tail.len() } else { 0 });
        self.output.write_all(String::from_utf8_lossy(&text).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

pub fn window_changes() -> impl Stream<Item = ()> {
    stream::unfold((), |()| async {
        #[allow(clippy::disallowed_methods, reason = "this polls the terminal, not the cluster")]
        tokio::time::sleep(SIZE_POLL_INTERVAL).await;
        Some(((), ()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_console_gets_whole_characters_and_no_invalid_bytes() {
        let mut console = ConsoleText { output: Vec::new(), is_console: true, unfinished: Vec::new() };
        for part in [&b"a\xe2\x82"[..], b"\xac\xff", b"b"] {
            console.write_all(part).unwrap();
        }
        assert_eq!(String::from_utf8(console.output).unwrap(), "a€\u{fffd}b");
    }

    #[test]
    fn a_canonical_path_begins_with_its_drive() {
        let path = canonical(&env::temp_dir()).unwrap();
        assert_eq!(path.to_str().unwrap().get(1..3), Some(r":\"));
    }
}

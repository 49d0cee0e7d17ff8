//! The client on Linux and macOS.

use std::{
    fs::{DirBuilder, File, Metadata, Permissions},
    io::{self, IsTerminal, Read, Write},
    os::{
        fd::AsFd,
        unix::{
            fs::{DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
            process::CommandExt,
        },
    },
    path::{Path, PathBuf},
    process::Command,
};

use copepod_base::task;
use futures::{Stream, stream};
use jiff::tz::TimeZone;
use nix::sys::{
    signal::{SigHandler, Signal, raise},
    termios::{SetArg, Termios, cfmakeraw, tcgetattr, tcsetattr},
};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::error::{CliResult, ErrorContext};

/// For every command but a daemon: it ends in silence when nobody reads its output.
pub fn prepare_process() {
    super::sigpipe::install_handler();
}

pub fn allow_many_connections() {
    super::fd_limit::raise_limit();
}

/// A token that is cancelled on SIGTERM or SIGINT.
pub fn stop_on_signal() -> CancellationToken {
    let stop = CancellationToken::new();
    for kind in [SignalKind::terminate(), SignalKind::interrupt()] {
        let stop = stop.clone();
        if let Ok(mut signals) = signal(kind) {
            task::essential_until_done("stop signal", async move {
                signals.recv().await;
                stop.cancel();
            });
        }
    }
    stop
}

/// Prints a notice when Ctrl-C ends the process.
///
/// The process still dies of the signal, because a shell continues its script after a command that only exits with 130.
pub fn print_on_interrupt(notice: String) {
    if !has_default_action(Signal::SIGINT) {
        return;
    }
    let Ok(mut interrupts) = signal(SignalKind::interrupt()) else { return };

    task::essential_until_done("interrupt notice", async move {
        if interrupts.recv().await.is_some() {
            let _ = writeln!(io::stderr(), "{notice}");
            // SAFETY: the default action runs no code in this process.
            let _ = unsafe { nix::sys::signal::signal(Signal::SIGINT, SigHandler::SigDfl) };
            let _ = raise(Signal::SIGINT);
        }
    });
}

/// Returns false if a signal is handled or ignored. A script's background commands ignore SIGINT.
fn has_default_action(kind: Signal) -> bool {
    // SAFETY: all zeros are a valid `sigaction`, and without a new action the call only reads the current one.
    unsafe {
        let mut action: nix::libc::sigaction = std::mem::zeroed();
        nix::libc::sigaction(kind as i32, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == nix::libc::SIG_DFL
    }
}

/// Runs a command in place of this process, with its streams, signals and exit status. Returns only if that fails.
pub fn replace_process(mut command: Command) -> io::Error {
    command.exec()
}

/// Returns the command that opens a file. `editor` is a line for the shell, such as `code --wait`.
pub fn editor_command(editor: &str, file: &Path) -> Command {
    let mut command = Command::new("/bin/sh");
    command.arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(file);
    command
}

pub fn host_name() -> CliResult<String> {
    let name = nix::unistd::gethostname().context("failed to read the hostname")?;
    Ok(name.to_string_lossy().to_lowercase())
}

pub fn home_directory() -> Option<PathBuf> {
    std::env::var_os("HOME").filter(|home| !home.is_empty()).map(PathBuf::from)
}

pub fn system_zone() -> Option<TimeZone> {
    TimeZone::tzif("Local", &std::fs::read("/etc/localtime").ok()?).ok()
}

/// The absolute path without links, in a form that people and other programs read.
pub fn canonical(path: &Path) -> io::Result<PathBuf> {
    path.canonicalize()
}

/// `None` on a system whose files have no mode.
pub fn file_mode(metadata: &Metadata) -> Option<u32> {
    Some(metadata.mode())
}

pub fn set_file_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

/// Returns when the content or the attributes of a file last changed, in seconds and nanoseconds.
pub fn change_time(metadata: &Metadata) -> Option<(i64, i64)> {
    Some((metadata.ctime(), metadata.ctime_nsec()))
}

pub fn user_id() -> Option<u32> {
    Some(nix::unistd::geteuid().as_raw())
}

/// Returns the UID and GID of a file.
pub fn file_owner(metadata: &Metadata) -> Option<(u32, u32)> {
    Some((metadata.uid(), metadata.gid()))
}

/// Returns whether this process is root's, while the path or its nearest existing ancestor belongs to another user.
pub fn is_foreign_to_root(path: &Path) -> bool {
    nix::unistd::geteuid().is_root()
        && path.ancestors().find_map(|it| it.metadata().ok()).is_some_and(|nearest| nearest.uid() != 0)
}

/// Creates a directory and its missing parents, with this mode less the umask.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)
}

/// Gives a file that was just replaced its previous owner, and optionally its mode, as far as this user may do that.
pub fn restore_access(path: &Path, previous: &Metadata, restores_mode: bool) {
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    let Ok(file) = File::options().read(true).custom_flags(flags).open(path) else { return };

    // With another owner or group, the previous mode would give access to other users.
    if fchown(&file, Some(previous.uid()), Some(previous.gid())).is_ok() && restores_mode {
        let _ = file.set_permissions(previous.permissions());
    }
}

/// Raw mode of the terminal, which passes on every key. Dropping it restores the terminal.
pub struct RawMode(Termios);

impl RawMode {
    /// `None` if standard input is no terminal.
    pub fn begin() -> Option<RawMode> {
        let stdin = io::stdin();
        if !stdin.is_terminal() {
            return None;
        }
        let before = tcgetattr(stdin.as_fd()).ok()?;
        let mut raw = before.clone();
        cfmakeraw(&mut raw);
        tcsetattr(stdin.as_fd(), SetArg::TCSANOW, &raw).ok()?;
        Some(RawMode(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin().as_fd(), SetArg::TCSANOW, &self.0);
    }
}

/// Reads standard input, also in raw mode.
pub fn read_input(buffer: &mut [u8]) -> io::Result<usize> {
    io::stdin().read(buffer)
}

/// Returns standard input unless it is a device, such as a terminal or `/dev/null`.
pub fn redirected_input() -> Option<File> {
    let file = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    (!file.metadata().ok()?.file_type().is_char_device()).then_some(file)
}

/// Reads from a file without moving its offset, which other processes may share.
pub fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    file.read_at(buffer, offset)
}

/// Standard output or standard error, for bytes that need not be text.
pub fn stream_output(output: impl Write + IsTerminal) -> impl Write {
    output
}

/// Yields whenever the terminal's size may have changed.
pub fn window_changes() -> impl Stream<Item = ()> {
    let mut changes = signal(SignalKind::window_change()).ok();
    stream::poll_fn(move |context| changes.as_mut().map_or(None.into(), |changes| changes.poll_recv(context)))
}

//! Creates containers and commands in them with libcontainer, and keeps their state.

use std::{
    fs::{self, File},
    io::Read,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    path::{Path, PathBuf},
    time::Instant,
};

use copepod_api::{Timestamp, error_chain};
use copepod_base::{Durability, replace_file};
use libcontainer::{
    container::{Container, builder::ContainerBuilder},
    syscall::syscall::SyscallType,
};
use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    unistd::pipe2,
};

use super::{
    attach,
    confinement::ProcessConfinement,
    dev_mount,
    exec::{ConsoleSocket, ExecMode, ExecTarget, OciProcess},
    logs::{ContainerLog, LogLineBuffer},
    program, staged_mounts, stdio,
};
use crate::{
    ContainerState, Exit, StartError, State, cgroup, devices,
    shim::protocol::{ContainerStdio, PostCreateSetup},
};

/// How much output of a command is kept.
const EXEC_OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// A container of this shim.
pub struct ShimContainer {
    pub state: ContainerState,
    pub pipes: Vec<OutputPipe>,
    log: ContainerLog,
    /// OOM kills that the cgroup counted before this container started.
    oom_kills_before: u64,
    /// Connections that wait for its end.
    pub waiting: Vec<UnixStream>,
    /// The writing end of its input.
    pub stdin: Option<OwnedFd>,
    pub stdin_once: bool,
    /// The master of its terminal.
    pub terminal: Option<OwnedFd>,
    /// Its process waits to execute the program until a client attaches.
    held: Option<(Container, program::ExecReport)>,
}

pub struct OutputPipe {
    pub file: File,
    stream: LogLineBuffer,
}

/// A command running in a container.
pub struct SyncExec {
    pub pid: i32,
    /// The cgroup of its container.
    pub cgroup: String,
    pub output: Option<File>,
    pub said: Vec<u8>,
    pub deadline: Instant,
    pub exit: Option<i32>,
    pub client: UnixStream,
}

/// Runs `make`, in which libcontainer starts a process. libcontainer sets the OOM score that is meant for that process
/// (proc_pid_oom_score_adj(5)) on the shim as well, so it is restored afterwards: if the kernel killed the shim first,
/// the whole pod would end.
pub fn keep_oom_score<T>(make: impl FnOnce() -> T) -> T {
    const OWN: &str = "/proc/self/oom_score_adj";
    let score = fs::read_to_string(OWN);
    let made = make();
    let _ = score.and_then(|score| fs::write(OWN, score));
    made
}

/// Does what libcontainer does not, while the container's first process waits to execute its program.
fn run_post_create_setup(cgroup: &str, pid: i32, rest: &PostCreateSetup) -> Result<(), String> {
    if let Some(allowed) = &rest.devices {
        let restricted = cgroup::directories(cgroup).iter().try_for_each(|place| devices::restrict(place, allowed));
        restricted.map_err(|error| format!("restricting the container's device access: {error}"))?;
    }
    cgroup::limit_huge_pages(cgroup, &rest.huge_pages).map_err(|error| format!("setting huge page limits: {error}"))?;
    stdio::chown_stdio(pid, rest.user)
        .map_err(|error| format!("setting the owner of the container's output: {error}"))?;
    let Some(over) = &rest.dev else { return Ok(()) };
    dev_mount::mount(pid, over)
        .map_err(|error| format!("volumeMounts: {} over /dev: {error}", over.mount.source.display()))
}

/// The directory of libcontainer's state.
pub fn libcontainer_root(directory: &Path) -> PathBuf {
    directory.join("oci")
}

pub fn state_path(directory: &Path, id: &str) -> PathBuf {
    directory.join("containers").join(format!("{id}.json"))
}

impl ShimContainer {
    pub fn start(
        directory: &Path,
        mut state: ContainerState,
        bundle: &Path,
        log_path: &Path,
        streams: ContainerStdio,
        rest: &PostCreateSetup,
    ) -> Result<ShimContainer, StartError> {
        let create = |error: &dyn std::fmt::Display| StartError::Create(error.to_string());
        let mut log =
            ContainerLog::open(log_path).map_err(|error| create(&format!("{}: {error}", log_path.display())))?;
        let io = PendingStdio::new(directory, streams).map_err(|error| create(&error))?;
        let told = ShimLogMark::begin(directory);
        let (confinement, bundle) = ProcessConfinement::split_bundle(bundle).map_err(|error| create(&error))?;
        let (executor, report) = program::reporting_executor(confinement, rest.init).map_err(|error| create(&error))?;
        let builder = ContainerBuilder::new(state.id.clone(), SyscallType::default())
            .with_executor(executor)
            .with_root_path(libcontainer_root(directory))
            .map_err(|error| create(&error))?;
        let (builder, io) = io.pass_to(builder);
        let staged = staged_mounts::stage(directory, &bundle, rest).map_err(|error| create(&error))?;
        let made = keep_oom_score(|| builder.as_init(bundle).with_systemd(false).with_detach(true).build());
        drop(staged);
        let mut container = match made {
            Ok((container, _)) => container,
            Err(error) => {
                remove_files(directory, &state.id);
                let _ = cgroup::remove(&state.cgroup);
                return Err(start_error(&error, &told));
            }
        };
        let pid = container.pid().map(|pid| pid.as_raw()).unwrap_or_default();
        let kept = match run_post_create_setup(&state.cgroup, pid, rest).and_then(|()| io.kept()) {
            Ok(kept) => kept,
            Err(error) => {
                let _ = container.delete(true);
                remove_files(directory, &state.id);
                return Err(StartError::Create(error));
            }
        };
        let oom_kills_before = cgroup::oom_kills(&state.cgroup);
        state.state = State::Running { pid, since: Timestamp::now() };
        let held = match streams.awaits_attach {
            true => Some((container, report)),
            false => {
                let failure = match container.start() {
                    Ok(()) => report.failure().map(|failure| {
                        let line = format!("{failure}\n");
                        let _ = LogLineBuffer::new("stderr").take(line.as_bytes(), Timestamp::now(), &mut log);
                        StartError::Run(failure)
                    }),
                    Err(error) => Some(start_error(&error, &told)),
                };
                if let Some(failure) = failure {
                    let _ = container.delete(true);
                    remove_files(directory, &state.id);
                    return Err(failure);
                }
                None
            }
        };
        save(directory, &state).map_err(|error| create(&error))?;
        let ShimStdio { pipes, stdin, terminal } = kept;
        let stdin_once = streams.stdin_once;
        let waiting = Vec::new();
        Ok(ShimContainer { state, pipes, log, oom_kills_before, waiting, stdin, stdin_once, terminal, held })
    }

    /// Starts the program if it has waited for a client, and returns whether it has. If the program cannot be executed,
    /// the container fails, and the reason is its output.
    pub fn release(&mut self, tell: impl FnOnce(&'static str, &[u8])) -> Result<bool, String> {
        let Some((mut container, report)) = self.held.take() else { return Ok(false) };
        container.start().map_err(|error| format!("starting the program: {}", error_chain(&error)))?;
        if let Some(failure) = report.failure() {
            let (stream, line_end) = if self.terminal.is_some() { ("stdout", "\r\n") } else { ("stderr", "\n") };
            let line = format!("the command did not start: {failure}{line_end}");
            let _ = LogLineBuffer::new(stream).take(line.as_bytes(), Timestamp::now(), &mut self.log);
            tell(stream, line.as_bytes());
        }
        Ok(true)
    }

    pub fn pid(&self) -> Option<i32> {
        match self.state.state {
            State::Running { pid, .. } => Some(pid),
            State::Exited(_) => None,
        }
    }

    /// The target for commands, if the container runs.
    pub fn running(&self, first_user: Option<u32>) -> Option<ExecTarget<'_>> {
        Some(ExecTarget { id: &self.state.id, pid: self.pid()?, cgroup: &self.state.cgroup, first_user })
    }

    /// Reads the available data of a pipe for the log and for attached clients, and drops the pipe at its end. If the
    /// log cannot be written (a full disk), its data is lost: that must not block the program.
    ///
    /// If this were inlined, the buffer would be part of the main loop's stack frame. In a frame of its own, the buffer
    /// reuses the pages that starting a container has already made resident.
    #[inline(never)]
    pub fn read(&mut self, place: usize, mut tell: impl FnMut(&'static str, &[u8])) {
        let mut buffer = [0; 32 * 1024];
        let pipe = &mut self.pipes[place];
        match pipe.file.read(&mut buffer) {
            Ok(n @ 1..) => {
                let _ = pipe.stream.take(&buffer[..n], Timestamp::now(), &mut self.log);
                tell(pipe.stream.name, &buffer[..n]);
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => (),
            // A terminal ends with an error.
            Ok(0) | Err(_) => {
                let _ = pipe.stream.end(Timestamp::now(), &mut self.log);
                self.pipes.remove(place);
            }
        }
    }

    /// Reads what is left in the pipes after the process has ended. Other processes may keep them open, so this does
    /// not wait for their end.
    fn read_rest(&mut self, mut tell: impl FnMut(&'static str, &[u8])) {
        for place in (0..self.pipes.len()).rev() {
            let mut buffer = [0; 32 * 1024];
            let Some(pipe) = self.pipes.get_mut(place) else { continue };
            while let Ok(n) = pipe.file.read(&mut buffer) {
                if n == 0 {
                    break;
                }
                let _ = pipe.stream.take(&buffer[..n], Timestamp::now(), &mut self.log);
                tell(pipe.stream.name, &buffer[..n]);
            }
            let _ = pipe.stream.end(Timestamp::now(), &mut self.log);
        }
        self.pipes.clear();
        (self.stdin, self.terminal) = (None, None);
    }

    pub fn ended(
        &mut self,
        directory: &Path,
        code: i32,
        signal: Option<i32>,
        tell: impl FnMut(&'static str, &[u8]),
    ) -> Exit {
        // All processes of a container end with its first one, also if it has no PID namespace of its own.
        for pid in cgroup::processes(&self.state.cgroup) {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
        }
        self.read_rest(tell);
        let started_at = match &self.state.state {
            State::Running { since, .. } => Some(*since),
            State::Exited(exit) => exit.started_at,
        };
        let oom_killed = cgroup::oom_kills(&self.state.cgroup) > self.oom_kills_before;
        let exit = Exit { code, signal, oom_killed, started_at, finished_at: Timestamp::now() };
        self.state.state = State::Exited(exit.clone());
        let _ = save(directory, &self.state);
        exit
    }

    /// Removes all of an ended container except its log. libcontainer's own deletion does the same, but reads the
    /// machine's table of mounts once per cgroup controller first.
    pub fn remove(&self, directory: &Path) -> Result<(), String> {
        remove_files(directory, &self.state.id);
        cgroup::remove(&self.state.cgroup).map_err(|error| format!("the cgroup {}: {error}", self.state.cgroup))
    }
}

/// Starts a command in a running container. Stdout and stderr share one pipe.
pub fn exec(
    directory: &Path,
    of: ExecTarget<'_>,
    command: Vec<String>,
    deadline: Instant,
    client: UnixStream,
) -> Result<SyncExec, (String, UnixStream)> {
    let started = (|| {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let (output, out) = pipe().map_err(|error| text(&error))?;
        let err = out.try_clone().map_err(|error| text(&error))?;
        let nothing = File::open("/dev/null").map_err(|error| text(&error))?;
        let (process, builder) = OciProcess::write(directory, of, command, ExecMode::Timed, None)?;
        let pid = process.run(builder.with_stdin(nothing).with_stdout(out).with_stderr(err))?;
        Ok((pid.as_raw(), output))
    })();
    match started {
        Ok((pid, output)) => Ok(SyncExec {
            pid,
            cgroup: of.cgroup.to_owned(),
            output: Some(output),
            said: Vec::new(),
            deadline,
            exit: None,
            client,
        }),
        Err(error) => Err((error, client)),
    }
}

impl SyncExec {
    pub fn read(&mut self) {
        let mut buffer = [0; 4096];
        let Some(output) = &mut self.output else { return };
        match output.read(&mut buffer) {
            Ok(0) => self.output = None,
            Ok(n) => {
                let room = EXEC_OUTPUT_BYTES_MAX.saturating_sub(self.said.len());
                self.said.extend_from_slice(&buffer[..n.min(room)]);
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => (),
            Err(_) => self.output = None,
        }
    }

    /// Reads what is in the pipe. A child that the command left behind may keep it open, so this does not wait for its
    /// end.
    pub fn read_rest(&mut self) {
        let mut before = usize::MAX;
        while self.output.is_some() && before != self.said.len() {
            before = self.said.len();
            self.read();
        }
    }
}

/// The streams for a container that is about to be created.
enum PendingStdio {
    Pipes { given: [OwnedFd; 3], kept: ShimStdio },
    Terminal(ConsoleSocket),
}

/// The shim's ends of them.
struct ShimStdio {
    pipes: Vec<OutputPipe>,
    stdin: Option<OwnedFd>,
    terminal: Option<OwnedFd>,
}

impl PendingStdio {
    fn new(directory: &Path, streams: ContainerStdio) -> Result<PendingStdio, String> {
        if streams.tty {
            return ConsoleSocket::bind(directory).map(PendingStdio::Terminal);
        }
        let made = || -> std::io::Result<PendingStdio> {
            let (stdout, out) = pipe()?;
            let (stderr, err) = pipe()?;
            let (input, stdin) = attach::open_stdin(streams.stdin)?;
            let pipes = vec![
                OutputPipe { file: stdout, stream: LogLineBuffer::new("stdout") },
                OutputPipe { file: stderr, stream: LogLineBuffer::new("stderr") },
            ];
            Ok(PendingStdio::Pipes { given: [input, out, err], kept: ShimStdio { pipes, stdin, terminal: None } })
        };
        made().map_err(|error| error.to_string())
    }

    fn pass_to(self, builder: ContainerBuilder) -> (ContainerBuilder, CreatedStdio) {
        match self {
            PendingStdio::Pipes { given: [input, out, err], kept } => {
                (builder.with_stdin(input).with_stdout(out).with_stderr(err), CreatedStdio::Pipes(kept))
            }
            PendingStdio::Terminal(console) => {
                (builder.with_console_socket(Some(&console.path)), CreatedStdio::Terminal(console))
            }
        }
    }
}

/// The streams of a container after its creation.
enum CreatedStdio {
    Pipes(ShimStdio),
    Terminal(ConsoleSocket),
}

impl CreatedStdio {
    fn kept(self) -> Result<ShimStdio, String> {
        match self {
            CreatedStdio::Pipes(kept) => Ok(kept),
            CreatedStdio::Terminal(console) => {
                let master = console.master()?;
                let made = || -> std::io::Result<ShimStdio> {
                    fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
                    let pipes =
                        vec![OutputPipe { file: master.try_clone()?.into(), stream: LogLineBuffer::new("stdout") }];
                    Ok(ShimStdio { pipes, stdin: None, terminal: Some(master) })
                };
                made().map_err(|error| format!("the terminal: {error}"))
            }
        }
    }
}

/// The reading end is non-blocking. Both ends are close-on-exec.
fn pipe() -> std::io::Result<(File, OwnedFd)> {
    let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
    fcntl(reader.as_fd(), FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok((File::from(reader), writer))
}

fn save(directory: &Path, state: &ContainerState) -> std::io::Result<()> {
    let path = state_path(directory, &state.id);
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    replace_file(&path, &serde_json::to_vec(state)?, Durability::Processes)
}

fn remove_files(directory: &Path, id: &str) {
    let _ = copepod_base::removal::remove_tree(&libcontainer_root(directory).join(id));
    let _ = copepod_base::removal::remove_tree(&directory.join("bundles").join(id));
    let _ = fs::remove_file(state_path(directory, id));
}

/// A position in the shim's log, to which processes write that are about to become containers.
struct ShimLogMark {
    path: PathBuf,
    before: usize,
}

impl ShimLogMark {
    fn begin(directory: &Path) -> ShimLogMark {
        let path = directory.join("shim.log");
        let before = fs::metadata(&path).map_or(0, |file| file.len() as usize);
        ShimLogMark { path, before }
    }

    /// The first error since then. Those after it only repeat that something failed.
    fn first(&self) -> Option<String> {
        let text = fs::read(&self.path).ok()?;
        let text = String::from_utf8_lossy(text.get(self.before..)?).into_owned();
        Some(text.lines().find_map(|line| line.trim().strip_prefix("ERROR "))?.to_owned())
    }
}

/// A failure of ours or of the machine. A command that cannot be run is in the `ExecReport` instead.
fn start_error(error: &dyn std::error::Error, told: &ShimLogMark) -> StartError {
    StartError::Create(match told.first() {
        Some(first) => format!("{} ({first})", error_chain(error)),
        None => error_chain(error),
    })
}

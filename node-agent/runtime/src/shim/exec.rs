//! Commands with attached streams. The shim starts them, sends the ends of their pipes or of their terminal to the
//! client, and reports their exit code. The data never passes through the shim, so it cannot block the shim's one
//! thread.

use std::{
    fs,
    io::IoSliceMut,
    os::{
        fd::{AsFd, AsRawFd, FromRawFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::{
    error_chain,
    json::{self, set_field},
};
use libcontainer::{container::builder::ContainerBuilder, syscall::syscall::SyscallType};
use nix::{
    sys::socket::{ControlMessageOwned, MsgFlags, UnixAddr, recvmsg},
    unistd::pipe2,
};
use serde_json::{Value, json};

use super::{
    attach,
    confinement::ProcessConfinement,
    containers::{keep_oom_score, libcontainer_root},
    executor::ConfinedExecutor,
};
use crate::{CommandUser, cgroup, oci::DEFAULT_TERM, shim::protocol::StdioRole};

/// A process with a terminal connects before libcontainer reports that it runs, so this limit is only for errors.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A command with a client that holds its streams.
pub struct StreamingExec {
    pub pid: i32,
    pub client: UnixStream,
}

/// The client's ends of the streams, with their roles.
pub type StdioDescriptors = Vec<(StdioRole, OwnedFd)>;

/// Starts a command in a running container.
pub fn start(
    directory: &Path,
    of: ExecTarget<'_>,
    command: Vec<String>,
    stdin: bool,
    tty: bool,
    user: Option<&CommandUser>,
) -> Result<(i32, StdioDescriptors), String> {
    let (process, builder) = OciProcess::write(directory, of, command, ExecMode::Streaming { tty }, user)?;
    let (builder, mut ends, console) = if tty {
        let console = ConsoleSocket::bind(directory)?;
        (builder.with_console_socket(Some(&console.path)), Vec::new(), Some(console))
    } else {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let (stdout, out) = pipe().map_err(|error| text(&error))?;
        let (stderr, err) = pipe().map_err(|error| text(&error))?;
        let mut ends = vec![(StdioRole::Stdout, stdout), (StdioRole::Stderr, stderr)];
        let (input, kept) = attach::open_stdin(stdin).map_err(|error| text(&error))?;
        ends.extend(kept.map(|stdin| (StdioRole::Stdin, stdin)));
        (builder.with_stdin(input).with_stdout(out).with_stderr(err), ends, None)
    };
    let pid = process.run(builder)?;
    if let Some(console) = console {
        ends.push((StdioRole::Terminal, console.master()?));
    }
    Ok((pid.as_raw(), ends))
}

pub fn pipe() -> nix::Result<(OwnedFd, OwnedFd)> {
    pipe2(nix::fcntl::OFlag::O_CLOEXEC)
}

/// The container in which a command runs.
#[derive(Clone, Copy)]
pub struct ExecTarget<'a> {
    pub id: &'a str,
    pub pid: i32,
    pub cgroup: &'a str,
    /// The machine's uid of the container's root, if it has a user namespace.
    pub first_user: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ExecMode {
    /// A probe or a hook, which is killed when its time is up.
    Timed,
    Streaming {
        tty: bool,
    },
}

/// The OCI process of a command: that of the container, with other arguments.
pub struct OciProcess {
    path: PathBuf,
    /// The cgroup of the container's process relative to the container's, if it has moved: a cgroup with children
    /// cannot have processes of its own.
    sub_cgroup: Option<String>,
}

impl OciProcess {
    pub fn write(
        directory: &Path,
        of: ExecTarget<'_>,
        command: Vec<String>,
        mode: ExecMode,
        user: Option<&CommandUser>,
    ) -> Result<(OciProcess, ContainerBuilder), String> {
        let tty = mode == ExecMode::Streaming { tty: true };
        let bundle = directory.join("bundles").join(of.id);
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", bundle.display());
        let text = fs::read(bundle.join("config.json")).map_err(|error| failed(&error))?;
        let mut config: Value = serde_json::from_slice(&text).map_err(|error| failed(&error))?;
        if let Some(user) = user {
            set_user(&mut config, user);
        }
        let confinement = ProcessConfinement::take(&bundle, &mut config).map_err(|error| failed(&error))?;
        let mut process = json::take(&mut config, "process");
        set_field(&mut process, ["args"], command.into());
        set_field(&mut process, ["terminal"], tty.into());
        if tty && let Some(env) = json::find_mut(&mut process, "env").and_then(Value::as_array_mut) {
            let is_said = env.iter().any(|line| line.as_str().is_some_and(|line| line.starts_with("TERM=")));
            if !is_said {
                env.push(DEFAULT_TERM.into());
            }
        }
        let confined = ConfinedExecutor::take(&mut process, confinement, of, mode == ExecMode::Timed);
        let confined = confined.map_err(|error| failed(&error))?;
        let builder = ContainerBuilder::new(of.id.to_owned(), SyscallType::default())
            .with_root_path(libcontainer_root(directory))
            .map_err(|error| error.to_string())?
            .with_executor(confined);
        let path = bundle.join("process.json");
        fs::write(&path, process.to_string()).map_err(|error| failed(&error))?;
        Ok((OciProcess { path, sub_cgroup: cgroup::sub_cgroup_of(of.cgroup, of.pid) }, builder))
    }

    pub fn run(&self, builder: ContainerBuilder) -> Result<nix::unistd::Pid, String> {
        let tenant = builder.as_tenant().with_process(Some(&self.path)).with_detach(true);
        let tenant = tenant.with_sub_cgroup(self.sub_cgroup.clone());
        let (pid, _) = keep_oom_score(|| tenant.build()).map_err(|error| error_chain(&error).trim_end().to_owned())?;
        Ok(pid)
    }
}

/// Changes an OCI configuration to what the container would have with this user. Its bounding set stays.
fn set_user(config: &mut Value, user: &CommandUser) {
    let CommandUser { ids, home } = user;
    set_field(config, ["process", "user"], json!({"uid": ids.uid, "gid": ids.gid, "additionalGids": ids.groups}));

    let capabilities = if ids.uid == 0 { json::at(config, "process.capabilities.bounding").clone() } else { json!([]) };
    for set in ["effective", "permitted"] {
        set_field(config, ["process", "capabilities", set], capabilities.clone());
    }

    if let Some(home) = home
        && let Some(Value::Array(env)) = json::find_mut(config, "process.env")
    {
        env.retain(|line| !json::text(line).starts_with("HOME="));
        env.push(format!("HOME={home}").into());
    }
}

impl Drop for OciProcess {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// The console socket, to which a process that has a terminal sends its master. The terminal is created inside the
/// container.
pub struct ConsoleSocket {
    pub path: PathBuf,
    listener: UnixListener,
}

impl ConsoleSocket {
    pub fn bind(directory: &Path) -> Result<ConsoleSocket, String> {
        let path = directory.join("console.sock");
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(ConsoleSocket { path, listener })
    }

    pub fn master(&self) -> Result<OwnedFd, String> {
        let failed = |error: &dyn std::fmt::Display| format!("the process did not send its terminal: {error}");
        self.listener.set_nonblocking(true).map_err(|error| failed(&error))?;
        let (stream, _) = self.listener.accept().map_err(|error| failed(&error))?;
        stream.set_read_timeout(Some(CONSOLE_TIMEOUT)).map_err(|error| failed(&error))?;
        receive(&stream).map_err(|error| failed(&error))
    }
}

impl Drop for ConsoleSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Receives one descriptor from a socket.
fn receive(stream: &UnixStream) -> Result<OwnedFd, nix::errno::Errno> {
    let mut name = [0; 64];
    let mut parts = [IoSliceMut::new(&mut name)];
    let mut space = nix::cmsg_space!([std::os::fd::RawFd; 1]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<UnixAddr>(stream.as_fd().as_raw_fd(), &mut parts, Some(&mut space), flags)?;
    let descriptor = message.cmsgs()?.find_map(|part| match part {
        ControlMessageOwned::ScmRights(descriptors) => descriptors.first().copied(),
        _ => None,
    });
    let descriptor = descriptor.ok_or(nix::errno::Errno::EBADMSG)?;
    // SAFETY: the kernel has just created this descriptor for us, and nothing else uses it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

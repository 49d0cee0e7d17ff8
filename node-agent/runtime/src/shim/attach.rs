//! Clients that are attached to a container's streams.
//!
//! The output of a container goes to its log and, as it comes, to a pipe for each client. A full pipe blocks the
//! container, as a terminal would, but not for long: a client that does not read for some seconds is disconnected.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    time::{Duration, Instant},
};

use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    poll::{PollFd, PollFlags, PollTimeout, poll},
    unistd::pipe2,
};

use super::{
    containers::ShimContainer,
    exec::{StdioDescriptors, pipe},
};
use crate::shim::protocol::StdioRole;

/// The most clients of all containers of a pod.
pub const ATTACHED_MAX: usize = 16;

/// How long a client that does not read may block a container.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client whose input has ended stays attached to a container whose input stays open, for the answer to its
/// last words.
const LINGER: Duration = Duration::from_millis(500);

/// An attached client.
pub struct AttachedClient {
    pub id: String,
    /// The client shuts it down for writing when its input ends, and closes it when it leaves. It gets the container's
    /// exit code.
    pub client: UnixStream,
    pub has_stdin: bool,
    /// The client's input has ended.
    pub is_input_closed: bool,
    /// The container does not learn of that end, so the client has nothing to wait for.
    leaves_with_input: bool,
    /// When such a client is told that it is done.
    pub detach_at: Option<Instant>,
    /// The container runs for this client, and waits for it however slowly it reads.
    pub may_stall: bool,
    pub outputs: Vec<ClientOutput>,
    /// The container's exit code. It is sent after all output.
    pub code: Option<i32>,
}

/// A pipe to a client, with the data that did not fit.
pub struct ClientOutput {
    name: &'static str,
    pub file: File,
    held: Vec<u8>,
    since: Instant,
}

impl AttachedClient {
    /// Creates the pipes for a client that reads the container's output and may write to its input.
    pub fn new(
        child: &ShimContainer,
        client: UnixStream,
        stdin: bool,
    ) -> Result<(AttachedClient, StdioDescriptors), (String, UnixStream)> {
        match ends(child, stdin) {
            Ok((outputs, ends)) => {
                let attached = AttachedClient {
                    id: child.state.id.clone(),
                    client,
                    has_stdin: stdin,
                    is_input_closed: false,
                    leaves_with_input: stdin && !child.stdin_once,
                    detach_at: None,
                    may_stall: false,
                    outputs,
                    code: None,
                };
                Ok((attached, ends))
            }
            Err(error) => Err((format!("attaching: {error}"), client)),
        }
    }

    /// Queues output of the container.
    pub fn take(&mut self, name: &str, bytes: &[u8]) {
        let now = Instant::now();
        for output in self.outputs.iter_mut().filter(|output| output.name == name) {
            if output.held.is_empty() {
                output.since = now;
            }
            output.held.extend_from_slice(bytes);
        }
        self.flush();
    }

    /// Writes as much as fits. A pipe that the client has closed is dropped.
    pub fn flush(&mut self) {
        self.outputs.retain_mut(|output| output.flush().is_ok() && !is_closed(&output.file));
    }

    /// Whether the container has to wait for this client.
    pub fn has_backlog(&self) -> bool {
        self.outputs.iter().any(ClientOutput::has_backlog)
    }

    /// When the client has blocked the container for too long.
    pub fn deadline(&self) -> Option<Instant> {
        let blocked = self.outputs.iter().filter(|output| output.has_backlog() && !self.may_stall);
        blocked.map(|output| output.since + STALL_TIMEOUT).min()
    }

    /// Records whether the client's input has ended.
    pub fn check_input_closed(&mut self) {
        let mut nothing = [0; 64];
        self.is_input_closed = match (&self.client).read(&mut nothing) {
            Ok(0) => true,
            Ok(_) => false,
            Err(error) => error.kind() != io::ErrorKind::WouldBlock,
        };
        self.detach_at = (self.is_input_closed && self.leaves_with_input).then(|| Instant::now() + LINGER);
    }

    /// Ends the attachment as a success, if the time for that has come.
    pub fn detach_if_due(&mut self, now: Instant) {
        if self.detach_at.take_if(|at| *at <= now).is_some() {
            self.code.get_or_insert(0);
        }
    }
}

impl ClientOutput {
    pub fn has_backlog(&self) -> bool {
        !self.held.is_empty()
    }

    fn flush(&mut self) -> io::Result<()> {
        while !self.held.is_empty() {
            match self.file.write(&self.held) {
                Ok(n_bytes) => {
                    self.held.drain(..n_bytes);
                    self.since = Instant::now();
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Whether the reading end of the pipe is closed.
fn is_closed(file: &File) -> bool {
    let mut polled = [PollFd::new(file.as_fd(), PollFlags::empty())];
    matches!(poll(&mut polled, PollTimeout::ZERO), Ok(n) if n > 0)
}

fn ends(child: &ShimContainer, stdin: bool) -> io::Result<(Vec<ClientOutput>, StdioDescriptors)> {
    let mut ends = Vec::new();
    let mut outputs = Vec::new();
    let mut output = |name: &'static str, end: StdioRole| -> io::Result<()> {
        let (reader, writer) = pipe2(OFlag::O_CLOEXEC)?;
        fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        outputs.push(ClientOutput { name, file: writer.into(), held: Vec::new(), since: Instant::now() });
        ends.push((end, reader));
        Ok(())
    };
    output("stdout", StdioRole::Stdout)?;
    if child.terminal.is_none() {
        output("stderr", StdioRole::Stderr)?;
    }
    match (&child.terminal, &child.stdin) {
        (Some(terminal), _) => ends.push((StdioRole::Console, terminal.as_fd().try_clone_to_owned()?)),
        (None, Some(input)) if stdin => ends.push((StdioRole::Stdin, input.as_fd().try_clone_to_owned()?)),
        _ => {}
    }
    Ok((outputs, ends))
}

/// The standard input of a container: `/dev/null`, or a pipe whose other end the shim keeps.
pub fn open_stdin(stdin: bool) -> io::Result<(OwnedFd, Option<OwnedFd>)> {
    if stdin {
        let (reader, writer) = pipe()?;
        return Ok((reader, Some(writer)));
    }
    Ok((File::open("/dev/null")?.into(), None))
}

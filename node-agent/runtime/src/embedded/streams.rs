//! Commands and terminals of the embedded runtime. The shim sends descriptors, and the agent reads and writes these.

use std::{
    io::{self, IoSliceMut, Read, Write},
    os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::future::BoxFuture;
use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    sys::socket::{ControlMessageOwned, MsgFlags, Shutdown, UnixAddr, recvmsg, shutdown},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf, unix::AsyncFd},
    net::{UnixStream, unix::pipe},
};

use super::{EmbeddedRuntime, RESPONSE_BYTES_MAX, SHIM_RESPONSE_TIMEOUT};
use crate::{
    AttachedProcess, RuntimeError, TerminalSize,
    shim::protocol::{ShimRequest, ShimResponse, StdioRole},
};

/// The most descriptors in one response.
const DESCRIPTORS_MAX: usize = 4;

/// The capacity of a pipe that carries much data. With the usual 64 KiB, the agent and the process wake each other
/// several times for each message.
const PIPE_BYTES: i32 = 512 << 10;

/// How much data passes through a pipe before it is enlarged.
const GROW_AFTER_BYTES: usize = 1 << 20;

/// A terminal returns little at a time, and each read first zeroes this much.
const TERMINAL_READ_BYTES: usize = 8 << 10;

impl EmbeddedRuntime {
    pub(super) async fn opened(&self, sandbox: &str, request: &ShimRequest) -> Result<AttachedProcess, RuntimeError> {
        let stream = self.send_request(sandbox, request).await?.into_inner();
        let opened = tokio::time::timeout(SHIM_RESPONSE_TIMEOUT, open(stream)).await;
        opened.map_err(|_| RuntimeError(format!("the shim of {sandbox} is not responding")))?
    }
}

/// Receives the descriptors from the shim. The exit code comes later, on the same connection.
async fn open(stream: UnixStream) -> Result<AttachedProcess, RuntimeError> {
    let broken = |error: io::Error| RuntimeError(format!("the shim is not responding: {error}"));
    let mut heard = Vec::new();
    let mut descriptors = Vec::new();
    while !heard.contains(&b'\n') && (heard.len() as u64) < RESPONSE_BYTES_MAX {
        let n_bytes = stream
            .async_io(Interest::READABLE, || receive(&stream, &mut heard, &mut descriptors))
            .await
            .map_err(broken)?;
        if n_bytes == 0 {
            return Err("the shim has exited".into());
        }
    }
    let end = heard.iter().position(|byte| *byte == b'\n').map_or(heard.len(), |place| place + 1);
    let rest = heard.split_off(end);
    let ends = match parse_response(&heard)? {
        ShimResponse::Opened(ends) if ends.len() == descriptors.len() => ends,
        ShimResponse::Failed(error) => return Err(error.into()),
        other => return Err(format!("unexpected response from the shim: {other:?}").into()),
    };
    let stream = Arc::new(stream);
    let ended = ended(stream.clone(), rest);
    let mut process = AttachedProcess { stdin: None, stdout: None, stderr: None, resize: None, ended };
    for (end, descriptor) in ends.into_iter().zip(descriptors) {
        add_stream(&mut process, end, descriptor, &stream).map_err(broken)?;
    }
    Ok(process)
}

fn add_stream(
    process: &mut AttachedProcess,
    end: StdioRole,
    descriptor: OwnedFd,
    shim: &Arc<UnixStream>,
) -> io::Result<()> {
    match end {
        StdioRole::Stdin => {
            let pipe = pipe::Sender::from_owned_fd(descriptor)?;
            process.stdin = Some(Box::new(StdinPipe { pipe, growth: PipeGrowth::default(), shim: shim.clone() }));
        }
        StdioRole::Stdout => {
            let pipe = pipe::Receiver::from_owned_fd(descriptor)?;
            process.stdout = Some(Box::new(StdoutPipe { pipe, growth: PipeGrowth::default() }));
        }
        StdioRole::Stderr => process.stderr = Some(Box::new(pipe::Receiver::from_owned_fd(descriptor)?)),
        StdioRole::Terminal => {
            let terminal = Terminal::new(descriptor)?;
            let (writer, sized) = (terminal.clone(), terminal.clone());
            process.stdin = Some(Box::new(writer));
            process.stdout = Some(Box::new(terminal));
            process.resize = Some(Box::new(move |size| sized.resize(size)));
        }
        StdioRole::Console => {
            let terminal = Terminal::new(descriptor)?;
            let sized = terminal.clone();
            process.stdin = Some(Box::new(terminal));
            process.resize = Some(Box::new(move |size| sized.resize(size)));
        }
    }
    Ok(())
}

fn ended(stream: Arc<UnixStream>, mut heard: Vec<u8>) -> BoxFuture<'static, Result<i32, RuntimeError>> {
    Box::pin(async move {
        let lost = |error: io::Error| RuntimeError(format!("lost the connection to the shim: {error}"));
        // One more response follows, with the same size limit as any other.
        while !heard.contains(&b'\n') && (heard.len() as u64) < RESPONSE_BYTES_MAX {
            let mut none = Vec::new();
            let read = stream.async_io(Interest::READABLE, || receive(&stream, &mut heard, &mut none)).await;
            if read.map_err(lost)? == 0 {
                return Err("the shim has exited".into());
            }
        }
        match parse_response(&heard)? {
            ShimResponse::Ended { code } => Ok(code),
            ShimResponse::Failed(error) => Err(error.into()),
            other => Err(format!("unexpected response from the shim: {other:?}").into()),
        }
    })
}

fn parse_response(line: &[u8]) -> Result<ShimResponse, RuntimeError> {
    serde_json::from_slice(line).map_err(|error| RuntimeError(format!("invalid response from the shim: {error}")))
}

/// Reads the available data and the descriptors that come with it.
fn receive(stream: &UnixStream, heard: &mut Vec<u8>, descriptors: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut bytes = [0; 4096];
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let mut space = nix::cmsg_space!([RawFd; DESCRIPTORS_MAX]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
    let message = recvmsg::<UnixAddr>(stream.as_raw_fd(), &mut parts, Some(&mut space), flags)?;
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(received) = part {
            // SAFETY: the kernel has just created these descriptors for us, and nothing else uses them.
            descriptors.extend(received.into_iter().map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) }));
        }
    }
    let n_bytes = message.bytes;
    heard.extend_from_slice(&bytes[..n_bytes]);
    Ok(n_bytes)
}

/// Enlarges a pipe once it has carried much data.
///
/// The capacity of a pipe counts against root's `fs.pipe-user-pages-soft`, usually 64 MiB, even while it is empty. Above
/// that limit, root's processes in all containers get only tiny pipes, so idle commands must keep the usual size.
#[derive(Default)]
struct PipeGrowth {
    n_carried: usize,
}

impl PipeGrowth {
    fn count(&mut self, pipe: impl AsFd, n_bytes: usize) {
        if self.n_carried >= GROW_AFTER_BYTES {
            return;
        }

        self.n_carried += n_bytes;
        if self.n_carried >= GROW_AFTER_BYTES {
            // If the kernel refuses, the pipe is only slower.
            let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES));
        }
    }
}

/// The output of a process.
struct StdoutPipe {
    pipe: pipe::Receiver,
    growth: PipeGrowth,
}

impl AsyncRead for StdoutPipe {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let StdoutPipe { pipe, growth } = self.get_mut();
        let n_earlier = out.filled().len();
        ready!(Pin::new(&mut *pipe).poll_read(context, out))?;
        growth.count(pipe, out.filled().len() - n_earlier);
        Poll::Ready(Ok(()))
    }
}

/// The input of a process. For a container's own process the shim has the same pipe open, so it must be told when the
/// input ends.
struct StdinPipe {
    pipe: pipe::Sender,
    growth: PipeGrowth,
    shim: Arc<UnixStream>,
}

impl Drop for StdinPipe {
    fn drop(&mut self) {
        let _ = shutdown(self.shim.as_raw_fd(), Shutdown::Write);
    }
}

impl AsyncWrite for StdinPipe {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let StdinPipe { pipe, growth, .. } = self.get_mut();
        let n_bytes = ready!(Pin::new(&mut *pipe).poll_write(context, bytes))?;
        growth.count(pipe, n_bytes);
        Poll::Ready(Ok(n_bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.pipe).poll_shutdown(context)
    }
}

/// The master of a terminal. Reading it fails with EIO when no process has the other side open any more (pty(7)).
#[derive(Clone)]
struct Terminal(Arc<AsyncFd<std::fs::File>>);

impl Terminal {
    fn new(descriptor: OwnedFd) -> io::Result<Terminal> {
        fcntl(&descriptor, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        // SAFETY: the file owns its descriptor and keeps it for as long as it lives.
        let registered = unsafe { AsyncFd::register(std::fs::File::from(descriptor)) };
        Ok(Terminal(Arc::new(registered?)))
    }

    fn resize(&self, size: TerminalSize) {
        let size = nix::libc::winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the descriptor is open, and the size lives until the call returns. The call only fails if the
        // terminal is gone.
        unsafe { nix::libc::ioctl(self.0.as_raw_fd(), nix::libc::TIOCSWINSZ, &size) };
    }
}

impl AsyncRead for Terminal {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.0.poll_read_ready(context))?;
            let unfilled = out.initialize_unfilled_to(out.remaining().min(TERMINAL_READ_BYTES));
            match guard.try_io(|file| file.get_ref().read(unfilled)) {
                Ok(Ok(n_bytes)) => out.advance(n_bytes),
                Ok(Err(error)) if error.raw_os_error() == Some(nix::libc::EIO) => {}
                Ok(Err(error)) => return Poll::Ready(Err(error)),
                Err(_would_block) => continue,
            }
            return Poll::Ready(Ok(()));
        }
    }
}

impl AsyncWrite for Terminal {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.0.poll_write_ready(context))?;
            match guard.try_io(|file| file.get_ref().write(bytes)) {
                Ok(written) => return Poll::Ready(written),
                Err(_would_block) => continue,
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_a_pipe_that_has_carried_much_data_is_enlarged() {
        for role in [StdioRole::Stdin, StdioRole::Stdout] {
            let (reader, writer) = nix::unistd::pipe().unwrap();
            let observed = reader.try_clone().unwrap();
            let capacity = || fcntl(&observed, FcntlArg::F_GETPIPE_SZ).unwrap();
            let usual = capacity();

            let shim = Arc::new(UnixStream::pair().unwrap().0);
            let ended = Box::pin(std::future::pending());
            let mut process = AttachedProcess { stdin: None, stdout: None, stderr: None, resize: None, ended };
            if matches!(role, StdioRole::Stdin) {
                add_stream(&mut process, role, writer, &shim).unwrap();
                process.stdout = Some(Box::new(pipe::Receiver::from_owned_fd(reader).unwrap()));
            } else {
                add_stream(&mut process, role, reader, &shim).unwrap();
                process.stdin = Some(Box::new(pipe::Sender::from_owned_fd(writer).unwrap()));
            }

            let mut stdin = process.stdin.unwrap();
            let mut stdout = process.stdout.unwrap();
            for (n_bytes, expected) in [(100, usual), (GROW_AFTER_BYTES, PIPE_BYTES)] {
                let sent = vec![7; n_bytes];
                let mut received = vec![0; n_bytes];
                tokio::try_join!(stdin.write_all(&sent), stdout.read_exact(&mut received)).unwrap();
                assert_eq!(capacity(), expected);
            }
        }
    }
}

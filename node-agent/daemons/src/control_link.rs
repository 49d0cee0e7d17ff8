//! A connection at a control socket: a line of JSON, and one in reply.

use std::{io, path::Path, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
};

use crate::peer_process;

/// How long a killed process may take to end.
const GONE_MAX: Duration = Duration::from_secs(10);

/// The pause after an error of the listener.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

pub struct ControlLink(BufReader<UnixStream>);

impl ControlLink {
    pub async fn connect(socket: &Path) -> io::Result<ControlLink> {
        Ok(ControlLink(BufReader::new(UnixStream::connect(socket).await?)))
    }

    /// Waits for a connection from a process of the same user.
    pub async fn accept(listener: &UnixListener) -> ControlLink {
        let is_same_user =
            |stream: &UnixStream| stream.peer_cred().is_ok_and(|peer| peer.uid() == nix::unistd::geteuid().as_raw());
        loop {
            match listener.accept().await {
                Ok((stream, _)) if is_same_user(&stream) => return ControlLink(BufReader::new(stream)),
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
            }
        }
    }

    pub async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        Ok(serde_json::from_str(&line)?)
    }

    pub async fn write(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.0.write_all(line.as_bytes()).await
    }

    /// Sends a request whose reply is a `Result<T, String>`. After an error, the link is of no use for further ones.
    pub async fn ask<T: DeserializeOwned>(
        &mut self,
        request: &(impl Serialize + Sync),
        limit: Duration,
    ) -> io::Result<T> {
        let exchange = async {
            self.write(request).await?;
            self.read::<Result<T, String>>().await?.map_err(io::Error::other)
        };
        tokio::time::timeout(limit, exchange).await?
    }

    pub fn is_same_program(&self) -> bool {
        peer_process::is_same_program(self.0.get_ref())
    }

    /// Returns when the other end has closed.
    pub async fn closed(&mut self) {
        while self.0.read_line(&mut String::new()).await.is_ok_and(|length| length > 0) {}
    }

    /// Kills the process at the other end, and waits until it is gone.
    pub async fn kill(mut self) {
        // Once the connection is closed, the id may belong to another process.
        let is_open = tokio::time::timeout(Duration::ZERO, self.closed()).await.is_err();
        if let Some(pid) = peer_process::pid(self.0.get_ref()).filter(|_| is_open) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            let _ = tokio::time::timeout(GONE_MAX, self.closed()).await;
        }
    }
}

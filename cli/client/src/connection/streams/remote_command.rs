//! Streams of a remote command over WebSocket (`v5.channel.k8s.io`). A message is a byte for the channel, then the
//! data.

use std::io::{self, Write};

use bytes::{Buf, Bytes};
use copepod_transport::page_offset;
use futures::{SinkExt, StreamExt};
use serde_json::json;
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;

use crate::{
    connection::{ApiWebSocket, Client},
    error::{CliError, CliResult, ErrorContext, FailureCause, foreign_messages},
};

const PROTOCOL: &str = "v5.channel.k8s.io";

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// Maximum number of inputs that wait to be sent.
pub const QUEUE: usize = 4;

/// Input for a remote command, as the message that carries it.
#[derive(Debug, PartialEq, Eq)]
pub struct StreamInput(Bytes);

impl StreamInput {
    pub fn stdin(data: &[u8]) -> StreamInput {
        StreamInput(page_offset::concat(&[&[STDIN], data]))
    }

    pub fn end_of_stdin() -> StreamInput {
        StreamInput(Bytes::from_static(&[CLOSE, STDIN]))
    }

    pub fn resize(columns: u16, rows: u16) -> StreamInput {
        let size = json!({"Width": columns, "Height": rows}).to_string();
        StreamInput(page_offset::concat(&[&[RESIZE], size.as_bytes()]))
    }
}

/// Where an output of a remote command goes.
pub trait OutputSink {
    fn put(&mut self, data: Bytes) -> io::Result<()>;
}

impl<W: Write> OutputSink for W {
    fn put(&mut self, data: Bytes) -> io::Result<()> {
        self.write_all(&data)?;
        self.flush()
    }
}

pub struct RemoteCommand(ApiWebSocket);

impl RemoteCommand {
    pub async fn open(client: &Client, path: &str) -> CliResult<RemoteCommand> {
        Ok(RemoteCommand(client.websocket(path, PROTOCOL).await??))
    }

    /// Forwards both directions until the command has ended. Returns its exit code.
    pub async fn forward(
        self,
        mut said: mpsc::Receiver<StreamInput>,
        mut stdout: impl OutputSink,
        mut stderr: impl OutputSink,
    ) -> CliResult<i32> {
        let (mut to_server, mut from_server) = self.0.split();
        let up = async {
            while let Some(StreamInput(message)) = said.recv().await {
                if to_server.send(Message::binary(message)).await.is_err() {
                    break;
                }
            }
            // The command may still produce output.
            std::future::pending::<()>().await;
        };
        let down = async {
            while let Some(message) = from_server.next().await {
                let mut data = match message {
                    Ok(Message::Binary(bytes)) => bytes,
                    Ok(Message::Close(_)) | Err(_) => break,
                    Ok(_) => continue,
                };
                let Ok(channel) = data.try_get_u8() else { continue };
                let written = match channel {
                    STDOUT => stdout.put(data),
                    STDERR => stderr.put(data),
                    ERROR if !data.is_empty() => return outcome(&data),
                    _ => Ok(()),
                };
                match written.as_ref().map_err(io::Error::kind) {
                    // It is no failure if a reader such as `head` has seen enough.
                    Err(io::ErrorKind::BrokenPipe) if channel == STDOUT => return Ok(0),
                    // The standard output may go to a file, which must be complete.
                    Err(io::ErrorKind::BrokenPipe) => (),
                    _ => written.context("failed to write the command's output")?,
                }
            }
            Err(CliError::new("lost the connection before the command finished"))
        };
        tokio::select! {
            () = up => Ok(0),
            code = down => code,
        }
    }
}

/// The exit code in a `Status`.
fn outcome(status: &[u8]) -> CliResult<i32> {
    let status: kube_core::Status = serde_json::from_slice(status).context("the command failed")?;
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    let code = causes.find(|cause| cause.reason == "ExitCode").and_then(|cause| cause.message.parse().ok());
    code.or(status.is_success().then_some(0)).ok_or_else(|| {
        let cause = foreign_messages::is_program_missing(&status.message).then_some(FailureCause::ProgramNotFound);
        CliError::new(foreign_messages::exec_failure(&status.message)).caused_by(cause)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn how_a_command_ended_is_read_from_a_status() {
        let code =
            |status: serde_json::Value| outcome(status.to_string().as_bytes()).map_err(|failure| failure.message);
        assert_eq!(code(json!({"status": "Success"})), Ok(0));
        let causes = json!([{"reason": "ExitCode", "message": "7"}]);
        assert_eq!(code(json!({"status": "Failure", "details": {"causes": causes}})), Ok(7));
        assert_eq!(code(json!({"status": "Failure", "message": "no such file"})), Err("no such file".to_owned()));
        assert!(outcome(b"nonsense").is_err());
    }
}

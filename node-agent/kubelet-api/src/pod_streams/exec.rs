//! Runs commands in containers for remote clients: data from the tunnel goes to the process, and its output goes back.
//!
//! Nothing is buffered on the way. If the process does not read its input, the data stays in the tunnel, whose window
//! is bounded. If the client does not read, the output stays in the process' pipe.

use std::{io, sync::Arc, time::Duration};

use copepod_api::{
    Status,
    compose::{EXEC_AS_COMMAND, file_transfer::RECEIVE_COMMAND},
};
use copepod_base::task;
use copepod_interfaces::{AttachedProcess, BoxedReader, BoxedWriter, RuntimeError, StdioOptions, TerminalSize};
use copepod_pod_workers::command_user;
use copepod_proto::nodes::{ExecRequest, TunnelData};
use copepod_transport::{STREAM_MESSAGE_BYTES, page_offset};
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use serde_json::json;
use tokio::{io::AsyncWriteExt, sync::watch};
use tonic::Streaming;

use super::{PodStreams, file_transfer};
use crate::frames::{CLOSE, DATA, ERROR, TunnelSender};

const STDOUT: u32 = 1;
const STDERR: u32 = 2;
const RESIZE: u32 = 4;

/// When a process ends, its remaining output is in the pipe and can be read at once. Its children may keep the pipe
/// open forever, so its end is not waited for.
const REST_MAX: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Resize {
    width: u16,
    height: u16,
}

impl PodStreams {
    /// Runs a command in a container, or attaches to its process. An error before the start is returned before anything is
    /// sent. After that, the last message is the status of the command.
    pub async fn exec(
        &self,
        request: &ExecRequest,
        up: &TunnelSender,
        down: &mut Streaming<TunnelData>,
    ) -> Result<(), Status> {
        self.require_containers()?;
        let handle = self.find(&request.namespace, &request.pod, &request.uid)?;
        let run = handle.view.borrow().runs.get(&request.container).filter(|run| run.running).cloned();
        let run = run.ok_or_else(|| Status::internal(format!("container not found ({:?})", request.container)))?;
        // Tells the client that the container exists. Everything else is sent on the streams.
        if up.send(TunnelData::default()).await.is_err() {
            return Ok(());
        }
        let wanted = StdioOptions { stdin: request.stdin, tty: request.tty };
        let runtime = &self.runtime;
        let last = if request.attach {
            let process = runtime.attach(&run.id, wanted).await;
            let process = process
                .map_err(|RuntimeError(why)| Status::internal(format!("error attaching to container: {why}")))?;
            // The exit code of the container is in the pod's status.
            carry(process, up, down).await.map(|_| outcome(0))?
        } else if let [command, volume] = &request.command[..]
            && command == RECEIVE_COMMAND
        {
            outcome(carry(file_transfer::start(&self.node, &handle, volume)?, up, down).await?)
        } else if request.command.first().is_some_and(|program| program == EXEC_AS_COMMAND) {
            let pod = Arc::clone(&handle.view.borrow().spec);
            outcome(carry(self.run_as(request, pod, &run.id, wanted).await?, up, down).await?)
        } else {
            let process = runtime.run(&run.id, &request.command, wanted).await;
            let process = process.map_err(|RuntimeError(why)| {
                Status::internal(format!("error executing command in container: {why}"))
            })?;
            outcome(carry(process, up, down).await?)
        };
        let _ = up.send(TunnelData { id: String::new(), channel: ERROR, data: last.into() }).await;
        Ok(())
    }

    /// Starts a command that begins with `EXEC_AS_COMMAND`.
    async fn run_as(
        &self,
        request: &ExecRequest,
        pod: Arc<Pod>,
        id: &str,
        wanted: StdioOptions,
    ) -> Result<AttachedProcess, Status> {
        if !request.may_switch_user {
            return Err(Status::bad_request("the server has not allowed the command to run as another user"));
        }
        let Some(([_, requested], command @ [_, ..])) = request.command.split_first_chunk::<2>() else {
            return Err(Status::bad_request("specify a user and a command"));
        };

        let root = self.runtime.root_directory(id).map_err(|RuntimeError(why)| Status::bad_request(why))?;
        let container = request.container.clone();
        let requested = requested.clone();
        let is_restricted = self.workers.is_restricted(&pod);
        let lookup =
            task::blocking("user lookup", move || command_user(&root, &pod, &container, &requested, is_restricted));
        let user = lookup.await.map_err(Status::internal)?.map_err(Status::bad_request)?;

        let process = self.runtime.run_as(id, command, wanted, user).await;
        process.map_err(|RuntimeError(why)| Status::internal(format!("error executing command in container: {why}")))
    }
}

/// The status of a command, as clients expect it (`meta/v1 Status`).
fn outcome(code: i32) -> Vec<u8> {
    let status = match code {
        0 => json!({"metadata": {}, "status": "Success"}),
        code => json!({
            "metadata": {},
            "status": "Failure",
            "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit code {code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
        }),
    };
    status.to_string().into_bytes()
}

/// Copies data in both directions until the process has ended or the client is gone. Returns the exit code.
async fn carry(process: AttachedProcess, up: &TunnelSender, down: &mut Streaming<TunnelData>) -> Result<i32, Status> {
    let AttachedProcess { stdin, stdout, stderr, resize, ended } = process;
    let (stop, stopped) = watch::channel(false);
    let outputs = async {
        tokio::join!(output(STDOUT, stdout, up, stopped.clone()), output(STDERR, stderr, up, stopped.clone()));
    };
    let input = input(stdin, resize, down);
    let code = async {
        let code = ended.await;
        let _ = stop.send(true);
        code
    };
    let process = async { tokio::join!(code, outputs).0 };
    tokio::select! {
        code = process => code.map_err(|error| Status::internal(format!("lost track of the command: {error}"))),
        // The client is gone. The process finds its streams closed, and may run on.
        () = input => Ok(0),
    }
}

/// Sends one output stream until it ends, or the process has ended and nothing is left in the pipe.
async fn output(channel: u32, from: Option<BoxedReader>, up: &TunnelSender, mut stopped: watch::Receiver<bool>) {
    let Some(mut from) = from else { return };
    loop {
        let read = tokio::select! {
            biased;
            read = page_offset::read_piece(&mut from, STREAM_MESSAGE_BYTES) => read,
            () = over(&mut stopped) => return,
        };
        let Some(data) = read.ok().filter(|data| !data.is_empty()) else { return };
        if up.send(TunnelData { id: String::new(), channel, data }).await.is_err() {
            return;
        }
    }
}

/// Returns a moment after the process has ended, when there was time to read the rest.
async fn over(stopped: &mut watch::Receiver<bool>) {
    // The sender lives as long as the caller.
    let _ = stopped.wait_for(|stopped| *stopped).await;
    tokio::time::sleep(REST_MAX).await;
}

/// Copies input to the process until the tunnel ends.
async fn input(
    mut stdin: Option<BoxedWriter>,
    resize: Option<Box<dyn Fn(TerminalSize) + Send + Sync>>,
    down: &mut Streaming<TunnelData>,
) {
    while let Ok(Some(message)) = down.message().await {
        match message.channel {
            DATA => {
                if let Some(writer) = &mut stdin
                    && written(writer, &message.data).await.is_err()
                {
                    // The process no longer reads. Further input is dropped, as with any closed pipe.
                    stdin = None;
                }
            }
            RESIZE => {
                // Only the last of several sizes matters.
                let sizes = serde_json::Deserializer::from_slice(&message.data).into_iter::<Resize>();
                if let (Some(resize), Some(size)) = (&resize, sizes.map_while(Result::ok).last()) {
                    resize(TerminalSize { columns: size.width, rows: size.height });
                }
            }
            CLOSE => stdin = None,
            _ => {}
        }
    }
}

async fn written(writer: &mut BoxedWriter, data: &[u8]) -> io::Result<()> {
    writer.write_all(data).await?;
    writer.flush().await
}

//! `copepod exec` and `copepod attach`: connect the operator's terminal to a container.

use std::io::IsTerminal;

use clap::Args;
use copepod_api::percent_encoding::encode;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;

use crate::{
    client::Client,
    error::CliResult,
    os::stream_output,
    streams::{
        remote_command::{QUEUE, RemoteCommand},
        terminal::{self, RawMode},
    },
    targets::pods,
};

#[derive(Args)]
pub struct ExecArgs {
    /// Pod name, or deployment/NAME or service/NAME to select one of its pods
    what: String,
    #[command(flatten)]
    streams: StreamArgs,
    /// Command to run, after `--`
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Args)]
pub struct AttachArgs {
    /// Pod name, or deployment/NAME or service/NAME to select one of its pods
    what: String,
    #[command(flatten)]
    streams: StreamArgs,
}

#[derive(Args)]
pub struct StreamArgs {
    /// Container name, if the pod has several
    #[arg(long, short)]
    container: Option<String>,
    /// Pass standard input to the container
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Allocate a terminal (TTY)
    #[arg(long, short = 't')]
    tty: bool,
    /// Print only the container's output
    #[arg(long, short)]
    quiet: bool,
}

impl StreamArgs {
    pub(super) fn interactive(container: &str, tty: bool) -> StreamArgs {
        StreamArgs { container: Some(container.to_owned()), stdin: true, tty, quiet: true }
    }
}

pub async fn exec(exec: ExecArgs, client: &Client, namespace: &str) -> CliResult {
    let pod = pods::one(&exec.what, client, namespace).await?;
    let command: String = exec.command.iter().map(|word| format!("&command={}", encode(word))).collect();
    let code = connect(client, &(client.api::<Pod>(namespace).path(&pod) + "/exec"), &exec.streams, &command).await?;
    if code != 0 {
        if !exec.streams.quiet {
            eprintln!("command terminated with exit code {code}");
        }
        // Exit with the command's code, as a shell does.
        std::process::exit(code);
    }
    Ok(())
}

pub async fn attach(attach: AttachArgs, client: &Client, namespace: &str) -> CliResult {
    let pod = pods::one(&attach.what, client, namespace).await?;
    let path = client.api::<Pod>(namespace).path(&pod) + "/attach";
    connect(client, &path, &attach.streams, "").await.map(drop)
}

/// Forwards the operator's streams. Returns the exit code of the remote command.
pub(super) async fn connect(client: &Client, path: &str, streams: &StreamArgs, command: &str) -> CliResult<i32> {
    let tty = streams.tty && std::io::stdin().is_terminal();
    if streams.tty && !tty && !streams.quiet {
        eprintln!("standard input is not a terminal; no TTY is allocated");
    }
    let mut path = format!("{path}?stdin={}&stdout=true&stderr={}&tty={tty}{command}", streams.stdin, !tty);
    if let Some(container) = &streams.container {
        path.push_str(&format!("&container={}", encode(container)));
    }
    let remote = RemoteCommand::open(client, &path).await?;
    let (said, to_say) = mpsc::channel(QUEUE);
    let raw = (tty && streams.stdin).then(RawMode::begin).flatten();
    if tty {
        terminal::pass_size(said.clone());
    }
    if streams.stdin {
        terminal::pass_stdin(said.clone());
    }
    let code = remote.forward(to_say, stream_output(std::io::stdout()), stream_output(std::io::stderr())).await;
    // Restore the terminal before anything else is printed.
    drop(raw);
    code
}

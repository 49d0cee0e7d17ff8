//! `copepod exec` and `copepod attach`: connect the operator's terminal to a container.

mod input;

use std::{fs::File, io::IsTerminal};

use clap::Args;
use copepod_api::{compose::EXEC_AS_COMMAND, percent_encoding::encode};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;

use crate::{
    cluster::targets::pods,
    connection::{
        Client,
        streams::{
            remote_command::{QUEUE, RemoteCommand},
            terminal::{self, RawMode},
        },
    },
    error::{CliError, CliResult, foreign_messages, needs_copepod},
    os::stream_output,
};

#[derive(Args)]
pub struct ExecArgs {
    /// Pod, Compose service, or TYPE/NAME of a workload or Service. If there are several pods, one is selected
    what: String,
    #[command(flatten)]
    streams: StreamArgs,
    /// Do not allocate a TTY. By default, a TTY is allocated if you specify a service name and run in a terminal
    #[arg(long, short = 'T', conflicts_with = "tty")]
    no_tty: bool,
    /// User and optional group to run as in the container, by name or numeric ID
    #[arg(long, short, value_name = "USER[:GROUP]", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Not supported; the error shows the alternative
    #[arg(long, short, hide = true)]
    env: Vec<String>,
    /// Not supported; the error shows the alternative
    #[arg(long, short, hide = true)]
    workdir: Option<String>,
    /// Command to run
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<String>,
}

#[derive(Args)]
pub struct AttachArgs {
    /// Pod, Compose service, or TYPE/NAME of a workload or Service. If there are several pods, one is selected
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

pub async fn exec(mut exec: ExecArgs, client: &Client, namespace: &str) -> CliResult {
    if !exec.env.is_empty() {
        return Err(CliError::new("`copepod exec` does not support --env")
            .hint(format!("use `copepod exec {} -n {namespace} -- env NAME=VALUE COMMAND`", exec.what)));
    }
    if exec.workdir.is_some() {
        return Err(CliError::new("`copepod exec` does not support --workdir")
            .hint(format!("use `copepod exec {} -n {namespace} -- sh -c 'cd DIRECTORY && COMMAND'`", exec.what)));
    }

    let (pod, container) = pods::container(&exec.what, client, namespace).await?;
    exec.streams.container = exec.streams.container.or(container);

    let is_service = !exec.what.contains('/') && exec.what != pod;
    if is_service {
        exec.streams.stdin = true;
        exec.streams.tty |= !exec.no_tty && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    }
    let file = if exec.streams.stdin { None } else { input::redirected_file() };

    let mut words = Vec::new();
    if let Some(user) = &exec.user {
        if client.limits().await?.is_none() {
            return Err(needs_copepod("--user").hint("use `su` in the container"));
        }
        words.extend([EXEC_AS_COMMAND, user.as_str()]);
    }
    words.extend(exec.command.iter().map(String::as_str));

    let command: String = words.iter().map(|word| format!("&command={}", encode(word))).collect();
    let path = client.api::<Pod>(namespace).path(&pod) + "/exec";
    let code = connect(client, &path, &exec.streams, &command, file).await.map_err(|error| {
        if !foreign_messages::cannot_switch_user(&error.message) {
            return error;
        }
        CliError::new(format!("pod {pod} was started by a version of Copepod that does not support --user"))
            .hint("replace the pod with `copepod restart`")
    })?;
    if code != 0 {
        if !exec.streams.quiet {
            eprintln!("command terminated with exit code {code}");
        }
        // Exit with the command's code, as a shell does.
        std::process::exit(code);
    }
    Ok(())
}

pub async fn attach(mut attach: AttachArgs, client: &Client, namespace: &str) -> CliResult {
    let (pod, container) = pods::container(&attach.what, client, namespace).await?;
    attach.streams.container = attach.streams.container.or(container);
    let path = client.api::<Pod>(namespace).path(&pod) + "/attach";
    connect(client, &path, &attach.streams, "", None).await.map(drop)
}

/// Forwards the operator's streams, or `file` as the input. Returns the exit code of the remote command.
pub(super) async fn connect(
    client: &Client,
    path: &str,
    streams: &StreamArgs,
    command: &str,
    file: Option<File>,
) -> CliResult<i32> {
    let tty = streams.tty && std::io::stdin().is_terminal();
    if streams.tty && !tty && !streams.quiet {
        eprintln!("standard input is not a terminal; no TTY is allocated");
    }
    let mut path =
        format!("{path}?stdin={}&stdout=true&stderr={}&tty={tty}{command}", streams.stdin || file.is_some(), !tty);
    if let Some(container) = &streams.container {
        path.push_str(&format!("&container={}", encode(container)));
    }
    let remote = RemoteCommand::open(client, &path).await?;
    let (said, to_say) = mpsc::channel(QUEUE);
    let raw = (tty && streams.stdin).then(RawMode::begin).flatten();
    if tty {
        terminal::pass_size(said.clone());
    }
    if let Some(file) = file {
        input::pass_file(file, said.clone());
    } else if streams.stdin {
        terminal::pass_stdin(said.clone());
    }
    let code = remote.forward(to_say, stream_output(std::io::stdout()), stream_output(std::io::stderr())).await;
    // Restore the terminal before anything else is printed.
    drop(raw);
    code
}

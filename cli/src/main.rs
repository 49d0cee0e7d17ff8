//! `copepod`: the server, the node agent, local clusters, and the operator's verbs, in one binary.
//!
//! Each module imports only from the layers before its own:
//!
//! 1. `error`, `flags`, `help`, `paths`, `os`, `output`, `formats`
//! 2. `settings` of servers and agents, then the API `client`
//! 3. what verbs share: `streams`, `workloads`, `targets`, `manifests`, `transactions`, `volume_moves`
//! 4. the commands, then `command_line`, which lists them

mod admin;
mod agent;
mod bench;
mod client;
mod command_line;
mod completion;
mod config;
#[cfg(test)]
mod documented_commands;
mod error;
mod flags;
mod formats;
mod help;
mod image;
mod install;
mod lab;
mod log_excerpt;
mod login;
mod manifests;
mod moments;
mod os;
mod output;
mod pages;
mod paths;
mod reference;
mod server;
mod settings;
mod streams;
mod targets;
mod transactions;
mod upgrade;
mod verbs;
mod volume_moves;
mod workloads;

use std::{io::IsTerminal, process::ExitCode};

use clap::{ArgMatches, CommandFactory};
use copepod_base::task;
use mimalloc::MiMalloc;

use crate::{
    client::connect,
    command_line::{Cli, Command, CommandLine},
    error::CliResult,
    os::stop_on_signal,
};

/// Servers build JSON trees on one thread and drop them on another. With glibc's allocator a server needs 1.26 times as
/// long for each pod, with jemalloc 1.34 times.
#[global_allocator]
static HEAP: MiMalloc = MiMalloc;

/// Says which build this file is, also to those who cannot run it.
#[used]
#[unsafe(link_section = ".copepod_build")]
static STAMP: [u8; copepod_binaries::STAMP_BYTES] = copepod_binaries::stamp(env!("BUILD_COMMIT"));

fn main() -> ExitCode {
    // A linker may drop a section that nothing refers to.
    std::hint::black_box(&STAMP);
    #[cfg(target_env = "gnu")]
    if cfg!(target_feature = "crt-static") {
        os::name_service::use_built_in_sources();
    }
    let arguments: Vec<_> = std::env::args_os().collect();
    if arguments.get(1).is_some_and(|first| first == "shim") {
        // This has to happen before any thread starts, as the shim forks containers.
        return ExitCode::from(copepod_runtime::shim::main(&arguments[2..]) as u8);
    }
    if arguments.get(1).is_some_and(|first| first == "gateway") {
        // Rights are dropped before any thread starts, as each has its own.
        log_to_stderr();
        os::fd_limit::raise_limit();
        return ExitCode::from(copepod_gateway::main(&arguments[2..]) as u8);
    }
    if arguments.get(1).is_some_and(|first| first == "mesh") {
        log_to_stderr();
        os::fd_limit::raise_limit();
        return ExitCode::from(copepod_mesh::main(&arguments[2..]));
    }
    if arguments.get(1).is_some_and(|first| first == copepod_binaries::WATCHDOG_COMMAND) {
        copepod_binaries::watch(&arguments[2..]);
        return ExitCode::SUCCESS;
    }
    settings::launch_selected_binary(&arguments);
    let CommandLine { cli, matches } = match command_line::read(&arguments) {
        Ok(line) => line,
        Err(failure) => {
            eprintln!("{failure}");
            return ExitCode::FAILURE;
        }
    };
    if !matches!(cli.command, Command::Agent(_) | Command::Server(server::ServerArgs { verb: None, .. })) {
        os::sigpipe::install_handler();
    }
    let mut runtime = match &cli.command {
        Command::Server(server::ServerArgs { verb: None, .. }) => tokio::runtime::Builder::new_multi_thread(),
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(cli, &matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

async fn run(cli: Cli, matches: &ArgMatches) -> CliResult {
    let Cli { global, command } = cli;
    match command {
        Command::Up(wanted) => lab::up(wanted).await,
        Command::Down(args) => lab::down(args).await,
        Command::Kubeconfig => lab::kubeconfig().await,
        Command::Lab(fault) => lab::fault(fault).await,
        Command::Server(server::ServerArgs { verb: Some(verb), .. }) => server::verb(verb, &global).await,
        Command::Server(server::ServerArgs { verb: None, run }) => {
            log_to_stderr();
            os::fd_limit::raise_limit();
            os::code_pages::release_periodically();
            task::exit_on_panic("server", server::run(run, stop_on_signal())).await
        }
        Command::Backup(backup) => admin::backup::run(backup, &global).await,
        Command::Restore(restore) => admin::restore::run(restore, &global).await,
        Command::Agent(agent::AgentArgs { verb: Some(verb), .. }) => agent::verb(verb).await,
        Command::Agent(agent::AgentArgs { verb: None, run }) => {
            log_to_stderr();
            os::code_pages::release_periodically();
            task::exit_on_panic("agent", agent::run(run, stop_on_signal())).await
        }
        Command::Install(wanted) => install::install(wanted, matches).await,
        Command::Uninstall(asked) => install::uninstall(asked).await,
        Command::Bench(bench) => {
            os::fd_limit::raise_limit();
            bench::run(bench).await
        }
        Command::Upgrade(args) => upgrade::run(args, &global).await,
        Command::Version { client } => upgrade::version(client, &global).await,
        Command::Config(asked) => config::run(asked),
        Command::Image(images) => image::run(images, &global).await,
        Command::Keys(keys) => admin::keys::run(&connect(&global).await?, keys).await,
        Command::Audit(args) => admin::audit::run(&connect(&global).await?, args, global.namespace.as_deref()).await,
        Command::Encryption(command) => admin::encryption::run(&connect(&global).await?, command).await,
        Command::Ca(command) => admin::ca::run(command, &global).await,
        Command::Token(token) => admin::token::run(&connect(&global).await?, token).await,
        Command::Login(args) => login::run(args, &global).await,
        Command::User(user) => admin::user::run(&connect(&global).await?, user, global.namespace.as_deref()).await,
        Command::Revoke(args) => admin::revoke::run(&connect(&global).await?, args).await,
        Command::Completion(asked) => {
            completion::run(&asked);
            Ok(())
        }
        Command::Complete(asked) => {
            completion::complete(asked, Cli::command()).await;
            Ok(())
        }
        Command::Pages(asked) => pages::run(&asked, Cli::command()),
        Command::Reference => {
            print!("{}", reference::commands(Cli::command()));
            Ok(())
        }
        Command::Convert(asked) => verbs::convert::run(asked).await,
        Command::Verb(verb) => verbs::run(verb, &connect(&global).await?, global.namespace.as_deref()).await,
    }
}

/// Daemons log to standard error; the journal adds the time.
fn log_to_stderr() {
    let filter = tracing_subscriber::EnvFilter::try_from_env("COPEPOD_LOG").unwrap_or_else(|_| {
        tracing_subscriber::EnvFilter::new("info,raft=warn,libcontainer=warn,libcgroups=warn,boringtun=off")
    });
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| os::stderr_log::StderrLog);
    builder.with_ansi(std::io::stderr().is_terminal()).init();
}

//! Runs a command to its end, and turns its result into the exit code.

use std::{ffi::OsString, process::ExitCode};

use copepod_client::{
    connection::Global,
    error::{CliResult, ErrorContext},
    machines::remote_install::{self, RemoteInstall},
    os::prepare_process,
};
use tokio::runtime::Builder;

pub fn run_to_end(mut runtime: Builder, command: impl Future<Output = CliResult>) -> ExitCode {
    match runtime.enable_all().build().context("cannot start") {
        Ok(runtime) => exit_code(runtime.block_on(command)),
        Err(failure) => exit_code(Err(failure)),
    }
}

pub fn exit_code(result: CliResult) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `copepod install --ssh`, whose flags are partly for another machine. `None` for any other command.
pub fn install_remotely(arguments: &[OsString], global: Global) -> Option<ExitCode> {
    let wanted = RemoteInstall::parse_if_meant(arguments)?.unwrap_or_else(|error| error.exit());
    prepare_process();
    Some(run_to_end(Builder::new_current_thread(), remote_install::run(wanted, global)))
}

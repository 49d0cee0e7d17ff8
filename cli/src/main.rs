//! `copepod`: the server, the node agent, local clusters, and the operator's verbs, in one binary.
//!
//! This crate has the command line, and the commands that serve the machine itself or read a server's files. Those that
//! only speak to the API are in `copepod_client`, and are all that the program has on macOS and Windows.

mod client_commands;
#[cfg(any(test, not(target_os = "linux")))]
mod client_main;
mod completion;
mod dispatch;
mod help;
mod process;

#[cfg(target_os = "linux")]
mod admin;
#[cfg(target_os = "linux")]
mod agent;
#[cfg(target_os = "linux")]
mod bench;
#[cfg(target_os = "linux")]
mod check;
#[cfg(target_os = "linux")]
mod command_line;
#[cfg(target_os = "linux")]
mod config;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod documented_commands;
#[cfg(target_os = "linux")]
mod image;
#[cfg(target_os = "linux")]
mod install;
#[cfg(target_os = "linux")]
mod lab;
#[cfg(target_os = "linux")]
mod linux_main;
#[cfg(target_os = "linux")]
mod logging;
#[cfg(target_os = "linux")]
mod machine_report;
#[cfg(target_os = "linux")]
mod os;
#[cfg(target_os = "linux")]
mod pages;
#[cfg(target_os = "linux")]
mod project_change;
#[cfg(target_os = "linux")]
mod reference;
#[cfg(target_os = "linux")]
mod server;
#[cfg(target_os = "linux")]
mod settings;
#[cfg(target_os = "linux")]
#[cfg(test)]
mod time_flag_tests;

fn main() -> std::process::ExitCode {
    #[cfg(target_os = "linux")]
    return linux_main::main();
    #[cfg(not(target_os = "linux"))]
    return client_main::main();
}

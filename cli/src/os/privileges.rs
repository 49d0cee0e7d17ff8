//! Runs the part of a command that needs root through sudo.
//!
//! People do not run the whole command with sudo, because its PATH rarely has this binary, and because it drops their
//! environment. So the command starts itself again through sudo, waits for that process, and continues as the caller.

use std::{
    env,
    ffi::{OsStr, OsString},
    io::{self, IsTerminal},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use copepod_api::shell_word;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os::paths,
};
use nix::unistd::{Uid, User, geteuid};

/// The variable that marks the process that sudo runs for us. Its value is the caller's uid.
const CALLER_VARIABLE: &str = "COPEPOD_ELEVATED_FOR";

/// The exit code of that process after it has printed an error. sudo itself exits with 1.
const REPORTED_FAILURE: i32 = 3;

/// The exit code of that process if its work has succeeded with the answer `false`.
const ANSWERED_NO: i32 = 4;

/// The variables that are passed on besides `COPEPOD_*`, in upper or lower case.
const PASSED_ON: [&str; 7] =
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR", "NO_COLOR"];

/// Root's usual PATH. An ordinary user's on Debian is missing the directories of `ip` and `nft`.
const SYSTEM_DIRECTORIES: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Runs `work` as root, and returns in the caller's process. `purpose` completes "root is needed to".
///
/// Without root, the whole command line runs again through sudo, and that process exits after `work`. So the command must
/// not change or print anything before this call, or start a thread.
pub async fn as_root(purpose: &str, work: impl Future<Output = CliResult>) -> CliResult {
    answer_as_root(purpose, async { work.await.map(|()| true) }).await.map(drop)
}

/// Runs `work` as `as_root` does, and returns its answer in the caller's process.
pub async fn answer_as_root(purpose: &str, work: impl Future<Output = CliResult<bool>>) -> CliResult<bool> {
    if !geteuid().is_root() && !is_elevated() {
        return run_through_sudo(purpose);
    }

    // SAFETY: no other thread exists yet.
    unsafe { env::set_var("PATH", path_with_system_directories()) };
    // The caller has to enter the directories that root creates. Private files have their own mode.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));

    match work.await {
        outcome if !is_elevated() => outcome,
        Ok(true) => std::process::exit(0),
        Ok(false) => std::process::exit(ANSWERED_NO),
        Err(failure) => {
            eprintln!("{failure}");
            std::process::exit(REPORTED_FAILURE)
        }
    }
}

/// Returns whether this is the process that sudo runs for `as_root`. It must reach that call too, because its parent
/// understands no other ending.
pub fn is_elevated() -> bool {
    env::var_os(CALLER_VARIABLE).is_some()
}

/// Returns the user for whom this process runs as root, if it came through sudo.
pub fn calling_user() -> Option<Uid> {
    let uid = [CALLER_VARIABLE, "SUDO_UID"].into_iter().find_map(|name| env::var(name).ok()?.parse().ok())?;
    Some(Uid::from_raw(uid)).filter(|uid| geteuid().is_root() && !uid.is_root())
}

/// Returns the user who typed `sudo` before this very command. A shell or a script under sudo counts as root's own.
pub fn user_who_typed_sudo() -> Option<User> {
    let program = PathBuf::from(env::args_os().next()?);
    let sudo_command = env::var("SUDO_COMMAND").ok()?;
    let is_this_command = !is_elevated() && program_of(&sudo_command)? == program.file_name()?;

    User::from_uid(calling_user().filter(|_| is_this_command)?).ok()?
}

/// Replaces this process by the same command without root. Returns only if that fails.
pub fn run_again_as(user: &User) -> CliResult {
    let mut command = Command::new(own_path()?);
    command.args(env::args_os().skip(1)).uid(user.uid.as_raw()).gid(user.gid.as_raw()).env("HOME", &user.dir);
    for name in ["SUDO_COMMAND", "SUDO_USER", "SUDO_UID", "SUDO_GID", "SUDO_HOME", CALLER_VARIABLE] {
        command.env_remove(name);
    }

    Err(command.exec()).context(format_args!("cannot run this command as {}", user.name))
}

/// Returns the hint of a command that needs root and does not call sudo itself.
pub fn sudo_hint() -> String {
    sudo_hint_with(&[])
}

/// Returns the hint of `sudo_hint` for a command that also needs these variables.
pub fn sudo_hint_with(variables: &[(&str, OsString)]) -> String {
    let mut words = Vec::new();
    if !variables.is_empty() {
        words.push("env".to_owned());
    }
    words.extend(variables.iter().map(|(name, value)| format!("{name}={}", shell_word(&value.to_string_lossy()))));

    let program = own_path().map_or_else(|_| "copepod".into(), PathBuf::into_os_string);
    let command = [program].into_iter().chain(env::args_os().skip(1));
    words.extend(command.map(|word| shell_word(&word.to_string_lossy())));

    format!("run it again with sudo: `sudo {}`", words.join(" "))
}

/// Returns the file name of the program that a command line runs, either directly or through `env`.
fn program_of(command: &str) -> Option<&OsStr> {
    let mut words = command.split_whitespace();
    let first = Path::new(words.next()?).file_name()?;
    if first != "env" {
        return Some(first);
    }

    Path::new(words.find(|word| !word.contains('='))?).file_name()
}

fn run_through_sudo(purpose: &str) -> CliResult<bool> {
    let has_cluster = paths::lab_dir().join(paths::LAB_LEDGER).exists();
    let alternative =
        if has_cluster { "" } else { "; `copepod up --simulated` needs no privileges, but runs no containers" };

    if !super::process::is_installed("sudo") {
        let failure = CliError::new(format!("root is needed to {purpose}, and sudo is not installed"));
        return Err(failure.hint(format!("run this command as root{alternative}")));
    }

    let mut variables: Vec<(String, String)> =
        env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect();
    variables.retain(|(name, _)| name.starts_with("COPEPOD_") || PASSED_ON.contains(&name.to_uppercase().as_str()));
    variables.push(("PATH".into(), path_for_sudo(&env::var("PATH").unwrap_or_default())));
    variables.push((CALLER_VARIABLE.into(), geteuid().to_string()));
    // Both processes must agree on whether the local cluster is a simulated one.
    if let Some(state) = paths::state_directory(copepod_client::os::home_directory()) {
        variables.push(("XDG_STATE_HOME".into(), state.to_string_lossy().into_owned()));
    }

    eprintln!("using sudo, because root is needed to {purpose}");
    let has_terminal = io::stdin().is_terminal();
    let mut sudo = Command::new("sudo");
    sudo.args(sudo_arguments(&variables, has_terminal)).arg(own_path()?).args(env::args_os().skip(1));
    let status = sudo.status().context("cannot run sudo")?;

    match status.code() {
        Some(0) => Ok(true),
        Some(ANSWERED_NO) => Ok(false),
        Some(REPORTED_FAILURE) => std::process::exit(1),
        Some(1) => {
            let fix = if has_terminal { "as root" } else { "as root, or in a terminal if sudo needs a password" };
            let failure = CliError::new(format!("root is needed to {purpose}, and sudo refused"));
            Err(failure.hint(format!("run this command {fix}{alternative}")))
        }
        _ => Err(CliError::new(format!("the command failed under sudo ({status})"))),
    }
}

/// Returns the arguments of sudo before the binary. `env` sets the variables, because that works with every sudo and
/// every policy. Secrets are the exception, because all users can read arguments.
fn sudo_arguments(variables: &[(String, String)], has_terminal: bool) -> Vec<String> {
    let (secret, plain): (Vec<_>, Vec<_>) = variables.iter().partition(|(name, value)| is_secret(name, value));
    let mut arguments = Vec::new();
    if !has_terminal {
        arguments.push("-n".to_owned());
    }
    if !secret.is_empty() {
        let names: Vec<&str> = secret.iter().map(|(name, _)| name.as_str()).collect();
        arguments.push(format!("--preserve-env={}", names.join(",")));
    }

    // Without `secure_path`, sudo would search the caller's PATH.
    arguments.push("/usr/bin/env".to_owned());
    arguments.extend(plain.iter().map(|(name, value)| format!("{name}={value}")));
    arguments
}

/// Returns whether a variable has a credential, also as part of a URL.
fn is_secret(name: &str, value: &str) -> bool {
    let may_be_url = name.starts_with("COPEPOD_") || name.to_uppercase().ends_with("_PROXY");
    ["TOKEN", "KEY", "PASSWORD", "SECRET"].iter().any(|word| name.contains(word)) || may_be_url && value.contains('@')
}

/// Returns the PATH of the process that sudo runs. The system's programs come first, so that root does not run a user's
/// program of the same name. The caller's absolute directories follow, for systems that keep programs elsewhere.
fn path_for_sudo(path_of_caller: &str) -> String {
    let others = path_of_caller.split(':').filter(|it| it.starts_with('/') && !SYSTEM_DIRECTORIES.contains(it));
    let directories: Vec<&str> = SYSTEM_DIRECTORIES.into_iter().chain(others).collect();

    directories.join(":")
}

/// Returns root's own PATH, followed by the system directories that it is missing.
fn path_with_system_directories() -> OsString {
    let path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let mut directories: Vec<PathBuf> = env::split_paths(&path).collect();
    for directory in SYSTEM_DIRECTORIES.map(PathBuf::from) {
        if !directories.contains(&directory) {
            directories.push(directory);
        }
    }

    env::join_paths(directories).unwrap_or(path)
}

fn own_path() -> CliResult<PathBuf> {
    env::current_exe().context("failed to find the copepod binary")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(variables: &[(&str, &str)], has_terminal: bool) -> String {
        let variables: Vec<_> = variables.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        sudo_arguments(&variables, has_terminal).join(" ")
    }

    #[test]
    fn sudo_asks_for_a_password_only_at_a_terminal() {
        assert_eq!(arguments(&[("COPEPOD_LAB", "a")], true), "/usr/bin/env COPEPOD_LAB=a");
        assert_eq!(arguments(&[("COPEPOD_LAB", "a")], false), "-n /usr/bin/env COPEPOD_LAB=a");
    }

    #[test]
    fn secrets_are_not_among_the_arguments() {
        let variables =
            [("COPEPOD_TOKEN", "hidden"), ("https_proxy", "http://ada:hidden@proxy"), ("PATH", "/home/ada@corp/bin")];

        assert_eq!(
            arguments(&variables, true),
            "--preserve-env=COPEPOD_TOKEN,https_proxy /usr/bin/env PATH=/home/ada@corp/bin"
        );
    }

    #[test]
    fn root_searches_the_system_first_and_no_relative_directory() {
        assert_eq!(
            path_for_sudo("/home/ada/bin:.::node_modules/.bin:/usr/bin"),
            "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/home/ada/bin"
        );
    }

    #[test]
    fn the_program_under_sudo_is_the_first_word_after_env() {
        let cases = [
            ("/usr/local/bin/copepod down", Some("copepod")),
            ("/usr/bin/env PATH=/home/ada/copepod A=b copepod down", Some("copepod")),
            ("/usr/bin/make -C /home/ada/copepod", Some("make")),
            ("/usr/bin/env PATH=/home/ada/copepod bash", Some("bash")),
            ("/usr/bin/env", None),
            ("", None),
        ];

        for (command, program) in cases {
            assert_eq!(program_of(command), program.map(OsStr::new), "{command}");
        }
    }
}

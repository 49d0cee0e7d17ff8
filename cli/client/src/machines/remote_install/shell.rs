//! A root shell on another machine, over one connection of the system's `ssh`.
//!
//! So a key, a password or a second factor is asked for once, also on Windows, whose ssh shares no connections. The
//! remote command is just `sh`, which any login shell can start, and everything else is its input: no process list shows
//! it. A shell reads ahead, so input for another program is sent only after the shell has said that it starts that.

use std::{
    io::ErrorKind,
    process::Stdio,
    sync::atomic::{AtomicUsize, Ordering},
};

use copepod_api::shell_word;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use crate::{
    connection::streams::terminal::ask_password,
    error::{CliError, CliResult, ErrorContext},
    output::with_progress,
};

/// Begins the line with a command's exit code. A login script may print anything before the first one.
const END: &str = "copepod-exit-code=";

/// The longest answer is a kubeconfig.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

const UPLOAD_PART_BYTES: usize = 256 << 10;

/// As sudo itself allows.
const PASSWORD_ATTEMPTS_MAX: u32 = 3;

/// After the user's own options, which win. A machine that goes away ends the command within a minute.
/// ssh refuses to run our command if its configuration has a `RemoteCommand`.
const OPTIONS: [&str; 4] =
    ["RemoteCommand=none", "ConnectTimeout=30", "ServerAliveInterval=15", "ServerAliveCountMax=4"];

pub struct RootShell {
    pub destination: String,
    /// The login shell's `SSH_CONNECTION`, which sudo does not pass on.
    pub connection: String,
    /// It ends by itself when its input closes, after the shell has cleaned up.
    _ssh: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

fn ssh(options: &[String]) -> Command {
    let mut command = Command::new("ssh");
    command.args(options.iter().map(String::as_str).chain(OPTIONS).flat_map(|option| ["-o", option]));
    command
}

/// The host that ssh connects to, which for an alias is in its configuration.
pub async fn host_name(destination: &str, options: &[String]) -> Option<String> {
    configuration(destination, options)
        .await?
        .lines()
        .find_map(|line| line.strip_prefix("hostname "))
        .map(str::to_owned)
}

/// Returns the settings that ssh uses for this destination, one per line.
pub async fn configuration(destination: &str, options: &[String]) -> Option<String> {
    let settings = ssh(options).args(["-G", "--", destination]).stdin(Stdio::null()).output().await.ok()?;
    Some(String::from_utf8_lossy(&settings.stdout).into_owned())
}

impl RootShell {
    pub async fn open(destination: &str, options: &[String]) -> CliResult<RootShell> {
        let mut command = ssh(options);
        command.args(["-T", "--", destination, "sh"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound => CliError::new("ssh is not installed").hint("install the OpenSSH client"),
            _ => CliError::new(format!("cannot start ssh: {error}")),
        })?;
        let streams = child.stdin.take().zip(child.stdout.take());
        let (input, output) = streams.ok_or_else(|| CliError::new("cannot speak to ssh"))?;
        let mut shell = RootShell {
            destination: destination.to_owned(),
            connection: String::new(),
            _ssh: child,
            input,
            output: BufReader::new(output),
        };
        shell.run(":").await.map_err(|_| {
            CliError::new(format!("ssh could not start a shell on {destination}"))
                .hint(format!("make `ssh {destination}` work; --ssh-option passes a port or a key"))
        })?;
        shell.connection = shell.output("echo \"$SSH_CONNECTION\"").await?;
        if !shell.is_root().await? {
            shell.become_root().await?;
        }
        // `sudo` and `su` of some systems keep a PATH without the administrator's programs.
        shell.output("PATH=$PATH:/usr/sbin:/sbin; umask 022").await?;
        Ok(shell)
    }

    async fn is_root(&mut self) -> CliResult<bool> {
        Ok(self.output("id -u").await? == "0")
    }

    async fn become_root(&mut self) -> CliResult {
        let destination = self.destination.clone();
        let refused = |why: &str| {
            CliError::new(format!("cannot become root on {destination}: {why}"))
                .hint("log in as root, or as a user who may run any command with sudo")
        };
        if self.run("command -v sudo").await?.is_none() {
            return Err(refused("sudo is not installed"));
        }
        if self.run("sudo -n sh -c : 2>/dev/null").await?.is_some() {
            self.begin("exec sudo -n sh").await?;
        } else {
            let password = self.password().await?.map_err(refused)?;
            self.sudo_with(&password).await?;
        }
        if self.is_root().await? { Ok(()) } else { Err(refused("sudo has started a shell of another user")) }
    }

    /// Replaces the shell with one that sudo starts. sudo-rs reads beyond the password and discards the rest, so this
    /// waits until the new shell runs.
    async fn sudo_with(&mut self, password: &str) -> CliResult {
        // With -k, sudo reads the password even if it remembers one. Otherwise the shell would take it for a command.
        self.begin(&format!("exec sudo -k -S -p '' sh -c 'echo; echo {END}0; exec sh'")).await?;
        self.send(format!("{password}\n").as_bytes()).await?;
        self.outcome().await.map(drop)
    }

    /// One that sudo has accepted, or why there is none.
    async fn password(&mut self) -> CliResult<Result<String, &'static str>> {
        for _ in 0..PASSWORD_ATTEMPTS_MAX {
            let Some(password) = ask_password(&format!("password for sudo on {}: ", self.destination))? else {
                return Ok(Err("sudo needs a password, and there is no terminal to ask for it"));
            };
            // `printf` is part of the shell, so no process has the password as an argument.
            if self
                .run(&format!("printf '%s\\n' {} | sudo -k -S -p '' sh -c :", shell_word(&password)))
                .await?
                .is_some()
            {
                return Ok(Ok(password));
            }
        }
        Ok(Err("sudo has refused"))
    }

    /// The output without its last line feeds, or `None` if the command fails. Its errors go to the user.
    pub async fn run(&mut self, command: &str) -> CliResult<Option<String>> {
        self.send(format!("{{ {command}\n}} </dev/null; printf '\\n{END}%s\\n' $?\n").as_bytes()).await?;
        self.outcome().await
    }

    /// For commands that have no reason to fail, and no secret in them.
    pub async fn output(&mut self, command: &str) -> CliResult<String> {
        let output = self.run(command).await?;
        output.ok_or_else(|| CliError::new(format!("`{command}` failed on {}", self.destination)))
    }

    pub async fn upload(&mut self, bytes: &[u8], path: &str) -> CliResult {
        // If `cat` fails, the rest is still read, as the shell would take it for commands.
        let store = format!("{{ cat >{} || {{ cat >/dev/null; false; }}; }}", shell_word(path));
        self.begin(&format!("head -c {} | {store}; printf '\\n{END}%s\\n' $?", bytes.len())).await?;
        let n_sent = AtomicUsize::new(0);
        let doing =
            || format!("copying the binary: {} of {} MiB", n_sent.load(Ordering::Relaxed) >> 20, bytes.len() >> 20);
        with_progress(doing, async {
            for part in bytes.chunks(UPLOAD_PART_BYTES) {
                self.send(part).await?;
                n_sent.fetch_add(part.len(), Ordering::Relaxed);
            }
            Ok::<(), CliError>(())
        })
        .await?;
        let stored = self.outcome().await?.map(drop);
        stored.ok_or_else(|| CliError::new(format!("cannot write {path} on {}", self.destination)))
    }

    /// Starts a command of one line that reads what is sent next.
    async fn begin(&mut self, command: &str) -> CliResult {
        self.send(format!("printf '\\n{END}0\\n'; {command}\n").as_bytes()).await?;
        self.outcome().await.map(drop)
    }

    async fn send(&mut self, bytes: &[u8]) -> CliResult {
        let sent = self.input.write_all(bytes).await.and(self.input.flush().await);
        sent.map_err(|_| self.lost())
    }

    async fn outcome(&mut self) -> CliResult<Option<String>> {
        let mut output = Vec::new();
        loop {
            let start = output.len();
            let room = (OUTPUT_BYTES_MAX - start) as u64;
            (&mut self.output).take(room).read_until(b'\n', &mut output).await.context("ssh")?;
            match output[start..].strip_suffix(b"\n").map(|line| line.strip_prefix(END.as_bytes())) {
                Some(Some(code)) => {
                    return Ok((code == b"0").then(|| String::from_utf8_lossy(&output[..start]).trim_end().to_owned()));
                }
                Some(None) => (),
                None if output.len() < OUTPUT_BYTES_MAX => return Err(self.lost()),
                None => return Err(CliError::new(format!("a command on {} prints too much", self.destination))),
            }
        }
    }

    fn lost(&self) -> CliError {
        CliError::new(format!("the connection to {} has ended", self.destination))
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    fn local_shell() -> RootShell {
        let mut child = Command::new("sh").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        RootShell { destination: "here".to_owned(), connection: String::new(), _ssh: child, input, output }
    }

    #[tokio::test]
    async fn a_word_arrives_as_it_is_and_a_command_cannot_read_the_next() {
        let mut shell = local_shell();
        let word = "it's $HOME `id` \"a\\n\" \n;*";
        assert_eq!(shell.output(&format!("printf %s {}", shell_word(word))).await.unwrap(), word);
        assert_eq!(shell.run("cat; false").await.unwrap(), None);
        assert!(shell.run("exit").await.unwrap_err().message.contains("has ended"));
    }

    #[tokio::test]
    async fn no_command_is_lost_to_a_sudo_that_reads_ahead() {
        let directory = tempfile::tempdir().unwrap();
        let place = shell_word(&directory.path().display().to_string());
        let sudo =
            shell_word("#!/bin/sh\n[ \"$(dd bs=4096 count=1 2>/dev/null)\" = sesame ] && shift 4 && exec \"$@\"");
        let mut shell = local_shell();
        shell.output(&format!("cd {place} && echo {sudo} >sudo && chmod +x sudo && PATH=$PWD:$PATH")).await.unwrap();

        shell.sudo_with("sesame").await.unwrap();

        assert_eq!(shell.output("echo next").await.unwrap(), "next");
    }

    #[tokio::test]
    async fn an_upload_is_never_taken_for_commands() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name).display().to_string();
        let bytes = b"exit\n".repeat(100_000);
        let mut shell = local_shell();
        assert!(shell.upload(&bytes, &at("missing/file")).await.unwrap_err().message.contains("cannot write"));
        shell.upload(&bytes, &at("file")).await.unwrap();
        assert!(std::fs::read(at("file")).unwrap() == bytes);
    }
}

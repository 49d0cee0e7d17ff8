//! Tells the flags of `copepod install --ssh` from those that are for the machine.
//!
//! The machine's flags are not parsed here: a client on macOS or Windows does not know them, the files that they name
//! are on the machine, and this shell's `COPEPOD_` variables are not meant for it.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, CommandFactory, Parser, ValueEnum};

use crate::{
    consent::Consent,
    error::{CliError, CliResult},
    flags::server_address,
    verbs::admin::letsencrypt::LetsEncryptOffer,
};

#[derive(Args)]
pub struct SshArgs {
    /// Install on a remote machine using ssh and sudo. An agent, or a server with --join, joins the current context's
    /// cluster without needing an address or token. A new cluster is added to your kubeconfig as a context
    #[arg(long, global = true, value_name = "USER@HOST", value_parser = destination)]
    pub ssh: Option<String>,
    /// Option for ssh, such as Port=2222 or IdentityFile=key.pem; can be repeated
    #[arg(long = "ssh-option", global = true, value_name = "KEY=VALUE", requires = "ssh")]
    pub ssh_options: Vec<String>,
    /// Source of the Linux binary: a release directory or URL, a release archive, or a binary
    /// [default: COPEPOD_RELEASE_URL, this binary if it is compatible, or the published release of this version]
    #[arg(long, global = true, value_name = "PATH|URL", requires = "ssh")]
    pub release: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InstalledRole {
    /// A control plane server
    Server,
    /// A node agent
    Agent,
    /// A server and an agent on the same machine
    Both,
}

impl InstalledRole {
    pub(super) fn name(self) -> &'static str {
        match self {
            InstalledRole::Server => "server",
            InstalledRole::Agent => "agent",
            InstalledRole::Both => "both",
        }
    }

    pub(super) fn running(self) -> &'static str {
        match self {
            InstalledRole::Server => "the server is running and starts",
            InstalledRole::Agent => "the agent is running and starts",
            InstalledRole::Both => "the server and the agent are running and start",
        }
    }
}

#[derive(Parser)]
#[command(name = "copepod install", bin_name = "copepod install")]
pub struct RemoteInstall {
    pub(super) role: InstalledRole,
    #[command(flatten)]
    pub(super) ssh: SshArgs,
    #[command(flatten)]
    pub(super) offer: LetsEncryptOffer,
    #[command(flatten)]
    pub(super) consent: Consent,
    #[arg(long, value_name = "FILE")]
    pub(super) kubeconfig: Option<PathBuf>,
    #[arg(long)]
    pub(super) context: Option<String>,
    #[arg(long, short, value_name = "HOST[:PORT]", value_parser = server_address)]
    server: Option<String>,
    #[arg(long, value_name = "HOST[:PORT]", value_parser = server_address)]
    join: Option<Option<String>>,
    #[arg(long)]
    pub(super) token: Option<String>,
    #[arg(skip)]
    pub(super) passed: Vec<String>,
}

impl RemoteInstall {
    /// `None` for any other command, and if help is asked for.
    pub fn parse_if_meant(arguments: &[OsString]) -> Option<Result<RemoteInstall, clap::Error>> {
        let words: Vec<&str> = arguments.iter().skip(1).map(|word| word.to_str()).collect::<Option<_>>()?;
        let has_flag = |flag: &str| words.iter().any(|word| word.split('=').next() == Some(flag));
        if !has_flag("--ssh") || has_flag("--help") || has_flag("-h") {
            return None;
        }
        let command = RemoteInstall::command();
        let is_own = |flag: &str| {
            flag == "-s"
                || command.get_arguments().any(|own| own.get_long().is_some_and(|it| flag == format!("--{it}")))
        };
        let switches = command.get_arguments().filter(|own| !own.get_action().takes_values());
        let switches: Vec<&str> = switches.filter_map(clap::Arg::get_long).collect();
        let (mut own, mut passed) = (Vec::new(), Vec::new());
        let mut words = words.into_iter().peekable();
        while let Some(word) = words.next() {
            match word.split_once('=') {
                Some((flag, _)) if is_own(flag) => own.push(word),
                None if word.strip_prefix("--").is_some_and(|name| switches.contains(&name)) => own.push(word),
                None if is_own(word) => own.extend([word].into_iter().chain(words.next_if(|it| !it.starts_with('-')))),
                _ => passed.push(word),
            }
        }
        if passed.first() != Some(&"install") {
            return None;
        }
        passed.remove(0);
        let role = passed.iter().position(|word| !word.starts_with('-')).map(|place| passed.remove(place));
        let parsed = RemoteInstall::try_parse_from(["copepod install"].into_iter().chain(role).chain(own));
        Some(parsed.map(|parsed| RemoteInstall { passed: passed.into_iter().map(str::to_owned).collect(), ..parsed }))
    }

    pub(super) fn destination(&self) -> &str {
        self.ssh.ssh.as_deref().unwrap_or_default()
    }

    /// Returns the value of a flag that is for the machine.
    pub(super) fn passed_value(&self, flag: &str) -> Option<&str> {
        match self.passed.iter().position(|word| word == flag) {
            Some(place) => self.passed.get(place + 1).map(String::as_str),
            None => self.passed.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('=')),
        }
    }

    /// `Some` if the machine is to join a cluster, with the address of a server if one is given.
    pub(super) fn server_to_join(&self) -> CliResult<Option<Option<String>>> {
        let given = |address: &Option<String>| address.clone().filter(|address| !address.is_empty());
        match (self.role, &self.join) {
            (InstalledRole::Agent, None) => Ok(Some(given(&self.server))),
            (InstalledRole::Agent, Some(_)) => {
                Err(CliError::new("--join is for servers").hint("remove it: an agent always joins a cluster"))
            }
            _ if self.server.is_some() => {
                Err(CliError::new("--server is for agents").hint("to join an existing cluster, pass --join"))
            }
            (_, Some(address)) => Ok(Some(given(address))),
            (_, None) if self.token.is_some() || self.context.is_some() => {
                Err(CliError::new("--token and --context apply only to a machine that joins a cluster")
                    .hint("pass --join; or remove them, to create a new cluster"))
            }
            (_, None) => Ok(None),
        }
    }
}

/// Whatever ssh takes as a destination, but not as an option.
pub fn destination(text: &str) -> Result<String, String> {
    match text.is_empty() || text.starts_with('-') || text.contains(char::is_whitespace) {
        true => Err("expected USER@HOST, a host of ~/.ssh/config, or ssh://USER@HOST:PORT".to_owned()),
        false => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<Result<RemoteInstall, clap::Error>> {
        RemoteInstall::parse_if_meant(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn the_machine_gets_every_flag_but_those_of_this_side() {
        let line = "copepod --context c install --skip-checks agent --name both --ssh=u@h --token t --label a=b -s s1";
        let wanted = parse(line).unwrap().unwrap();
        assert_eq!(wanted.passed, ["--skip-checks", "--name", "both", "--label", "a=b"]);
        assert_eq!([wanted.passed_value("--name"), wanted.passed_value("--config")], [Some("both"), None]);
        assert_eq!(wanted.role, InstalledRole::Agent);
        assert_eq!(wanted.destination(), "u@h");
        assert_eq!(wanted.server_to_join().unwrap(), Some(Some("s1:6443".to_owned())));
    }

    #[test]
    fn the_flags_for_lets_encrypt_stay_on_this_side() {
        let line = "copepod install --agree-tos both --ssh h --letsencrypt a@b.test --letsencrypt-ca-file=ca --name n";
        assert_eq!(parse(line).unwrap().unwrap().passed, ["--name", "n"]);
    }

    #[test]
    fn hazards_are_accepted_on_this_side() {
        let line = "copepod install agent --ssh h --accept strands-data:shop/db --name n";
        assert_eq!(parse(line).unwrap().unwrap().passed, ["--name", "n"]);
    }

    #[test]
    fn other_commands_and_help_are_left_alone() {
        for line in ["copepod install both", "copepod install both --ssh h --help", "copepod exec p -- install --ssh h"]
        {
            assert!(parse(line).is_none(), "{line}");
        }
        for wrong in ["copepod install --ssh h", "copepod install both --ssh", "copepod install both --ssh=-oPort=1"] {
            assert!(parse(wrong).unwrap().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_server_joins_only_when_it_is_told_to() {
        let joins = |flags: &str| parse(&format!("copepod install {flags} --ssh h")).unwrap().unwrap().server_to_join();
        assert_eq!(joins("both").unwrap(), None);
        assert_eq!(joins("server --join").unwrap(), Some(None));
        assert_eq!(joins("both --join s1").unwrap(), Some(Some("s1:6443".to_owned())));
        assert_eq!(joins("agent").unwrap(), Some(None));
        for unclear in ["both --server s1", "server --token t", "server --context c", "agent --join"] {
            assert!(joins(unclear).is_err(), "{unclear}");
        }
    }
}

//! What a machine already has of Copepod, as a root shell on it finds out. Its version may be an earlier one.

use std::{collections::BTreeSet, net::Ipv4Addr};

use copepod_api::shell_word;
use serde_json::Value;

use super::shell::RootShell;
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    os::paths::{AGENT_DIR, ETC, SERVER_DIR},
};

/// The program of its services, or else one that a package or `install.sh` has put there.
const FIND_PROGRAM: &str = "for program in \
    $(systemctl cat copepod-server copepod-agent 2>/dev/null | sed -n 's/^ExecStart=\\(\\/[^ ]*copepod\\) .*/\\1/p') \
    /usr/bin/copepod /usr/local/bin/copepod; do if [ -x \"$program\" ]; then echo \"$program\"; break; fi; done";

pub struct RemoteMachine {
    pub architecture: &'static str,
    pub program: Option<String>,
    /// Of its server, if that has a cluster.
    pub admin: Option<Client>,
    /// The CAs that its agent trusts, if that has joined a cluster.
    pub node_ca: Option<String>,
}

impl RemoteMachine {
    pub async fn examine(shell: &mut RootShell) -> CliResult<RemoteMachine> {
        let destination = shell.destination.clone();
        let architecture = match shell.output("uname -sm").await?.as_str() {
            "Linux x86_64" => "amd64",
            "Linux aarch64" => "arm64",
            other => {
                return Err(CliError::new(format!("{destination} runs {other}"))
                    .hint("servers and nodes need Linux on x86-64 or arm64"));
            }
        };
        if shell.run("test -d /run/systemd/system").await?.is_none() {
            return Err(CliError::new(format!("{destination} does not run systemd"))
                .hint("start `copepod server` or `copepod agent` there with its own process supervisor"));
        }
        let program = Some(shell.output(FIND_PROGRAM).await?).filter(|program| !program.is_empty());
        let admin = admin(shell, program.as_deref()).await?;
        let path = data_directory(shell, program.as_deref(), "agent", AGENT_DIR).await? + "/identity/membership.json";
        let node_ca = read(shell, &path).await?.map(|text| authority(&text).context(&path)).transpose()?;
        Ok(RemoteMachine { architecture, program, admin, node_ca })
    }
}

/// A client with the credentials of the machine's server, for the address that it advertises.
pub async fn admin(shell: &mut RootShell, program: Option<&str>) -> CliResult<Option<Client>> {
    let path = admin_kubeconfig_path(shell, program).await?;
    read(shell, &path).await?.map(|text| Client::of_admin_kubeconfig(&path, &text)).transpose()
}

/// Reads from the API on the server's machine, so it works where only SSH gets through. `None` if the request fails.
pub async fn api_get(shell: &mut RootShell, program: &str, path: &str) -> CliResult<Option<Value>> {
    let kubeconfig = admin_kubeconfig_path(shell, Some(program)).await?;
    let command = [program, "get", "--raw", path, "--kubeconfig", kubeconfig.as_str()].map(shell_word).join(" ");
    let answer = shell.run(&format!("{command} 2>/dev/null")).await?;

    answer.map(|text| serde_json::from_str::<Value>(&text).context(path)).transpose()
}

/// Whether the machine's server runs, and can read the cluster's state.
pub async fn is_serving(shell: &mut RootShell, program: Option<&str>) -> CliResult<bool> {
    let Some(program) = program else { return Ok(false) };
    Ok(api_get(shell, program, "/api/v1/namespaces/kube-system").await?.is_some())
}

/// Whether the machine has settings for Copepod.
pub async fn has_configuration(shell: &mut RootShell) -> CliResult<bool> {
    Ok(!shell.output(&format!("ls {ETC} 2>/dev/null; :")).await?.is_empty())
}

/// Returns the name that a new server or agent gets without `--name`. `file` is the value of `--config`.
pub async fn default_name(
    shell: &mut RootShell,
    program: Option<&str>,
    role: &str,
    file: Option<&str>,
) -> CliResult<String> {
    match setting(shell, program, role, file, "COPEPOD_NAME", "name").await? {
        Some(name) => Ok(name),
        None => Ok(shell.output("uname -n").await?.to_lowercase()),
    }
}

/// Returns the public address that the installer has saved for the node, if that differs from its cluster address.
pub async fn external_address(shell: &mut RootShell) -> CliResult<Option<Ipv4Addr>> {
    let saved = setting(shell, None, "agent", None, "COPEPOD_EXTERNAL_ADDRESS", "externalAddress").await?;
    Ok(saved.and_then(|address| address.parse().ok()))
}

pub async fn admin_kubeconfig_path(shell: &mut RootShell, program: Option<&str>) -> CliResult<String> {
    Ok(data_directory(shell, program, "server", SERVER_DIR).await? + "/admin.kubeconfig")
}

/// The files that `copepod install` has written, each with its inode and time, which change when it is written again.
pub async fn installed_files(shell: &mut RootShell) -> CliResult<BTreeSet<(String, String)>> {
    let command = format!("cat {ETC}/installed 2>/dev/null | xargs -r stat -c '%i %y  %n' 2>/dev/null; :");
    let files = shell.output(&command).await?;
    Ok(files
        .lines()
        .filter_map(|line| line.split_once("  "))
        .map(|(stamp, path)| (path.into(), stamp.into()))
        .collect())
}

/// Those that start at boot, each with its state, such as `copepod-server (active)`.
pub async fn services(shell: &mut RootShell) -> CliResult<Vec<String>> {
    let command = "for unit in copepod-server copepod-agent; do \
        if systemctl -q is-enabled $unit 2>/dev/null; then echo \"$unit ($(systemctl is-active $unit))\"; fi; done";
    Ok(shell.output(command).await?.lines().map(str::to_owned).collect())
}

fn authority(membership: &str) -> Result<String, String> {
    let membership: Value = serde_json::from_str(membership).map_err(|error| error.to_string())?;
    membership["authority"].as_str().map(str::to_owned).ok_or_else(|| "it has no CA".to_owned())
}

pub async fn read(shell: &mut RootShell, path: &str) -> CliResult<Option<String>> {
    match shell.run(&format!("test -e {}", shell_word(path))).await? {
        Some(_) => shell.output(&format!("cat {}", shell_word(path))).await.map(Some),
        None => Ok(None),
    }
}

pub async fn data_directory(
    shell: &mut RootShell,
    program: Option<&str>,
    role: &str,
    usual: &str,
) -> CliResult<String> {
    let directory = setting(shell, program, role, None, "COPEPOD_DATA_DIR", "dataDir").await?;
    Ok(directory.unwrap_or_else(|| usual.to_owned()))
}

/// Returns a setting as the service has it: from its environment file, or else from its configuration file.
async fn setting(
    shell: &mut RootShell,
    program: Option<&str>,
    role: &str,
    file: Option<&str>,
    variable_name: &str,
    key: &str,
) -> CliResult<Option<String>> {
    let environment = read(shell, &format!("{ETC}/{role}.env")).await?.unwrap_or_default();
    let variable = |name: &str| {
        let value = environment.lines().rev().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='));
        value.map(|value| value.trim_matches('"')).filter(|value| !value.is_empty())
    };
    let program = match (variable(variable_name), program) {
        (None, Some(program)) => program,
        (value, _) => return Ok(value.map(str::to_owned)),
    };

    let file = file.or_else(|| variable("COPEPOD_CONFIG"));
    let file = file.map(|file| format!(" --config {}", shell_word(file))).unwrap_or_default();
    let settings = shell.output(&format!("{} config show {role}{file}", shell_word(program))).await?;
    let row = settings.lines().find_map(|line| line.strip_prefix(&format!("{role}.{key} ")));
    let value = row.and_then(|row| row.trim_start().split("  ").next());
    let value = value.ok_or_else(|| CliError::new(format!("{program} does not show the setting {role}.{key}")))?;

    Ok((value != "-").then(|| value.to_owned()))
}

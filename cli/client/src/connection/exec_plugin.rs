//! Runs the `exec` credential plugin of a kubeconfig (`client.authentication.k8s.io`).

use std::{
    io::{ErrorKind, IsTerminal},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Mutex,
};

use copepod_api::{Timestamp, json::set_field};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::limited_input::{TEXT_BYTES_MAX, command_output},
};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ExecPlugin {
    api_version: String,
    command: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<PluginVariable>>,
    install_hint: Option<String>,
    interactive_mode: Option<InteractiveMode>,
    #[serde(default)]
    provide_cluster_info: bool,
    #[serde(skip)]
    cluster: Value,
    #[serde(skip)]
    last: Mutex<Option<PluginCredential>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
enum InteractiveMode {
    Never,
    IfAvailable,
    Always,
}

#[derive(Deserialize)]
struct PluginVariable {
    name: String,
    value: String,
}

/// The `status` of an ExecCredential.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PluginCredential {
    pub token: Option<String>,
    pub client_certificate_data: Option<String>,
    pub client_key_data: Option<String>,
    expiration_timestamp: Option<String>,
}

impl ExecPlugin {
    /// A command with a slash is relative to `directory`, that of the kubeconfig. `cluster` is what a plugin may ask for.
    pub fn new(settings: &Value, directory: &Path, cluster: Value) -> CliResult<ExecPlugin> {
        let mut plugin = ExecPlugin { cluster, ..ExecPlugin::deserialize(settings).context("exec")? };
        if plugin.command.components().count() > 1 {
            plugin.command = directory.join(&plugin.command);
        }
        Ok(plugin)
    }

    /// Runs the plugin at the first call, and again when its credential has expired.
    pub fn credential(&self) -> CliResult<PluginCredential> {
        let mut last = copepod_base::lock(&self.last);
        let is_ahead = |end: &str| end.parse::<Timestamp>().is_ok_and(|end| Timestamp::now() < end);
        match last.clone().filter(|last| last.expiration_timestamp.as_deref().is_none_or(is_ahead)) {
            Some(credential) => Ok(credential),
            None => Ok(last.insert(self.run()?).clone()),
        }
    }

    fn run(&self) -> CliResult<PluginCredential> {
        let failed = |why: String| CliError::new(format!("the credential plugin {} {why}", self.command.display()));
        let mode = self.interactive_mode;
        let is_interactive = mode != Some(InteractiveMode::Never) && std::io::stdin().is_terminal();
        if mode == Some(InteractiveMode::Always) && !is_interactive {
            return Err(failed("needs a terminal (interactiveMode: Always)".to_owned()));
        }
        let mut info =
            json!({"apiVersion": self.api_version, "kind": "ExecCredential", "spec": {"interactive": is_interactive}});
        if self.provide_cluster_info {
            set_field(&mut info, ["spec", "cluster"], self.cluster.clone());
        }
        let mut command = Command::new(&self.command);
        command
            .args(self.args.iter().flatten())
            .envs(self.env.iter().flatten().map(|variable| (&variable.name, &variable.value)))
            .env("KUBERNETES_EXEC_INFO", info.to_string())
            .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
            .stderr(Stdio::inherit());
        let output = command_output(&mut command, TEXT_BYTES_MAX).map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => failed(format!("printed more than {} MiB", TEXT_BYTES_MAX >> 20)),
            kind => CliError {
                hint: self.install_hint.clone().filter(|_| kind == ErrorKind::NotFound),
                ..failed(format!("cannot be started: {error}"))
            },
        })?;
        if !output.status.success() {
            return Err(failed(format!("failed with {}", output.status)));
        }
        // The output is never shown, as it may hold a credential.
        let answer = serde_json::from_slice(&output.stdout).or_else(|_| serde_yaml::from_slice(&output.stdout));
        let answer: Value = answer.unwrap_or_default();
        let credential = PluginCredential::deserialize(&answer["status"]).ok();
        let is_whole = |it: &PluginCredential| match (&it.client_certificate_data, &it.client_key_data) {
            (None, None) => it.token.is_some(),
            (certificate, key) => certificate.is_some() && key.is_some(),
        };
        let credential = credential.filter(|it| is_whole(it) && answer["apiVersion"] == self.api_version);
        credential.ok_or_else(|| failed(format!("printed no {} ExecCredential with a token or key", self.api_version)))
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: &str = "client.authentication.k8s.io/v1";

    fn plugin(script: &str, status: Value) -> ExecPlugin {
        let output = json!({"apiVersion": VERSION, "kind": "ExecCredential", "status": status}).to_string();
        let env = json!([{"name": "OUTPUT", "value": output}]);
        let settings = json!({"apiVersion": VERSION, "command": "sh", "args": ["-c", script], "env": env});
        ExecPlugin::new(&settings, Path::new("/"), Value::Null).unwrap()
    }

    #[test]
    fn a_plugin_runs_again_only_when_its_credential_has_expired() {
        for (end, is_kept) in [("2000-01-01T00:00:00Z", false), ("3000-01-01T00:00:00Z", true)] {
            let plugin =
                plugin(r#"echo "$OUTPUT" | sed s/PID/$$/"#, json!({"token": "PID", "expirationTimestamp": end}));
            let token = || plugin.credential().unwrap().token.unwrap();
            assert_eq!(token() == token(), is_kept, "{end}");
        }
    }

    #[test]
    fn a_failure_is_an_error_that_shows_no_output() {
        for (script, status, expected) in [
            (r#"echo "$OUTPUT"; exit 3"#, json!({"token": "secret"}), "failed with exit status: 3"),
            (r#"echo "$OUTPUT""#, json!({"clientKeyData": "secret"}), "printed no"),
            ("exec yes secret", json!({}), "printed more than 16 MiB"),
            ("echo secret", json!({}), "printed no"),
        ] {
            let message = plugin(script, status).credential().err().unwrap().message;
            assert!(message.contains(expected) && !message.contains("secret"), "{message}");
        }
    }
}

//! Docker's `config.json`, and the credential helpers that it refers to.

use std::{
    collections::BTreeMap,
    env,
    io::{self, ErrorKind, Seek, Write},
    path::PathBuf,
    process::Command,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};

use super::{config_key, registry_host};
use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::{self, limited_input},
};

/// The user name with which a credential helper marks its secret as an identity token.
const TOKEN_USER: &str = "<token>";

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DockerConfig {
    auths: BTreeMap<String, RegistryLogin>,
    /// The helper for all registries.
    #[serde(skip_serializing)]
    creds_store: String,
    /// The helpers for single registries.
    #[serde(skip_serializing)]
    cred_helpers: BTreeMap<String, String>,
}

#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct RegistryLogin {
    /// `USER:PASSWORD` in Base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    auth: String,
    #[serde(rename = "identitytoken", skip_serializing_if = "String::is_empty")]
    identity_token: String,
}

/// The output of a credential helper's `get`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperResponse {
    username: String,
    secret: String,
}

/// Where Docker keeps the login for a registry.
enum LoginSource<'a> {
    File(&'a RegistryLogin),
    Helper { name: &'a str, server: &'a str },
}

impl RegistryLogin {
    pub fn with_password(username: &str, password: &str) -> RegistryLogin {
        RegistryLogin { auth: BASE64_STANDARD.encode(format!("{username}:{password}")), ..RegistryLogin::default() }
    }
}

impl DockerConfig {
    pub fn with_logins(auths: BTreeMap<String, RegistryLogin>) -> DockerConfig {
        DockerConfig { auths, ..DockerConfig::default() }
    }

    /// Reads the file that `docker` would use. It has no logins if it is missing.
    pub fn of_user() -> CliResult<DockerConfig> {
        let chosen = env::var_os("DOCKER_CONFIG").filter(|directory| !directory.is_empty()).map(PathBuf::from);
        let Some(directory) = chosen.or_else(|| Some(os::home_directory()?.join(".docker"))) else {
            return Err(CliError::new("cannot find Docker's configuration").hint("set DOCKER_CONFIG to its directory"));
        };

        let path = directory.join("config.json");
        match limited_input::read_text_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(DockerConfig::default()),
            text => serde_json::from_str(&text.context(path.display())?).map_err(|error| {
                // The parser's own message may quote a password.
                CliError::new(format!("{}:{}: this is not a valid Docker configuration", path.display(), error.line()))
            }),
        }
    }

    pub fn login(&self, registry: &str) -> CliResult<RegistryLogin> {
        let found = match self.source(registry) {
            Some(LoginSource::File(login)) => Ok(login.clone()),
            Some(LoginSource::Helper { name, server }) => ask_helper(name, server),
            None => Err(CliError::new(format!("Docker has no login for {registry}"))),
        };
        found.map_err(|error| error.hint(format!("run `docker login {registry}` first, or omit --from-docker")))
    }

    fn source<'a>(&'a self, registry: &'a str) -> Option<LoginSource<'a>> {
        if let Some((server, name)) = entry(&self.cred_helpers, registry).filter(|(_, name)| !name.is_empty()) {
            return Some(LoginSource::Helper { name, server });
        }

        // With a store, the entries of `auths` are empty, but have the names under which the store knows the registries.
        let saved = entry(&self.auths, registry);
        let has_own_entry = entry(&self.cred_helpers, registry).is_some();
        if !self.creds_store.is_empty() && !has_own_entry {
            let server = saved.map_or(config_key(registry), |(server, _)| server);
            return Some(LoginSource::Helper { name: &self.creds_store, server });
        }
        saved.map(|(_, login)| login).filter(|login| **login != RegistryLogin::default()).map(LoginSource::File)
    }
}

/// Finds the entry for a registry. Older versions of Docker wrote URLs as keys.
fn entry<'a, T>(entries: &'a BTreeMap<String, T>, registry: &str) -> Option<(&'a str, &'a T)> {
    let by_host = || entries.iter().find(|(key, _)| registry_host(key).is_ok_and(|host| host == registry));
    entries.get_key_value(config_key(registry)).or_else(by_host).map(|(key, value)| (key.as_str(), value))
}

fn ask_helper(name: &str, server: &str) -> CliResult<RegistryLogin> {
    let program = format!("docker-credential-{name}");
    let run = || -> io::Result<_> {
        let mut input = tempfile::tempfile()?;
        input.write_all(server.as_bytes())?;
        input.rewind()?;
        limited_input::command_output(Command::new(&program).arg("get").stdin(input), limited_input::TEXT_BYTES_MAX)
    };
    let output = run().context(format_args!("failed to run {program}"))?;

    // A helper reports its errors on standard output.
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stdout);
        return Err(CliError::new(format!("{program} returned no login for {server}: {}", reason.trim())));
    }

    match serde_json::from_slice(&output.stdout) {
        Ok(HelperResponse { secret, .. }) if secret.is_empty() => {
            Err(CliError::new(format!("{program} has no login for {server}")))
        }
        Ok(HelperResponse { username, secret }) if username == TOKEN_USER => {
            Ok(RegistryLogin { identity_token: secret, ..RegistryLogin::default() })
        }
        Ok(HelperResponse { username, secret }) => Ok(RegistryLogin::with_password(&username, &secret)),
        Err(_) => Err(CliError::new(format!("{program} returned an invalid response"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn source_of(config: &Value, registry: &str) -> String {
        match DockerConfig::deserialize(config).unwrap().source(registry) {
            Some(LoginSource::File(login)) => json!(login).to_string(),
            Some(LoginSource::Helper { name, server }) => format!("{name} {server}"),
            None => "none".to_owned(),
        }
    }

    #[test]
    fn a_login_is_found_where_docker_keeps_it() {
        let auths = json!({
            "https://index.docker.io/v1/": {"auth": "aHVi"}, "https://old.test": {"identitytoken": "t"}, "empty.test": {},
        });
        let plain = json!({"auths": auths});
        let helped = json!({"auths": auths, "credsStore": "desktop", "credHelpers": {"gcr.io": "gcloud"}});

        for (config, registry, expected) in [
            (&plain, "docker.io", r#"{"auth":"aHVi"}"#),
            (&plain, "old.test", r#"{"identitytoken":"t"}"#),
            (&plain, "empty.test", "none"),
            (&plain, "ghcr.io", "none"),
            (&helped, "gcr.io", "gcloud gcr.io"),
            (&helped, "docker.io", "desktop https://index.docker.io/v1/"),
            (&helped, "old.test", "desktop https://old.test"),
            (&helped, "ghcr.io", "desktop ghcr.io"),
        ] {
            assert_eq!(source_of(config, registry), expected, "{registry}");
        }
    }
}

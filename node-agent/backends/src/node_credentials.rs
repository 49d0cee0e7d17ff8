//! The node's own credentials, for all its pods: those that `docker login` has saved, and those of credential
//! providers.

mod providers;

use std::{
    fs, io,
    path::PathBuf,
    process::{Output, Stdio},
    sync::Arc,
    time::Duration,
};

use copepod_images::{NodePullCredentials, Reference, Registries, RegistryAuthConfig, pattern_matches};
use copepod_interfaces::pull_credentials;
use futures::FutureExt;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
    time::timeout,
};

use self::providers::CredentialProviders;

/// The time limit of a credential helper or provider. It may call a cloud service, and kubelets wait as long.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// The limit for each output stream of a credential helper or provider.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// The name under which Docker stores the login for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// What a credential helper prints if it has no login for a registry.
const NO_LOGIN: &str = "credentials not found in native keychain";

pub struct NodeRegistryLogins {
    docker_config: PathBuf,
    providers: CredentialProviders,
}

impl NodeRegistryLogins {
    /// Fails if the configuration is invalid now. Later changes are read when credentials are needed.
    pub fn new(registries: &Registries) -> Result<Arc<NodeRegistryLogins>, String> {
        let logins = NodeRegistryLogins {
            docker_config: registries.docker_config.clone(),
            providers: CredentialProviders::new(
                registries.image_credential_provider_config.clone(),
                registries.image_credential_provider_bin_dir.clone(),
            ),
        };
        logins.docker()?;
        logins.providers.configured()?;
        Ok(logins.into())
    }

    /// The credentials that may be valid for an image. A provider that fails is logged, and the others are still used.
    pub async fn of(&self, image: &Reference) -> NodePullCredentials {
        let mut failed_sources = Vec::new();
        let config = self.docker().unwrap_or_else(|error| {
            tracing::warn!(error, "failed to read the node's registry credentials; pulling without them");
            failed_sources.push(self.docker_config.display().to_string());
            Value::Null
        });
        let mut logins = pull_credentials::credentials(config.get("auths"), "");
        for found in [helper_logins(&config, image).await, self.providers.of(image).await] {
            logins.extend(found.logins);
            failed_sources.extend(found.failed_sources);
        }
        NodePullCredentials { logins, failed_sources }
    }

    /// The same as a callback for the image store.
    pub fn to_ask(self: &Arc<NodeRegistryLogins>) -> copepod_images::NodeCredentialSource {
        let logins = self.clone();
        Arc::new(move |image: Reference| {
            let logins = logins.clone();
            async move { logins.of(&image).await }.boxed()
        })
    }

    fn docker(&self) -> Result<Value, String> {
        let named = |error: &dyn std::fmt::Display| format!("{}: {error}", self.docker_config.display());
        match fs::read(&self.docker_config) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Value::Null),
            Err(error) => Err(named(&error)),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| named(&error)),
        }
    }
}

/// Returns the registry names to look up, each with its helper: `credHelpers` for single registries, and `credsStore`
/// for all.
fn helpers_for<'a>(config: &'a Value, image: &'a Reference) -> Vec<(&'a str, &'a str)> {
    let entries = |field: &str| config.get(field).and_then(Value::as_object).into_iter().flatten();
    let store = config.get("credsStore").and_then(Value::as_str).unwrap_or_default();

    let mut wanted: Vec<(&str, &str)> =
        entries("credHelpers").filter_map(|(registry, helper)| Some((registry.as_str(), helper.as_str()?))).collect();
    wanted.extend(entries("auths").map(|(registry, _)| (registry.as_str(), store)));
    wanted.retain(|(registry, _)| pattern_matches(registry, image));
    if wanted.is_empty() {
        let registry = if image.registry() == "docker.io" { DOCKER_HUB } else { image.registry() };
        wanted.push((registry, store));
    }

    wanted.retain(|(_, helper)| !helper.is_empty());
    wanted
}

async fn helper_logins(config: &Value, image: &Reference) -> NodePullCredentials {
    let mut found = NodePullCredentials::default();
    for (registry, helper) in helpers_for(config, image) {
        match ask_helper(helper, registry).await {
            Ok((username, password)) if username.is_empty() && password.is_empty() => (),
            Ok((username, password)) => {
                let registry = registry.to_owned();
                found.logins.push(RegistryAuthConfig { registry, username, password, secret: String::new() });
            }
            // The general store is asked about public registries too.
            Err(error) if error.contains(NO_LOGIN) && config["credHelpers"].get(registry).is_none() => {
                tracing::debug!(helper, registry, error, "the credential store has no login");
            }
            Err(error) => {
                tracing::warn!(
                    helper,
                    registry,
                    error,
                    "the credential helper failed; pulling without its credentials"
                );
                found.failed_sources.push(format!("docker-credential-{helper}"));
            }
        }
    }
    found
}

async fn ask_helper(helper: &str, registry: &str) -> Result<(String, String), String> {
    let mut command = Command::new(format!("docker-credential-{helper}"));
    let answer = ask(command.arg("get"), registry.as_bytes()).await?;
    let text = |name: &str| answer.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    Ok((text("Username"), text("Secret")))
}

/// Runs a program that gets a request on stdin and answers with JSON.
pub(super) async fn ask(command: &mut Command, question: &[u8]) -> Result<Value, String> {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let exchange = async {
        let mut process = command.spawn()?;
        if let Some(mut stdin) = process.stdin.take() {
            // The program may answer without reading all of its input.
            let _ = stdin.write_all(question).await;
        }
        let (stdout, stderr) =
            futures::future::try_join(read_output(process.stdout.take()), read_output(process.stderr.take())).await?;
        process.wait().await.map(|status| Output { status, stdout, stderr })
    };
    let output = timeout(ANSWER_MAX, exchange)
        .await
        .map_err(|_| format!("no response within {} s", ANSWER_MAX.as_secs()))?
        .map_err(|error: io::Error| format!("failed to run it: {error}"))?;
    if !output.status.success() {
        let message = [output.stderr, output.stdout].concat();
        return Err(format!("{}: {}", output.status, String::from_utf8_lossy(&message).trim()));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| format!("invalid response: {error}"))
}

async fn read_output(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut bytes).await?;
    }
    if bytes.len() as u64 > OUTPUT_BYTES_MAX {
        return Err(io::Error::other(format!("it printed more than {} MiB", OUTPUT_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn what_docker_has_written_down_is_for_all_pods_of_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.json");
        fs::write(&path, r#"{"auths": {"r.io": {"auth": "dTpw"}, "s.io": {}}}"#).unwrap();
        let registries = Registries {
            docker_config: path.clone(),
            image_credential_provider_config: dir.path().join("none.yaml"),
            ..Registries::default()
        };
        let logins = NodeRegistryLogins::new(&registries).unwrap();
        let told = |logins: Vec<RegistryAuthConfig>| {
            let told = logins.iter().map(|login| format!("{}={}:{}", login.registry, login.username, login.password));
            told.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(told((logins.to_ask())("r.io/app".parse().unwrap()).await.logins), "r.io=u:p");

        fs::write(&path, "{").unwrap();
        assert!(
            logins.of(&"r.io/app".parse().unwrap()).await.logins.is_empty(),
            "a mistake made later stops nobody else"
        );
        assert!(NodeRegistryLogins::new(&registries).err().unwrap().contains("config.json"));
    }

    #[tokio::test]
    async fn a_program_answers_or_is_named_with_what_it_says() {
        let dir = tempfile::tempdir().unwrap();
        let program = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            path
        };
        let echo = program("echo", "cat");
        assert_eq!(ask(&mut Command::new(&echo), b"[1]").await.unwrap(), serde_json::json!([1]));
        let fails = program("fails", "echo 'no such role' >&2; exit 3");
        let error = ask(&mut Command::new(&fails), b"").await.unwrap_err();
        assert!(error.contains('3') && error.contains("no such role"), "{error}");
        assert!(ask(&mut Command::new(dir.path().join("none")), b"").await.unwrap_err().contains("failed to run"));
        assert!(ask(&mut Command::new("yes"), b"").await.unwrap_err().contains("more than 1 MiB"));
    }

    #[test]
    fn the_credential_store_serves_registries_without_a_helper() {
        let config = serde_json::json!({"credsStore": "store", "credHelpers": {"own.test": "own"}});
        for (image, expected) in [
            ("r.test/app", ("r.test", "store")),
            ("own.test/app", ("own.test", "own")),
            ("nginx", ("https://index.docker.io/v1/", "store")),
        ] {
            let image: Reference = image.parse().unwrap();
            assert_eq!(helpers_for(&config, &image), [expected]);
            assert!(helpers_for(&Value::Null, &image).is_empty());
        }
    }

    #[tokio::test]
    async fn a_failed_pull_reports_the_helper_that_failed() {
        let config = serde_json::json!({"credsStore": "not-installed"});
        let found = helper_logins(&config, &"r.test/app".parse().unwrap()).await;

        let kind = copepod_api::pod::obstacles::PullFailureKind::AccessDenied;
        let error = found.explain(copepod_interfaces::PullError::new(kind, "401"));
        assert!(error.to_string().contains("from docker-credential-not-installed"), "{error}");
    }
}

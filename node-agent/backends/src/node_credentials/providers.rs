//! Credential providers of kubelets, with their configuration and protocol.
//!
//! Passwords of cloud registries expire after hours, so a Secret with one must be updated all the time. With a
//! provider, the node gets a password when it needs one. The provider's response says for how long it is valid and for
//! what: for the image, for all images of the registry, or for everything.

use std::{
    collections::BTreeMap,
    fs, io,
    path::PathBuf,
    sync::{Arc, Mutex as Lock},
    time::{Duration, Instant},
};

use copepod_api::{
    decode::{self, DecodeLimits},
    time::parse_duration,
};
use copepod_images::{NodePullCredentials, Reference, RegistryAuthConfig, pattern_matches};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{process::Command, sync::Mutex};

use super::ask;

pub struct CredentialProviders {
    config: PathBuf,
    programs: PathBuf,
    /// The cached responses of each provider. A task that finds a provider running waits, because the response may be
    /// valid for its image, too.
    answers: Lock<BTreeMap<String, Arc<Mutex<Answers>>>>,
}

/// The responses by what they are valid for.
type Answers = BTreeMap<Scope, Answer>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Image(String),
    Registry(String),
    Global,
}

struct Answer {
    logins: Vec<RegistryAuthConfig>,
    until: Instant,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    api_version: String,
    kind: String,
    #[serde(default)]
    providers: Vec<CredentialProvider>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CredentialProvider {
    /// The name of the program.
    name: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    api_version: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<Variable>,
    #[serde(default)]
    token_attributes: Option<Value>,
}

#[derive(Clone, Deserialize)]
struct Variable {
    name: String,
    value: String,
}

/// The response of a provider.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    cache_key_type: String,
    #[serde(default)]
    cache_duration: Option<String>,
    #[serde(default)]
    auth: Option<BTreeMap<String, Auth>>,
}

#[derive(Deserialize)]
struct Auth {
    username: String,
    password: String,
}

impl CredentialProviders {
    pub fn new(config: PathBuf, programs: PathBuf) -> CredentialProviders {
        CredentialProviders { config, programs, answers: Lock::default() }
    }

    /// The providers in the configuration; none if there is no such file.
    pub fn configured(&self) -> Result<Vec<CredentialProvider>, String> {
        let bytes = match fs::read(&self.config) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(format!("{}: {error}", self.config.display())),
            Ok(bytes) => bytes,
        };
        let read = || {
            let (value, _) = decode::yaml(&bytes, &DecodeLimits::default()).map_err(|error| error.to_string())?;
            let config: Config = serde_json::from_value(value).map_err(|error| error.to_string())?;
            if config.kind != "CredentialProviderConfig" || !config.api_version.starts_with("kubelet.config.k8s.io/") {
                let Config { api_version, kind, .. } = config;
                return Err(format!(
                    "expected CredentialProviderConfig of kubelet.config.k8s.io/v1, found {kind} of {api_version}"
                ));
            }
            config.providers.iter().try_for_each(CredentialProvider::check)?;
            Ok(config.providers)
        };
        read().map_err(|reason: String| format!("{}: {reason}", self.config.display()))
    }

    /// The credentials for an image, from all providers that match it.
    pub async fn of(&self, image: &Reference) -> NodePullCredentials {
        let mut failed_sources = Vec::new();
        let providers = self.configured().unwrap_or_else(|error| {
            tracing::warn!(error, "failed to load the credential providers; pulling without them");
            failed_sources.push("its credential providers".to_owned());
            Vec::new()
        });
        let mut logins = Vec::new();
        for provider in
            providers.iter().filter(|one| one.match_images.iter().any(|pattern| pattern_matches(pattern, image)))
        {
            match self.answer(provider, image).await {
                Ok(answered) => logins.extend(answered),
                Err(error) => {
                    failed_sources.push(provider.name.clone());
                    tracing::warn!(provider = provider.name, %image, error, "the credential provider failed; pulling without its credentials")
                }
            }
        }
        NodePullCredentials { logins, failed_sources }
    }

    async fn answer(
        &self,
        provider: &CredentialProvider,
        image: &Reference,
    ) -> Result<Vec<RegistryAuthConfig>, String> {
        let answers = {
            let mut all = self.answers.lock().unwrap_or_else(|lock| lock.into_inner());
            all.entry(provider.name.clone()).or_default().clone()
        };
        let mut answers = answers.lock().await;
        let now = Instant::now();
        answers.retain(|_, answer| answer.until > now);
        let repository = format!("{}/{}", image.registry(), image.repository());
        let scopes = [Scope::Image(repository.clone()), Scope::Registry(image.registry().to_owned()), Scope::Global];
        if let Some(known) = scopes.iter().find_map(|scope| answers.get(scope)) {
            return Ok(known.logins.clone());
        }

        let question = json!({
            "apiVersion": provider.api_version, "kind": "CredentialProviderRequest", "image": repository,
        });
        let mut command = Command::new(self.programs.join(&provider.name));
        command.args(&provider.args).envs(provider.env.iter().map(|variable| (&variable.name, &variable.value)));
        let said = ask(&mut command, question.to_string().as_bytes()).await?;
        let said: Response = serde_json::from_value(said).map_err(|error| format!("invalid response: {error}"))?;
        let [of_image, of_registry, global] = scopes;
        let scope = match said.cache_key_type.as_str() {
            "Image" => of_image,
            "Registry" => of_registry,
            "Global" => global,
            other => return Err(format!("invalid cacheKeyType {other:?}: expected Image, Registry or Global")),
        };
        let duration = said.cache_duration.as_ref().unwrap_or(&provider.default_cache_duration);
        let duration = parse_duration(duration).ok_or_else(|| format!("invalid duration {duration:?}"))?;
        let logins: Vec<RegistryAuthConfig> = said
            .auth
            .into_iter()
            .flatten()
            .map(|(registry, Auth { username, password })| RegistryAuthConfig {
                registry,
                username,
                password,
                secret: String::new(),
            })
            .collect();
        if duration > Duration::ZERO {
            let until = now.checked_add(duration).ok_or("the cache duration is too long")?;
            answers.insert(scope, Answer { logins: logins.clone(), until });
        }
        Ok(logins)
    }
}

impl CredentialProvider {
    fn check(&self) -> Result<(), String> {
        let CredentialProvider { name, api_version, default_cache_duration, .. } = self;
        if name.is_empty() || name.contains('/') || name == "." || name == ".." {
            return Err(format!(
                "providers: name {name:?} must be the name of an executable in the provider directory"
            ));
        }
        if !api_version.starts_with("credentialprovider.kubelet.k8s.io/") {
            return Err(format!(
                "provider {name}: invalid apiVersion {api_version:?}: expected credentialprovider.kubelet.k8s.io/v1"
            ));
        }
        if parse_duration(default_cache_duration).is_none() {
            return Err(format!(
                "provider {name}: invalid defaultCacheDuration {default_cache_duration:?}: expected a duration such \
                 as 12h"
            ));
        }
        if self.match_images.is_empty() {
            return Err(format!("provider {name}: matchImages is empty"));
        }
        if self.token_attributes.is_some() {
            return Err(format!(
                "provider {name}: tokenAttributes is not supported; providers do not receive ServiceAccount tokens"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const CONFIG: &str = r#"
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
  - name: ecr
    matchImages: ["*.dkr.ecr.*.amazonaws.com"]
    defaultCacheDuration: "12h"
    apiVersion: credentialprovider.kubelet.k8s.io/v1
    args: [get-credentials]
    env: [{name: REGION, value: eu}]
"#;

    /// Providers with this configuration. Their program records each request and returns `answer`.
    fn providers(dir: &std::path::Path, config: &str, answer: &str) -> CredentialProviders {
        fs::write(dir.join("config.yaml"), config).unwrap();
        let program = dir.join("ecr");
        let text = format!("#!/bin/sh\n(cat; echo \" $1 $REGION\") >> {}/asked\necho '{answer}'\n", dir.display());
        fs::write(&program, text).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        CredentialProviders::new(dir.join("config.yaml"), dir.to_owned())
    }

    fn asked(dir: &std::path::Path) -> Vec<String> {
        fs::read_to_string(dir.join("asked")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn a_program_is_asked_once_for_as_long_as_its_answer_holds() {
        let image = |name: &str| format!("1.dkr.ecr.eu.amazonaws.com/{name}").parse::<Reference>().unwrap();
        for (answer, n_asked) in [
            (r#""cacheKeyType": "Registry", "cacheDuration": "6h""#, 1),
            (r#""cacheKeyType": "Global""#, 1),
            (r#""cacheKeyType": "Image", "cacheDuration": "6h""#, 2),
            (r#""cacheKeyType": "Registry", "cacheDuration": "0s""#, 3),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let auth = r#""auth": {"*.dkr.ecr.*.amazonaws.com": {"username": "AWS", "password": "pw"}}"#;
            let providers = providers(dir.path(), CONFIG, &format!("{{{answer}, {auth}}}"));
            for name in ["a:1", "a:2", "b"] {
                let logins = providers.of(&image(name)).await.logins;
                assert_eq!((logins.len(), logins[0].username.as_str()), (1, "AWS"));
            }
            assert!(providers.of(&"docker.io/library/a".parse().unwrap()).await.logins.is_empty());
            let asked = asked(dir.path());
            assert_eq!(asked.len(), n_asked, "{answer}: {asked:?}");
            assert!(asked[0].contains(r#""image":"1.dkr.ecr.eu.amazonaws.com/a""#), "{asked:?}");
            assert!(asked[0].ends_with(" get-credentials eu"), "{asked:?}");
        }
    }

    #[test]
    fn a_mistake_in_the_configuration_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for (text, with, word) in [
            ("name: ecr", "name: ../ecr", "name \"../ecr\""),
            ("\"12h\"", "often", "defaultCacheDuration"),
            ("credentialprovider.kubelet", "kubelet", "apiVersion"),
            ("kind: Cred", "kind: Kred", "KredentialProviderConfig"),
            ("args: [get-credentials]", "tokenAttributes: {serviceAccountTokenAudience: x}", "tokenAttributes"),
            ("    matchImages", "    matches: 1\n    matchImages", "matches"),
        ] {
            assert!(CONFIG.contains(text));
            let error = providers(dir.path(), &CONFIG.replace(text, with), "").configured().err().unwrap();
            assert!(error.contains("config.yaml: ") && error.contains(word), "{error}");
        }
        assert!(providers(dir.path(), CONFIG, "").configured().is_ok());
    }
}

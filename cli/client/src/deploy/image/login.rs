//! `copepod image login`: stores the login with which a namespace pulls from a registry.

mod docker_config;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use copepod_api::{
    json::list_at,
    registry_logins::{LOGIN_KEY, LOGIN_TYPE},
};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::json;

use self::docker_config::{DockerConfig, RegistryLogin};
use crate::{
    connection::{Client, streams::terminal},
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
};

const DOCKER_HUB: &str = "docker.io";

/// The name under which Docker stores the login for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

#[derive(Args)]
#[command(after_help = "Examples:
  copepod image login ghcr.io -n shop
  copepod image login ghcr.io --from-docker
  copepod image login registry.example.org --username ci --password-stdin < token.txt")]
pub struct ImageLoginArgs {
    /// Host of the registry, with its port if it has one
    #[arg(default_value = DOCKER_HUB, value_parser = registry_host)]
    registry: String,
    /// User name for the registry [default: ask on the terminal]
    #[arg(long, short, value_name = "USER", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    username: Option<String>,
    /// Read the password or token from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
    /// Copy the login that `docker login` has saved on this machine
    #[arg(long, conflicts_with_all = ["username", "password_stdin"])]
    from_docker: bool,
}

pub async fn run(args: ImageLoginArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let namespace = namespace.unwrap_or(client.namespace());
    let registry = &args.registry;
    let login = if args.from_docker { DockerConfig::of_user()?.login(registry)? } else { read_login(&args)? };

    let name = secret_name(registry);
    let config = DockerConfig::with_logins(BTreeMap::from([(config_key(registry).to_owned(), login)]));
    let data = json!({LOGIN_KEY: BASE64_STANDARD.encode(json!(config).to_string())});
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": LOGIN_TYPE, "data": data});

    // Nodes recognize a login by the UID of its Secret, so an existing one is changed in place.
    let secrets = client.api::<Secret>(namespace);
    let change = match secrets.create(&secret, false).await? {
        Err(status) if status.reason() == "AlreadyExists" => {
            secrets.merge(&name, &secret).await?.map(|_| "replaced")?
        }
        created => created.map(|_| "stored")?,
    };
    println!("{change} the login for {registry} in secret/{name} of namespace {namespace}");
    eprintln!("the login has not been tried yet; if an apply has failed without it, repeat that apply");

    if let Err(error) = attach_to_default_account(client, namespace, &name).await {
        eprintln!("warning: pods from manifests must list the Secret in imagePullSecrets: {}", error.message);
    }
    Ok(())
}

/// Makes the pods of manifests use the Secret too.
async fn attach_to_default_account(client: &Client, namespace: &str, secret: &str) -> CliResult {
    let accounts = client.api::<ServiceAccount>(namespace);
    let account = accounts.get("default").await??;

    let mut references = list_at(&account, "imagePullSecrets").to_vec();
    let reference = json!({"name": secret});
    if !references.contains(&reference) {
        references.push(reference);
        let unchanged = json!({"resourceVersion": account["metadata"]["resourceVersion"]});
        accounts.merge("default", &json!({"metadata": unchanged, "imagePullSecrets": references})).await??;
    }
    Ok(())
}

/// Reads the login from the flags and standard input, or asks for it.
fn read_login(args: &ImageLoginArgs) -> CliResult<RegistryLogin> {
    if !args.password_stdin && !io::stdin().is_terminal() {
        return Err(CliError::new("there is no terminal on which to ask for the login")
            .hint("pass --username and --password-stdin, or --from-docker"));
    }

    let username = match &args.username {
        Some(username) => username.clone(),
        None => {
            eprint!("User name for {} (--from-docker copies your `docker login` instead): ", args.registry);
            limited_input::read_answer(io::stdin().lock()).context("the user name")?.trim().to_owned()
        }
    };
    if username.is_empty() || username.contains(':') {
        return Err(CliError::new("the user name must not be empty or contain a colon"));
    }

    let password = if args.password_stdin {
        limited_input::read_text(io::stdin()).context("standard input")?
    } else {
        terminal::ask_password("Password or token: ")?.unwrap_or_default()
    };
    let password = password.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(CliError::new("the password is empty"));
    }
    Ok(RegistryLogin::with_password(&username, password))
}

/// Returns the host in a registry's name or URL, as it is written in the name of an image.
fn registry_host(text: &str) -> Result<String, String> {
    let address = text.split_once("://").map_or(text, |(_, address)| address);
    let host = address.split('/').next().unwrap_or_default().to_ascii_lowercase();

    let is_host = (host == "localhost" || host.contains(['.', ':']))
        && host.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.:[]".contains(letter));
    match host.as_str() {
        "index.docker.io" | "registry-1.docker.io" => Ok(DOCKER_HUB.to_owned()),
        _ if is_host => Ok(host),
        _ => Err("expected a host such as ghcr.io, docker.io or registry.example.org:5000".to_owned()),
    }
}

fn config_key(registry: &str) -> &str {
    if registry == DOCKER_HUB { DOCKER_HUB_KEY } else { registry }
}

fn secret_name(registry: &str) -> String {
    format!("login-{}", registry.replace([':', '[', ']'], "-").trim_end_matches(['-', '.']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_registry_have_one_secret() {
        for (text, expected) in [
            ("ghcr.io", "login-ghcr.io"),
            ("https://GHCR.io/team/app:1", "login-ghcr.io"),
            ("https://index.docker.io/v1/", "login-docker.io"),
            ("localhost:5000", "login-localhost-5000"),
        ] {
            assert_eq!(secret_name(&registry_host(text).unwrap()), expected);
        }
        assert!(["", "team/app", "ci:token@ghcr.io"].iter().all(|text| registry_host(text).is_err()));
    }
}

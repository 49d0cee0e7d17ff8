//! `copepod keys`: the keys that sign service account tokens, and their issuer.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use copepod_api::Timestamp;
use copepod_identity::{AccountKeys, KeyRotation, SigningKeyState};
use k8s_openapi::api::core::v1::Secret;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
};

const DEFAULT_ISSUER: &str = "the API's name in the cluster (the default)";

#[derive(Subcommand)]
pub enum KeysCommand {
    /// List the signing keys and show which one is active
    #[command(after_help = "Examples:\n  copepod keys list")]
    List,
    /// Rotate the signing key without invalidating existing tokens
    #[command(
        after_help = "Examples:\n  copepod keys rotate\n  copepod keys rotate --publish\n  copepod keys rotate --key-file rsa.pem"
    )]
    Rotate(Rotate),
    /// Delete a key and invalidate all tokens that it signed
    #[command(after_help = "Examples:\n  copepod keys drop KEY")]
    Drop(Drop),
    /// Show or set the issuer of new tokens
    ///
    /// Existing tokens remain valid when the issuer changes.
    #[command(after_help = "Examples:\n  copepod keys issuer\n  copepod keys issuer https://oidc.example.com/cluster")]
    Issuer(Issuer),
}

#[derive(Args)]
pub struct Issuer {
    /// HTTPS URL from which external verifiers fetch the discovery document and public keys
    #[arg(value_parser = parse_issuer)]
    url: Option<String>,
    /// Reset the issuer to the default, the API server's in-cluster URL
    #[arg(long, conflicts_with = "url")]
    reset: bool,
}

/// As OpenID Connect Discovery requires it.
fn parse_issuer(url: &str) -> Result<String, &'static str> {
    let has_host = url.strip_prefix("https://").is_some_and(|rest| !rest.is_empty() && !rest.starts_with(['/', ':']));
    match has_host && url.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#@".contains(&byte)) {
        true => Ok(url.to_owned()),
        false => Err("must be an https:// URL without a user, query or fragment"),
    }
}

#[derive(Args)]
pub struct Rotate {
    /// Publish a new key without activating it, so that external verifiers can fetch it first. The next rotation
    /// activates the key
    #[arg(long)]
    publish: bool,
    /// Use this private key (PEM) instead of generating one. An RSA key signs tokens with RS256
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Generate an ES256 key even if the active key is an RSA key
    #[arg(long, conflicts_with = "key_file")]
    es256: bool,
}

#[derive(Args)]
pub struct Drop {
    /// Name of the key, as shown by `copepod keys list`
    #[arg(allow_hyphen_values = true)]
    key: String,
}

pub async fn run(client: &Client, keys: KeysCommand) -> CliResult {
    let secrets = client.api::<Secret>(AccountKeys::NAMESPACE);
    let mut rotation = KeyRotation::of(secrets.get(AccountKeys::SECRET).await??);
    let said = match keys {
        KeysCommand::List => {
            list(&rotation);
            return Ok(());
        }
        KeysCommand::Rotate(options) => rotate(&mut rotation, options)?,
        KeysCommand::Issuer(Issuer { url: None, reset: false }) => {
            println!("{}", rotation.issuer().unwrap_or(DEFAULT_ISSUER));
            return Ok(());
        }
        KeysCommand::Issuer(Issuer { url, .. }) => {
            rotation.set_issuer(url.as_deref());
            let issuer = url.as_deref().unwrap_or(DEFAULT_ISSUER);
            format!("new tokens are issued by {issuer}; running pods get one at their next renewal")
        }
        KeysCommand::Drop(Drop { key }) => {
            rotation.remove(&key).map_err(CliError::new)?;
            format!("{key} deleted; the tokens that it signed are no longer valid")
        }
    };
    // The request names the revision that was read, so two concurrent rotations cannot undo each other.
    secrets.replace(AccountKeys::SECRET, &rotation.into_secret()).await??;
    println!("{said}");
    Ok(())
}

fn rotate(rotation: &mut KeyRotation, options: Rotate) -> CliResult<String> {
    let published = rotation.published().filter(|_| !options.publish && !options.es256);
    let name = match (options.key_file, published) {
        (Some(file), _) => {
            let pem = limited_input::read_file(&file, limited_input::TEXT_BYTES_MAX)
                .context(format!("failed to read {}", file.display()))?;
            let name = rotation.import(&pem).context(format!("failed to use the key in {}", file.display()))?;
            if rotation.keys().get(&name) != Some(&SigningKeyState::Published) {
                return Err(CliError::new(format!(
                    "the key in {} has signed tokens before; use a new one",
                    file.display()
                )));
            }
            name
        }
        (None, Some(published)) => published,
        (None, None) if rotation.signs_with_rsa() && !options.es256 => {
            return Err(CliError::new(
                "the active key is an RSA key, and external verifiers may accept no other kind; pass the next one with \
                 --key-file, or run `copepod keys rotate --es256`",
            ));
        }
        (None, None) => rotation.publish().context("failed to generate a key")?,
    };
    if options.publish {
        return Ok(format!("{name} published; run `copepod keys rotate` to activate it"));
    }
    rotation.activate(&name, Timestamp::now());
    Ok(format!("{name} is now the active signing key"))
}

fn list(rotation: &KeyRotation) {
    println!("{:<49}STANDING", "KEY");
    for (name, standing) in rotation.keys() {
        let words = match standing {
            SigningKeyState::Published => "published, not yet active".to_owned(),
            SigningKeyState::Signs => "signs".to_owned(),
            SigningKeyState::Retired(since) => format!("retired {since}"),
        };
        println!("{name:<49}{words}");
    }
}

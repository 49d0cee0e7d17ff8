//! `copepod letsencrypt`: shows and changes where the cluster orders certificates.

mod offer;
mod questions;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Subcommand;
use copepod_api::{
    acme::{ACME_PATH, AcmeSetting, AcmeStatus, LETS_ENCRYPT_DIRECTORY},
    hazards::{Hazard, HazardKind},
};
use copepod_transport::tls::ServerTrust;
use http::{Method, Uri};
use serde_json::json;

pub use self::offer::{LetsEncryptOffer, OfferedCluster};
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, refused_by_endpoint},
    os::limited_input,
    output::say,
};

#[derive(Subcommand)]
pub enum LetsEncryptCommand {
    /// Enable trusted certificates for all new and existing sites
    #[command(after_help = "Examples:\n  copepod letsencrypt on --agree-tos")]
    On {
        /// Contact email address for the ACME account, which Let's Encrypt does not need
        email: Option<String>,
        /// Accept the CA's terms of service without prompting
        #[arg(long)]
        agree_tos: bool,
        /// ACME directory URL of the CA [default: Let's Encrypt]
        #[arg(long, value_name = "URL")]
        directory: Option<String>,
        /// CA certificate (PEM) for verifying the ACME server, if the cluster's servers do not already trust it
        #[arg(long, value_name = "FILE", requires = "directory")]
        ca_file: Option<PathBuf>,
        /// Accept that a change of the ACME directory replaces all certificates ordered so far
        #[arg(long, short)]
        yes: bool,
    },
    /// Show the configuration and pending certificate orders
    #[command(after_help = "Examples:\n  copepod letsencrypt status")]
    Status,
    /// Stop ordering and renewing certificates
    #[command(after_help = "Examples:\n  copepod letsencrypt off")]
    Off,
}

pub async fn run(client: &Client, command: LetsEncryptCommand) -> CliResult {
    match command {
        LetsEncryptCommand::On { email, agree_tos, directory, ca_file, yes } => {
            let setting = read_setting(email.as_deref().unwrap_or_default(), directory.as_deref(), ca_file.as_deref())?;
            if yes {
                client.consent().imply(&[HazardKind::ReplacesCertificates]);
            }
            turn_on(client, &questions::require_agreement(setting, agree_tos).await?).await
        }
        LetsEncryptCommand::Status => {
            let status = call(client, Method::GET, Bytes::new()).await?;
            say!("{}", summary(&status));
            for order in &status.orders {
                say!("  {order}");
            }
            Ok(())
        }
        LetsEncryptCommand::Off => {
            say!("{}", summary(&call(client, Method::DELETE, Bytes::new()).await?));
            eprintln!("sites keep their certificates until shortly before they expire");
            Ok(())
        }
    }
}

/// Stores the setting in the cluster, and prints the result.
pub async fn turn_on(client: &Client, setting: &AcmeSetting) -> CliResult {
    let current = call(client, Method::GET, Bytes::new()).await?;
    client.obtain_consent(Vec::from_iter(replacement(&current, &setting.directory))).await?;

    let status = call(client, Method::POST, json!(setting).to_string().into()).await?;
    say!("{}", summary(&status));
    Ok(())
}

/// Returns the hazard of another directory. Its subject is the host of the CA whose certificates would be replaced.
fn replacement(current: &AcmeStatus, wanted: &str) -> Option<Hazard> {
    let previous = current.directory.as_deref().filter(|directory| *directory != wanted)?;
    let address = previous.parse::<Uri>().unwrap_or_default();
    let effect = format!(
        "replace all certificates from {previous} now; browsers will reject your sites unless they trust the CA at \
         {wanted}"
    );
    Some(Hazard::new(HazardKind::ReplacesCertificates, address.host().unwrap_or(previous), effect))
}

async fn call(client: &Client, method: Method, body: Bytes) -> CliResult<AcmeStatus> {
    let answer = client.send(method, ACME_PATH, "application/json", body).await?;
    let answer = answer.map_err(|status| refused_by_endpoint(&status))?;
    serde_json::from_value(answer).context("the response")
}

/// Builds a valid setting from a command line. The user has yet to agree to the terms.
fn read_setting(email: &str, directory: Option<&str>, ca_file: Option<&Path>) -> CliResult<AcmeSetting> {
    let setting = AcmeSetting {
        directory: directory.unwrap_or(LETS_ENCRYPT_DIRECTORY).to_owned(),
        email: email.to_owned(),
        terms_agreed: false,
        ca_pem: ca_file.map(read_ca_file).transpose()?,
    };
    setting.check().map_err(CliError::new)?;
    Ok(setting)
}

fn read_ca_file(path: &Path) -> CliResult<String> {
    let pem = limited_input::read_text_file(path).context(path.display())?;
    ServerTrust::bundle(pem.as_bytes()).map_err(|why| CliError::new(format!("{} {why}", path.display())))?;
    Ok(pem)
}

fn summary(status: &AcmeStatus) -> String {
    if status.is_rehearsal {
        return "Let's Encrypt is off, because this cluster is a rehearsal".to_owned();
    }
    let Some(directory) = &status.directory else {
        return "Let's Encrypt is off: the cluster's own CA signs new certificates".to_owned();
    };

    let contact = status.email.as_ref().map(|email| format!(" for {email}")).unwrap_or_default();
    format!("Let's Encrypt is on: certificates are ordered from {directory}{contact}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_the_directory_is_a_hazard() {
        let on = AcmeStatus { directory: Some("https://a.test".to_owned()), ..AcmeStatus::default() };

        assert_eq!(replacement(&on, "https://b.test").unwrap().id.as_str(), "replaces-certificates:a.test");
        assert_eq!(replacement(&on, "https://a.test"), None);
        assert_eq!(replacement(&AcmeStatus::default(), "https://b.test"), None);
    }
}

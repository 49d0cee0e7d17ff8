//! The settings by which servers order certificates for applications.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use copepod_client::flags::duration;
use copepod_control_plane::{AcmeDirectory, AcmeSettings, DnsProvider, DnsSolver, ExternalAccount};

/// Providers of DNS promise a minute at most, as a rule.
const DNS_WAIT: Duration = Duration::from_secs(60);

/// Half of the time that an order may take.
const DNS_WAIT_MAX: Duration = Duration::from_secs(300);

/// Where certificates for applications are ordered.
#[derive(Args)]
pub struct AcmeArgs {
    /// Order TLS certificates for applications from the CA at this ACME directory URL, such as
    /// https://acme-v02.api.letsencrypt.org/directory. `copepod letsencrypt` is sufficient for most clusters. The other
    /// ACME flags take effect only if this flag is set. Changing them on one server changes them for the whole cluster
    #[arg(long, env = "COPEPOD_ACME_DIRECTORY", value_name = "URL")]
    acme_directory: Option<String>,
    /// Contact email address for the ACME account
    #[arg(long, env = "COPEPOD_ACME_EMAIL", value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Agree to the ACME CA's terms of service. Required with --acme-directory
    #[arg(
        long, env = "COPEPOD_ACME_AGREE_TOS", value_name = "BOOL", num_args = 0..=1, require_equals = true,
        default_missing_value = "true"
    )]
    acme_agree_tos: Option<bool>,
    /// CA certificate (PEM) for verifying the ACME server, if the system does not trust it
    #[arg(long, env = "COPEPOD_ACME_CA_FILE", value_name = "FILE")]
    acme_ca_file: Option<PathBuf>,
    /// Key ID for external account binding (EAB), which CAs such as ZeroSSL and Google require
    #[arg(long, env = "COPEPOD_ACME_EAB_KEY_ID", value_name = "ID")]
    acme_eab_key_id: Option<String>,
    /// File that contains the base64url-encoded HMAC key for external account binding
    #[arg(long, env = "COPEPOD_ACME_EAB_KEY_FILE", value_name = "FILE")]
    acme_eab_key_file: Option<PathBuf>,
    /// Certificate profile to request, such as Let's Encrypt's shortlived profile [default: chosen by the CA]
    #[arg(long, env = "COPEPOD_ACME_PROFILE", value_name = "NAME")]
    acme_profile: Option<String>,
    /// Domains to validate with the DNS-01 challenge, which is required for wildcard certificates. Any namespace can
    /// obtain certificates for names in these domains
    #[arg(long, env = "COPEPOD_ACME_DNS_DOMAINS", value_delimiter = ',', value_name = "DOMAINS")]
    acme_dns_domains: Vec<String>,
    /// DNS server that accepts DNS-01 records as dynamic updates (RFC 2136)
    #[arg(long, env = "COPEPOD_ACME_DNS_SERVER", value_name = "HOST:PORT")]
    acme_dns_server: Option<String>,
    /// URL of a webhook that creates DNS-01 records, instead of --acme-dns-server
    #[arg(long, env = "COPEPOD_ACME_DNS_WEBHOOK", value_name = "URL")]
    acme_dns_webhook: Option<String>,
    /// File that contains the DNS server's TSIG key, or USER:PASSWORD for the webhook
    #[arg(long, env = "COPEPOD_ACME_DNS_KEY_FILE", value_name = "FILE")]
    acme_dns_key_file: Option<PathBuf>,
    /// Time to wait for a DNS-01 record to propagate, at most 5m [default: 1m]
    #[arg(long, env = "COPEPOD_ACME_DNS_WAIT", value_name = "TIME", value_parser = duration)]
    acme_dns_wait: Option<Duration>,
}

impl AcmeArgs {
    pub fn settings(&self) -> Result<Option<AcmeSettings>, String> {
        let Some(directory) = self.acme_directory.clone().filter(|directory| !directory.is_empty()) else {
            return Ok(None);
        };
        if !directory.starts_with("https://") {
            return Err(format!("--acme-directory: {directory:?} must start with https://"));
        }
        if self.acme_agree_tos != Some(true) {
            return Err(format!(
                "--acme-directory: {directory} requires you to agree to its terms of service; pass --acme-agree-tos \
                 to agree"
            ));
        }
        let plain = |domain: &String| domain.trim().trim_start_matches("*.").trim_matches('.').to_ascii_lowercase();
        let settings = AcmeSettings {
            directory: AcmeDirectory { url: directory, dns_domains: self.acme_dns_domains.iter().map(plain).collect() },
            dns: self.dns_solver()?,
            email: self.acme_email.clone(),
            authority_pem: read("--acme-ca-file", self.acme_ca_file.as_deref())?,
            external_account: self.external_account()?,
            profile: self.acme_profile.clone().filter(|profile| !profile.is_empty()),
        };
        settings.check().map_err(|why| format!("--acme-ca-file: {why}"))?;
        Ok(Some(settings))
    }

    fn external_account(&self) -> Result<Option<ExternalAccount>, String> {
        match (&self.acme_eab_key_id, read("--acme-eab-key-file", self.acme_eab_key_file.as_deref())?) {
            (Some(id), Some(key)) => {
                ExternalAccount::new(id, &key).map(Some).map_err(|why| format!("--acme-eab-key-file: {why}"))
            }
            (None, None) => Ok(None),
            _ => Err("external account binding requires both --acme-eab-key-id and --acme-eab-key-file".to_owned()),
        }
    }

    fn dns_solver(&self) -> Result<Option<DnsSolver>, String> {
        let (flag, provider) = match (&self.acme_dns_server, &self.acme_dns_webhook) {
            (Some(address), None) => ("--acme-dns-server", DnsProvider::Server(address.clone())),
            (None, Some(url)) => ("--acme-dns-webhook", DnsProvider::Webhook(url.clone())),
            (None, None) if self.acme_dns_domains.is_empty() => return Ok(None),
            _ => {
                return Err(
                    "the DNS-01 challenge requires exactly one of --acme-dns-server and --acme-dns-webhook".to_owned()
                );
            }
        };
        if self.acme_dns_domains.is_empty() {
            return Err(format!("{flag} requires --acme-dns-domains"));
        }
        let wait = self.acme_dns_wait.unwrap_or(DNS_WAIT);
        if wait > DNS_WAIT_MAX {
            return Err("--acme-dns-wait: must be at most 5m".to_owned());
        }
        let key = read("--acme-dns-key-file", self.acme_dns_key_file.as_deref())?;
        DnsSolver::new(provider, key.as_deref(), wait).map(Some).map_err(|why| format!("{flag}: {why}"))
    }
}

fn read(flag: &str, path: Option<&Path>) -> Result<Option<String>, String> {
    path.map(|path| {
        copepod_client::os::limited_input::read_text_file(path)
            .map_err(|error| format!("{flag}: {}: {error}", path.display()))
    })
    .transpose()
}

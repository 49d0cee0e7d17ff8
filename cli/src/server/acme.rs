//! The settings by which servers order certificates for applications.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use copepod_control_plane::{AcmeDirectory, AcmeSettings, DnsProvider, DnsSolver};

use crate::agent::resources::duration;

/// Providers of DNS promise a minute at most, as a rule.
const DNS_WAIT: Duration = Duration::from_secs(60);

/// Half of the time that an order may take.
const DNS_WAIT_MAX: Duration = Duration::from_secs(300);

/// Where certificates for applications are ordered: the same on all servers, since the leader does it.
#[derive(Args)]
pub struct AcmeArgs {
    /// ACME directory of an authority that certificates for Ingresses are ordered from, such as
    /// https://acme-v02.api.letsencrypt.org/directory; without it the cluster's own authority signs them
    #[arg(long, env = "COPEPOD_ACME_DIRECTORY", value_name = "URL")]
    acme_directory: Option<String>,
    /// Where that authority writes to about certificates
    #[arg(long, env = "COPEPOD_ACME_EMAIL", value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Whether you agree to that authority's terms of service: true or false. It issues nothing to those who do not
    #[arg(
        long, env = "COPEPOD_ACME_AGREE_TOS", value_name = "BOOL", num_args = 0..=1, require_equals = true,
        default_missing_value = "true"
    )]
    acme_agree_tos: Option<bool>,
    /// File with the authority (PEM) that certifies the directory's server, if the machine does not know it
    #[arg(long, env = "COPEPOD_ACME_CA_FILE", value_name = "FILE")]
    acme_ca_file: Option<PathBuf>,
    /// Domains whose hosts are proved in the DNS, as names with * have to be; every namespace may get certificates in them
    #[arg(long, env = "COPEPOD_ACME_DNS_DOMAINS", value_delimiter = ',', value_name = "DOMAINS")]
    acme_dns_domains: Vec<String>,
    /// The name server that takes these proofs as dynamic updates (RFC 2136)
    #[arg(long, env = "COPEPOD_ACME_DNS_SERVER", value_name = "HOST:PORT")]
    acme_dns_server: Option<String>,
    /// A program that writes these proofs, in the place of a name server
    #[arg(long, env = "COPEPOD_ACME_DNS_WEBHOOK", value_name = "URL")]
    acme_dns_webhook: Option<String>,
    /// File with the name server's TSIG key, or with USER:PASSWORD for the webhook
    #[arg(long, env = "COPEPOD_ACME_DNS_KEY_FILE", value_name = "FILE")]
    acme_dns_key_file: Option<PathBuf>,
    /// How long a new record takes to reach all name servers of its zone; 5m at most [default: 1m]
    #[arg(long, env = "COPEPOD_ACME_DNS_WAIT", value_name = "TIME", value_parser = duration)]
    acme_dns_wait: Option<Duration>,
}

impl AcmeArgs {
    pub fn settings(&self) -> Result<Option<AcmeSettings>, String> {
        let Some(directory) = self.acme_directory.clone().filter(|directory| !directory.is_empty()) else {
            return Ok(None);
        };
        if !directory.starts_with("https://") {
            return Err(format!("--acme-directory: {directory:?} does not begin with https://"));
        }
        if self.acme_agree_tos != Some(true) {
            return Err(format!(
                "--acme-directory: {directory} issues certificates only to those who agree to its terms of service; if you \
                 do, say --acme-agree-tos"
            ));
        }
        let plain = |domain: &String| domain.trim().trim_start_matches("*.").trim_matches('.').to_ascii_lowercase();
        let settings = AcmeSettings {
            directory: AcmeDirectory { url: directory, dns_domains: self.acme_dns_domains.iter().map(plain).collect() },
            dns: self.dns_solver()?,
            email: self.acme_email.clone(),
            authority_pem: read("--acme-ca-file", self.acme_ca_file.as_deref())?,
        };
        settings.check().map_err(|why| format!("--acme-ca-file: {why}"))?;
        Ok(Some(settings))
    }

    fn dns_solver(&self) -> Result<Option<DnsSolver>, String> {
        let (flag, provider) = match (&self.acme_dns_server, &self.acme_dns_webhook) {
            (Some(address), None) => ("--acme-dns-server", DnsProvider::Server(address)),
            (None, Some(url)) => ("--acme-dns-webhook", DnsProvider::Webhook(url)),
            (None, None) if self.acme_dns_domains.is_empty() => return Ok(None),
            _ => return Err("proofs in the DNS take either --acme-dns-server or --acme-dns-webhook".to_owned()),
        };
        if self.acme_dns_domains.is_empty() {
            return Err(format!("{flag}: say with --acme-dns-domains which domains it is for"));
        }
        let wait = self.acme_dns_wait.unwrap_or(DNS_WAIT);
        if wait > DNS_WAIT_MAX {
            return Err("--acme-dns-wait: 5m at most".to_owned());
        }
        let key = read("--acme-dns-key-file", self.acme_dns_key_file.as_deref())?;
        DnsSolver::new(&provider, key.as_deref(), wait).map(Some).map_err(|why| format!("{flag}: {why}"))
    }
}

fn read(flag: &str, path: Option<&Path>) -> Result<Option<String>, String> {
    path.map(|path| fs::read_to_string(path).map_err(|error| format!("{flag}: {}: {error}", path.display())))
        .transpose()
}

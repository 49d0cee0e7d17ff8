//! Settings of a server's audit log, as flags.

use std::path::{Path, PathBuf};

use clap::Args;
use copepod_api::Quantity;
use copepod_audit::{AuditPolicy, AuditSettings, AuditWebhook};
use copepod_transport::tls::ServerTrust;
use http::Uri;

#[derive(Args)]
pub struct AuditSettingsArgs {
    /// Audit policy file (an audit.k8s.io/v1 Policy) [default: log the metadata of user requests, writes, access to
    /// Secrets and containers, and denied requests]
    #[arg(long, env = "COPEPOD_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// Maximum disk space for the audit log, divided among users. Use 0 to disable the log [default: 256Mi]
    #[arg(long, env = "COPEPOD_AUDIT_LOG_SIZE", value_name = "BYTES", value_parser = size)]
    audit_log_size: Option<u64>,
    /// URL of a webhook that also receives audit events, as EventList objects
    #[arg(long, env = "COPEPOD_AUDIT_WEBHOOK_URL", value_name = "URL", value_parser = url)]
    audit_webhook_url: Option<Uri>,
    /// CA certificates for verifying the audit webhook [default: the system's trusted CAs]
    #[arg(long, env = "COPEPOD_AUDIT_WEBHOOK_CA_FILE", value_name = "FILE")]
    audit_webhook_ca_file: Option<PathBuf>,
    /// File that contains a bearer token for the audit webhook
    #[arg(long, env = "COPEPOD_AUDIT_WEBHOOK_TOKEN_FILE", value_name = "FILE")]
    audit_webhook_token_file: Option<PathBuf>,
}

fn size(text: &str) -> Result<u64, String> {
    let bytes = u64::try_from(Quantity::parse(text)?.value()).ok().filter(|bytes| *bytes == 0 || *bytes >= 1 << 20);
    bytes.ok_or_else(|| format!("{text} is less than the minimum of 1Mi; 0 disables the audit log"))
}

fn url(text: &str) -> Result<Uri, String> {
    let is_usable = |url: &Uri| {
        matches!(url.scheme_str(), Some("http" | "https"))
            && url.authority().is_some_and(|it| !it.as_str().contains('@'))
    };
    text.parse().ok().filter(is_usable).ok_or_else(|| "expected https://HOST/PATH, without user and password".into())
}

fn read(flag: &str, path: &Path) -> Result<String, String> {
    copepod_client::os::limited_input::read_text_file(path)
        .map_err(|error| format!("--{flag} {}: {error}", path.display()))
}

impl AuditSettingsArgs {
    pub fn settings(&self) -> Result<AuditSettings, String> {
        let mut settings = AuditSettings::default();
        settings.bytes = self.audit_log_size.unwrap_or(settings.bytes);
        if let Some(path) = &self.audit_policy_file {
            let policy = AuditPolicy::parse(&read("audit-policy-file", path)?);
            settings.policy = policy.map_err(|why| format!("--audit-policy-file {}: {why}", path.display()))?;
        }
        if settings.bytes == 0 && (self.audit_policy_file.is_some() || self.audit_webhook_url.is_some()) {
            return Err("an audit policy or webhook needs the audit log, which --audit-log-size 0 disables".into());
        }
        let bundle = self.audit_webhook_ca_file.as_deref().map(|it| read("audit-webhook-ca-file", it)).transpose()?;
        let token_file = self.audit_webhook_token_file.clone();
        token_file.as_deref().map(|path| read("audit-webhook-token-file", path)).transpose()?;
        match self.audit_webhook_url.clone() {
            Some(url) => {
                let trust = ServerTrust::bundle_or_system(bundle.as_deref());
                let trust = trust.map_err(|why| format!("--audit-webhook-ca-file: {why}"))?;
                Ok(AuditSettings { webhook: Some(AuditWebhook { url, trust, token_file }), ..settings })
            }
            None if bundle.is_some() || token_file.is_some() => Err("--audit-webhook-url is missing".into()),
            None => Ok(settings),
        }
    }
}

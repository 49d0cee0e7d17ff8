//! What an operator can set about the audit log.

use std::path::PathBuf;

use copepod_transport::tls::ServerTrust;
use http::Uri;

use crate::AuditPolicy;

#[derive(Clone)]
pub struct AuditSettings {
    pub policy: AuditPolicy,
    /// Of all files. Zero turns the log off.
    pub bytes: u64,
    pub webhook: Option<AuditWebhook>,
}

impl Default for AuditSettings {
    fn default() -> AuditSettings {
        AuditSettings { policy: AuditPolicy::default(), bytes: 256 << 20, webhook: None }
    }
}

#[derive(Clone)]
pub struct AuditWebhook {
    pub url: Uri,
    pub trust: ServerTrust,
    /// A file with a bearer token. It is read for each request.
    pub token_file: Option<PathBuf>,
}

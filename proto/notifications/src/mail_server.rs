//! How a receiver's mail server is reached.

use std::time::Duration;

use copepod_transport::tls::ServerTrust;
use lettre::transport::smtp::authentication::Credentials;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SmtpEncryption {
    None,
    StartTls,
    Tls,
}

#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only servers send mail"))]
pub struct MailServer {
    pub host: String,
    pub port: u16,
    /// Where to connect, instead of what the host resolves to.
    pub addresses: Option<Vec<std::net::SocketAddr>>,
    pub encryption: SmtpEncryption,
    pub trust: ServerTrust,
    pub login: Option<Credentials>,
    /// For each step.
    pub timeout: Duration,
}

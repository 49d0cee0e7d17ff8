//! A session with a mail server.
//!
//! lettre takes no verifier of certificates. So it checks only that the server holds the certificate's key, and
//! `ServerTrust` checks the certificate before the password or the mail is sent.

use copepod_transport::tls::{self, TlsFailure};
use lettre::{
    Message,
    transport::smtp::{
        Error,
        authentication::DEFAULT_MECHANISMS,
        client::{CertificateStore, SmtpConnection, TlsParameters},
        extension::ClientId,
    },
};

use crate::mail_server::{MailServer, SmtpEncryption};

impl MailServer {
    /// Blocks.
    pub fn send(&self, mail: &Message) -> Result<(), String> {
        let mut connection = self.connect().map_err(describe)?;
        if self.encryption != SmtpEncryption::None {
            let chain = connection.certificate_chain().map_err(describe)?;
            self.trust.verify_chain(&chain, &self.host).map_err(|refusal| refusal.to_string())?;
        }
        if let Some(login) = &self.login {
            connection.auth(DEFAULT_MECHANISMS, login).map_err(describe)?;
        }
        connection.send(mail.envelope(), &mail.formatted()).map_err(describe)?;
        // The server has accepted the mail, however the session ends.
        let _ = connection.quit();
        Ok(())
    }

    fn connect(&self) -> Result<SmtpConnection, Error> {
        tls::install_default_provider();
        let unverified = TlsParameters::builder(self.host.clone())
            .certificate_store(CertificateStore::None)
            .dangerous_accept_invalid_certs(true)
            .build_rustls()?;
        let own_name = ClientId::default();
        let from_start = (self.encryption == SmtpEncryption::Tls).then_some(&unverified);
        let timeout = Some(self.timeout);
        let mut connection = match &self.addresses {
            Some(addresses) => SmtpConnection::connect(&addresses[..], timeout, &own_name, from_start, None)?,
            None => SmtpConnection::connect((self.host.as_str(), self.port), timeout, &own_name, from_start, None)?,
        };
        if self.encryption == SmtpEncryption::StartTls {
            connection.starttls(&unverified, &own_name)?;
        }
        Ok(connection)
    }
}

fn describe(error: Error) -> String {
    TlsFailure::within(&error).map_or_else(|| error.to_string(), |refusal| refusal.to_string())
}

//! The Let's Encrypt flags of `copepod install`. With `--ssh`, they are read on the user's own machine.

use std::path::PathBuf;

use clap::Args;
use copepod_api::acme::AcmeSetting;

use super::{questions, read_setting};
use crate::error::{CliError, CliResult};

#[derive(Args, Default)]
pub struct LetsEncryptOffer {
    /// Enable Let's Encrypt for a new cluster, with this contact address [default: prompt if run in a terminal]
    #[arg(long, global = true, value_name = "EMAIL")]
    letsencrypt: Option<String>,
    /// Accept the CA's terms of service without prompting
    #[arg(long, global = true)]
    agree_tos: bool,
    /// ACME directory URL of the CA [default: Let's Encrypt]
    #[arg(long, global = true, value_name = "URL")]
    letsencrypt_directory: Option<String>,
    /// CA certificate (PEM) for verifying the ACME server. With --ssh, this is a path on your local machine
    #[arg(long, global = true, value_name = "FILE")]
    letsencrypt_ca_file: Option<PathBuf>,
    /// Do not offer to enable Let's Encrypt
    #[arg(long, global = true)]
    no_letsencrypt: bool,
}

/// The cluster that a machine is installed for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OfferedCluster {
    New,
    /// The machine is already one of its servers.
    Existing,
    Joined,
    /// The server has `--acme-directory`, which sets the same thing.
    WithAcmeFlags,
}

impl LetsEncryptOffer {
    /// Returns the setting to store once the server runs. Call it before anything is written.
    pub async fn decide(&self, cluster: OfferedCluster) -> CliResult<Option<AcmeSetting>> {
        match self.requested(cluster)? {
            Some(setting) => questions::require_agreement(setting, self.agree_tos).await.map(Some),
            None if cluster == OfferedCluster::New && !self.no_letsencrypt => questions::offer().await,
            None => Ok(None),
        }
    }

    /// Returns the setting that the flags ask for.
    fn requested(&self, cluster: OfferedCluster) -> CliResult<Option<AcmeSetting>> {
        if self.letsencrypt_ca_file.is_some() && self.letsencrypt_directory.is_none() {
            return Err(CliError::new("--letsencrypt-ca-file requires --letsencrypt-directory"));
        }
        let Some(email) = &self.letsencrypt else {
            if self.agree_tos || self.letsencrypt_directory.is_some() {
                return Err(CliError::new("--agree-tos and --letsencrypt-directory require --letsencrypt EMAIL"));
            }
            return Ok(None);
        };
        if self.no_letsencrypt {
            return Err(CliError::new("pass only one of --letsencrypt and --no-letsencrypt"));
        }

        match cluster {
            OfferedCluster::Joined => Err(CliError::new("--letsencrypt is for the first server of a cluster")
                .hint("remove it; `copepod letsencrypt on EMAIL` changes an existing cluster")),
            OfferedCluster::WithAcmeFlags => {
                Err(CliError::new("--letsencrypt cannot be combined with the server's --acme-directory")
                    .hint("remove one of them"))
            }
            OfferedCluster::New | OfferedCluster::Existing => {
                read_setting(email, self.letsencrypt_directory.as_deref(), self.letsencrypt_ca_file.as_deref())
                    .map(Some)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_email() -> LetsEncryptOffer {
        LetsEncryptOffer { letsencrypt: Some("ada@shop.test".to_owned()), ..Default::default() }
    }

    #[test]
    fn an_email_address_is_not_consent() {
        assert!(!with_email().requested(OfferedCluster::New).unwrap().unwrap().terms_agreed);
    }

    #[test]
    fn flags_that_would_have_no_effect_are_refused() {
        assert!(with_email().requested(OfferedCluster::Joined).is_err());
        assert!(with_email().requested(OfferedCluster::WithAcmeFlags).is_err());

        let contradictory = LetsEncryptOffer { no_letsencrypt: true, ..with_email() };
        assert!(contradictory.requested(OfferedCluster::New).is_err());
        let incomplete = LetsEncryptOffer { agree_tos: true, ..Default::default() };
        assert!(incomplete.requested(OfferedCluster::New).is_err());
    }
}

//! How a client asks a server to check and seal a new or changed BackupSchedule.

use serde::{Deserialize, Serialize};

use super::{BackupScheduleSpec, RepositoryAccess, S3_SCHEME, S3AddressingStyle, S3Settings, amazon_endpoint};

pub const SCHEDULE_CHECK_PATH: &str = "/copepod/v1/backup-schedules/check";

/// The reason of the refusal if the seal of `ScheduleProposal::base` does not open.
pub const INVALID_SEAL_REASON: &str = "InvalidSeal";

#[derive(Serialize, Deserialize)]
pub struct ScheduleProposal {
    pub name: String,
    pub spec: BackupScheduleSpec,
    /// The stored spec that `spec` is derived from. Its seal has the settings that `access` omits.
    pub base: Option<BackupScheduleSpec>,
    pub access: RepositoryAccessChanges,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckedSchedule {
    pub sealed: String,
    /// The ids of the backups that the next run would delete.
    pub expiring: Vec<String>,
    pub warnings: Vec<String>,
}

/// The parts of a `RepositoryAccess` that the user has specified.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RepositoryAccessChanges {
    pub password: Option<String>,
    /// The user has chosen not to encrypt, which also drops a stored password.
    pub no_password: bool,
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub credentials: Option<S3Credentials>,
    pub authority_pem: Option<String>,
    pub addressing_style: Option<S3AddressingStyle>,
    pub max_attempts: Option<u32>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct S3Credentials {
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MissingS3Setting {
    #[error("no S3 endpoint: set --s3-endpoint https://HOST, or --s3-region for Amazon")]
    Endpoint,
    #[error(
        "AWS_ACCESS_KEY_ID is not set: export the credentials for S3; profiles and instance roles are not supported"
    )]
    Credentials,
}

impl RepositoryAccessChanges {
    /// Returns the access to `place`. Whatever is not specified comes from `stored`.
    pub fn apply_to(self, stored: RepositoryAccess, place: &str) -> Result<RepositoryAccess, MissingS3Setting> {
        let password = self.password.or(stored.password.filter(|_| !self.no_password));
        if !place.starts_with(S3_SCHEME) {
            return Ok(RepositoryAccess { password, s3: None });
        }

        let mut s3 = stored.s3.unwrap_or_else(|| S3Settings { region: "us-east-1".to_owned(), ..Default::default() });
        if let Some(region) = self.region {
            if s3.endpoint.is_empty() || s3.endpoint == amazon_endpoint(&s3.region) {
                s3.endpoint = amazon_endpoint(&region);
            }
            s3.region = region;
        }
        if let Some(credentials) = self.credentials {
            s3.access_key_id = credentials.access_key_id;
            s3.secret_access_key = credentials.secret_access_key;
            s3.session_token = credentials.session_token;
        }
        s3.endpoint = self.endpoint.unwrap_or(s3.endpoint);
        s3.authority_pem = self.authority_pem.or(s3.authority_pem);
        s3.addressing_style = self.addressing_style.unwrap_or(s3.addressing_style);
        s3.max_attempts = self.max_attempts.or(s3.max_attempts);

        if s3.endpoint.is_empty() {
            return Err(MissingS3Setting::Endpoint);
        }
        if s3.access_key_id.is_empty() {
            return Err(MissingS3Setting::Credentials);
        }
        Ok(RepositoryAccess { password, s3: Some(s3) })
    }
}

//! Where a repository of backups is, and what opens it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use copepod_backup::{BackupRepository, S3Settings};
use copepod_control_plane::{RepositoryAccess, S3_SCHEME};
use tokio::runtime::Handle;

use crate::error::{CliError, CliResult, ErrorContext};

#[derive(Args)]
#[command(next_help_heading = "Repositories")]
pub struct RepositoryArgs {
    /// The first line of this file is the password that the repository is encrypted with. A bucket needs one
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Such as https://s3.eu-central-1.amazonaws.com. The keys are in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL")]
    s3_endpoint: Option<String>,
    /// The region that requests are signed for
    #[arg(long, value_name = "REGION", env = "AWS_REGION", default_value = "us-east-1")]
    s3_region: String,
    /// Who certifies the endpoint [default: those that the machine trusts]
    #[arg(long, value_name = "FILE", env = "AWS_CA_BUNDLE")]
    s3_authority: Option<PathBuf>,
}

/// Whether a place is a repository, and not a file.
pub fn is_repository(place: &Path) -> bool {
    let text = place.to_string_lossy();
    text.starts_with(S3_SCHEME) || text.ends_with('/') || text != "-" && place.is_dir()
}

impl RepositoryArgs {
    pub fn has_password(&self) -> bool {
        self.password_file.is_some()
    }

    pub fn open(&self, place: &Path, runtime: Handle) -> CliResult<BackupRepository> {
        self.access(text_of(place)?)?.open(text_of(place)?, runtime).context(place.display())
    }

    pub fn open_or_create(&self, place: &Path, runtime: Handle) -> CliResult<BackupRepository> {
        self.access(text_of(place)?)?.open_or_create(text_of(place)?, runtime).context(place.display())
    }

    pub fn access(&self, place: &str) -> CliResult<RepositoryAccess> {
        let read = |file: &Option<PathBuf>| {
            file.as_ref().map(|file| fs::read_to_string(file).context(file.display())).transpose()
        };
        let password = read(&self.password_file)?.map(|text| text.lines().next().unwrap_or_default().to_owned());
        if password.as_deref() == Some("") {
            return Err(CliError::new("--password-file: its first line is empty"));
        }
        if !place.starts_with(S3_SCHEME) {
            return Ok(RepositoryAccess { password, s3: None });
        }
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let key = |name: &str| variable(name).ok_or_else(|| CliError::new(format!("{place}: {name} is not set")));
        let no_endpoint = || CliError::new(format!("{place}: name the store with --s3-endpoint https://HOST"));
        let settings = S3Settings {
            endpoint: self.s3_endpoint.clone().ok_or_else(no_endpoint)?,
            region: self.s3_region.clone(),
            access_key_id: key("AWS_ACCESS_KEY_ID")?,
            secret_access_key: key("AWS_SECRET_ACCESS_KEY")?,
            session_token: variable("AWS_SESSION_TOKEN"),
            authority_pem: read(&self.s3_authority)?,
        };
        Ok(RepositoryAccess { password, s3: Some(settings) })
    }
}

fn text_of(place: &Path) -> CliResult<&str> {
    place.to_str().ok_or_else(|| CliError::new(format!("{}: the name of a repository must be UTF-8", place.display())))
}

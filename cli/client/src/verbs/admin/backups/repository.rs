//! The flags and variables that give access to a repository of backups.

use std::path::{Path, PathBuf};

use clap::Args;
use copepod_api::{
    backups::{
        PASSWORD_ADVICE, PASSWORD_NEEDED, RepositoryAccess, RepositoryAccessChanges, S3_SCHEME, S3AddressingStyle,
        S3Credentials,
    },
    shell_word,
};

use crate::{
    error::{CliError, CliResult, ErrorContext},
    os::limited_input,
};

#[derive(Args, Default)]
#[command(next_help_heading = "Repositories")]
pub struct RepositoryArgs {
    /// Read the password of the repository or backup file from the first line of this file
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// URL of the S3 endpoint. Credentials are read from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN
    /// [default: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, or Amazon S3 if a region is set]
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<String>,
    /// Region of the bucket [default: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1]
    #[arg(long, value_name = "REGION")]
    s3_region: Option<String>,
    /// Bucket addressing style: path, virtual (bucket in the host name), or auto (virtual for Amazon S3, otherwise
    /// path) [default: auto]
    #[arg(long, value_name = "STYLE")]
    s3_addressing_style: Option<S3AddressingStyle>,
    /// CA certificates (PEM) for verifying the endpoint [default: AWS_CA_BUNDLE, or the system's CAs]
    #[arg(long, value_name = "FILE")]
    s3_authority: Option<PathBuf>,
}

impl RepositoryArgs {
    pub fn has_password(&self) -> bool {
        self.password_file.is_some()
    }

    pub fn password(&self) -> CliResult<Option<String>> {
        let password = self.password_file.as_deref().map(read).transpose()?;
        let password = password.map(|text| text.lines().next().unwrap_or_default().to_owned());
        if password.as_deref() == Some("") {
            return Err(CliError::new("--password-file: its first line is empty"));
        }
        if password.as_ref().is_some_and(|password| password.ends_with(char::is_whitespace)) {
            eprintln!(
                "warning: --password-file: the password ends with whitespace, which a new repository or file will require"
            );
        }
        Ok(password)
    }

    /// The flags that were given, each after a space, for a command that is printed.
    pub fn as_flags(&self) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let style = match self.s3_addressing_style.unwrap_or_default() {
            S3AddressingStyle::Auto => None,
            S3AddressingStyle::Path => Some("path".to_owned()),
            S3AddressingStyle::Virtual => Some("virtual".to_owned()),
        };
        let flags = [
            ("password-file", path(&self.password_file)),
            ("s3-endpoint", self.s3_endpoint.clone()),
            ("s3-region", self.s3_region.clone()),
            ("s3-addressing-style", style),
            ("s3-authority", path(&self.s3_authority)),
        ];
        flags.into_iter().filter_map(|(flag, value)| Some(format!(" --{flag} {}", shell_word(&value?)))).collect()
    }

    pub fn access(&self, place: &str) -> CliResult<RepositoryAccess> {
        let changes = self.changes(place, &process_environment)?;
        changes.apply_to(RepositoryAccess::default(), place).map_err(|missing| CliError::new(missing.to_string()))
    }

    /// Returns the endpoint of an S3 destination. It does not read the password, which may come from a pipe.
    pub fn endpoint(&self, place: &str) -> Option<String> {
        let changes = self.s3_changes(&process_environment).ok()?;
        Some(changes.apply_to(RepositoryAccess::default(), place).ok()?.s3?.endpoint)
    }

    /// Returns what the flags and the environment specify for a place.
    pub(super) fn changes(&self, place: &str, environment: &Environment<'_>) -> CliResult<RepositoryAccessChanges> {
        let s3 = if place.starts_with(S3_SCHEME) { self.s3_changes(environment)? } else { Default::default() };
        Ok(RepositoryAccessChanges { password: self.password()?, ..s3 })
    }

    /// Flags come before variables, and those in the order of Amazon's own tools.
    fn s3_changes(&self, environment: &Environment<'_>) -> CliResult<RepositoryAccessChanges> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let setting = |flag: &Option<String>, names: [&str; 2]| flag.clone().or(names.into_iter().find_map(variable));

        let credentials = match (variable("AWS_ACCESS_KEY_ID"), variable("AWS_SECRET_ACCESS_KEY")) {
            (Some(access_key_id), Some(secret_access_key)) => {
                Some(S3Credentials { access_key_id, secret_access_key, session_token: variable("AWS_SESSION_TOKEN") })
            }
            (Some(_), None) => return Err(CliError::new("AWS_SECRET_ACCESS_KEY is not set").hint("export both keys")),
            (None, Some(_)) => return Err(CliError::new("AWS_ACCESS_KEY_ID is not set").hint("export both keys")),
            (None, None) => None,
        };

        let authority = self.s3_authority.clone().or(variable("AWS_CA_BUNDLE").map(PathBuf::from));
        let max_attempts = variable("AWS_MAX_ATTEMPTS").map(|text| text.parse().context("invalid AWS_MAX_ATTEMPTS"));
        Ok(RepositoryAccessChanges {
            password: None,
            no_password: false,
            endpoint: setting(&self.s3_endpoint, ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
            region: setting(&self.s3_region, ["AWS_REGION", "AWS_DEFAULT_REGION"]),
            credentials,
            authority_pem: authority.as_deref().map(read).transpose()?,
            addressing_style: self.s3_addressing_style,
            max_attempts: max_attempts.transpose()?,
        })
    }
}

/// Returns the refusal of a new backup file, repository or schedule that has neither a password nor `--no-password`.
pub fn password_needed() -> CliError {
    CliError::new(PASSWORD_NEEDED).hint(PASSWORD_ADVICE)
}

/// Looks up a variable.
type Environment<'a> = dyn Fn(&str) -> Option<String> + 'a;

pub(super) fn process_environment(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn read(file: &Path) -> CliResult<String> {
    limited_input::read_text_file(file).context(file.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_and_region_follow_the_standard_variables() {
        let resolved = |flag: Option<&str>, variables: &str| {
            let variables = format!("AWS_ACCESS_KEY_ID=k AWS_SECRET_ACCESS_KEY=s {variables}");
            let environment = |name: &str| {
                variables.split(' ').find_map(|it| Some(it.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
            };
            let arguments = RepositoryArgs {
                password_file: None,
                s3_endpoint: flag.map(str::to_owned),
                s3_region: None,
                s3_addressing_style: None,
                s3_authority: None,
            };
            let access = arguments.s3_changes(&environment).unwrap().apply_to(RepositoryAccess::default(), "s3://b");
            access.map(|it| it.s3.unwrap()).map_or_else(|it| it.to_string(), |it| it.endpoint + " " + &it.region)
        };
        let all = "AWS_ENDPOINT_URL=any AWS_ENDPOINT_URL_S3=s3 AWS_DEFAULT_REGION=default AWS_REGION=set";
        assert_eq!([resolved(None, all), resolved(Some("flag"), all)], ["s3 set", "flag set"]);
        assert_eq!(resolved(None, "AWS_ENDPOINT_URL=any AWS_ENDPOINT_URL_S3= AWS_REGION="), "any us-east-1");
        assert_eq!(resolved(None, "AWS_DEFAULT_REGION=eu-west-1"), "https://s3.eu-west-1.amazonaws.com eu-west-1");
        assert!(resolved(None, "").starts_with("no S3 endpoint"));
    }
}

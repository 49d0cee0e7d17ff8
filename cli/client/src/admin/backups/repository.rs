//! The flags and variables that give access to a repository of backups.

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Args;
use copepod_api::{
    backups::{RepositoryAccess, S3_SCHEME, S3AddressingStyle, S3Settings, amazon_endpoint},
    shell_word,
};

use crate::error::{CliError, CliResult, ErrorContext};

#[derive(Args)]
#[command(next_help_heading = "Repositories")]
pub struct RepositoryArgs {
    /// A file whose first line is the password of the repository or the backup file; required for S3
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The S3 endpoint; credentials come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN [default: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, or Amazon's if a region is set]
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<String>,
    /// The bucket's region [default: AWS_REGION, AWS_DEFAULT_REGION, or us-east-1]
    #[arg(long, value_name = "REGION")]
    s3_region: Option<String>,
    /// Where the bucket's name goes: path, virtual (in the host name), or auto (virtual for Amazon only)
    #[arg(long, value_name = "STYLE", default_value = "auto")]
    s3_addressing_style: S3AddressingStyle,
    /// The CA certificates of the endpoint [default: AWS_CA_BUNDLE, or the system's]
    #[arg(long, value_name = "FILE")]
    s3_authority: Option<PathBuf>,
}

impl RepositoryArgs {
    pub fn password(&self) -> CliResult<Option<String>> {
        let password = self.password_file.as_deref().map(read).transpose()?;
        let password = password.map(|text| text.lines().next().unwrap_or_default().to_owned());
        if password.as_deref() == Some("") {
            return Err(CliError::new("--password-file: its first line is empty"));
        }
        Ok(password)
    }

    /// The flags that were given, each after a space, for a command that is printed.
    pub fn as_flags(&self) -> String {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let style = match self.s3_addressing_style {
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
        let password = self.password()?;
        let s3 = place.starts_with(S3_SCHEME).then(|| self.s3_settings(&|name| std::env::var(name).ok()));
        Ok(RepositoryAccess { password, s3: s3.transpose()? })
    }

    /// Flags come before variables, and those in the order of Amazon's own tools.
    fn s3_settings(&self, environment: &dyn Fn(&str) -> Option<String>) -> CliResult<S3Settings> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let setting = |flag: &Option<String>, names: [&str; 2]| flag.clone().or(names.into_iter().find_map(variable));
        let key = |name: &str| {
            let hint = "export the credentials for S3; profiles and instance roles are not supported";
            variable(name).ok_or_else(|| CliError::new(format!("{name} is not set")).hint(hint))
        };
        let region = setting(&self.s3_region, ["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let endpoint = setting(&self.s3_endpoint, ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let no_endpoint = || CliError::new("no S3 endpoint: set --s3-endpoint https://HOST, or --s3-region for Amazon");
        let authority = self.s3_authority.clone().or(variable("AWS_CA_BUNDLE").map(PathBuf::from));
        let max_attempts = variable("AWS_MAX_ATTEMPTS").map(|text| text.parse().context("invalid AWS_MAX_ATTEMPTS"));
        Ok(S3Settings {
            endpoint: endpoint.or(region.as_deref().map(amazon_endpoint)).ok_or_else(no_endpoint)?,
            region: region.unwrap_or_else(|| "us-east-1".to_owned()),
            access_key_id: key("AWS_ACCESS_KEY_ID")?,
            secret_access_key: key("AWS_SECRET_ACCESS_KEY")?,
            session_token: variable("AWS_SESSION_TOKEN"),
            authority_pem: authority.as_deref().map(read).transpose()?,
            addressing_style: self.s3_addressing_style,
            max_attempts: max_attempts.transpose()?,
        })
    }
}

fn read(file: &Path) -> CliResult<String> {
    fs::read_to_string(file).context(file.display())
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
                s3_addressing_style: S3AddressingStyle::Auto,
                s3_authority: None,
            };
            arguments.s3_settings(&environment).map_or_else(|it| it.message, |it| it.endpoint + " " + &it.region)
        };
        let all = "AWS_ENDPOINT_URL=any AWS_ENDPOINT_URL_S3=s3 AWS_DEFAULT_REGION=default AWS_REGION=set";
        assert_eq!([resolved(None, all), resolved(Some("flag"), all)], ["s3 set", "flag set"]);
        assert_eq!(resolved(None, "AWS_ENDPOINT_URL=any AWS_ENDPOINT_URL_S3= AWS_REGION="), "any us-east-1");
        assert_eq!(resolved(None, "AWS_DEFAULT_REGION=eu-west-1"), "https://s3.eu-west-1.amazonaws.com eu-west-1");
        assert!(resolved(None, "").starts_with("no S3 endpoint"));
    }
}

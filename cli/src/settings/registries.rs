//! Registry mirrors, certificates and logins of a node, as flags.

use std::path::PathBuf;

use clap::Args;
use copepod_images::{CredentialVerification, Registries};
use serde_json::Value;

#[derive(Args)]
pub struct RegistryArgs {
    /// Directory with CAs, client certificates and mirrors for each registry, like containerd's config_path and Docker's
    /// certs.d. Separate several with colons; the first that has the registry takes precedence
    #[arg(
        long,
        env = "COPEPOD_REGISTRY_CONFIG_PATH",
        value_name = "DIRECTORY",
        value_delimiter = ':',
        default_value = "/etc/copepod/registries"
    )]
    registry_config_path: Vec<PathBuf>,
    /// Registry credentials for all pods of the node, in the format of `docker login`
    #[arg(
        long,
        env = "COPEPOD_DOCKER_CONFIG",
        value_name = "FILE",
        default_value = "/etc/copepod/registries/config.json"
    )]
    docker_config: PathBuf,
    /// Configuration file of the kubelet's image credential providers
    #[arg(
        long,
        env = "COPEPOD_IMAGE_CREDENTIAL_PROVIDER_CONFIG",
        value_name = "FILE",
        default_value = "/etc/copepod/credential-providers.yaml"
    )]
    image_credential_provider_config: PathBuf,
    /// Directory with the binaries of the image credential providers
    #[arg(
        long,
        env = "COPEPOD_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR",
        value_name = "DIRECTORY",
        default_value = "/usr/local/bin"
    )]
    image_credential_provider_bin_dir: PathBuf,
    /// Which cached images pods may use without verifying their credentials: NeverVerify, NeverVerifyPreloadedImages,
    /// NeverVerifyAllowlistedImages or AlwaysVerify
    #[arg(long, env = "COPEPOD_IMAGE_PULL_CREDENTIALS_VERIFICATION_POLICY", value_name = "POLICY",
        default_value = "NeverVerifyPreloadedImages", value_parser = verification)]
    image_pull_credentials_verification_policy: CredentialVerification,
    /// Repositories for NeverVerifyAllowlistedImages: registry.example.com/team/app, or all below a path with /* at its end
    #[arg(
        long,
        env = "COPEPOD_PRELOADED_IMAGES_VERIFICATION_ALLOWLIST",
        value_name = "REPOSITORY",
        value_delimiter = ','
    )]
    preloaded_images_verification_allowlist: Vec<String>,
}

impl RegistryArgs {
    pub fn settings(self) -> Registries {
        Registries {
            config_path: self.registry_config_path,
            docker_config: self.docker_config,
            image_credential_provider_config: self.image_credential_provider_config,
            image_credential_provider_bin_dir: self.image_credential_provider_bin_dir,
            image_pull_credentials_verification_policy: self.image_pull_credentials_verification_policy,
            preloaded_images_verification_allowlist: self.preloaded_images_verification_allowlist,
        }
    }
}

fn verification(text: &str) -> Result<CredentialVerification, String> {
    serde_json::from_value(Value::from(text)).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    #[test]
    fn who_says_nothing_has_what_agents_usually_have() {
        let matches = RegistryArgs::augment_args(Command::new("x")).get_matches_from(["x"]);
        assert_eq!(RegistryArgs::from_arg_matches(&matches).unwrap().settings(), Registries::default());
        assert!(verification("Always").unwrap_err().contains("AlwaysVerify"), "it says what there is");
    }
}

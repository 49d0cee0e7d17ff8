//! The part of an agent's configuration that is about registries and their logins.

use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;
use serde_json::Value;

use crate::flags::declared_defaults;

// The files that these settings name are read whenever they are needed, so a change to them needs no restart.
#[derive(Args, Clone, Debug, PartialEq, Eq)]
pub struct Registries {
    /// Colon-separated directories of per-registry CA certificates, client certificates and mirrors, like containerd's
    /// config_path and Docker's certs.d. The first directory with an entry for the registry is used
    #[arg(
        id = "registry_config_path",
        long = "registry-config-path",
        env = "COPEPOD_REGISTRY_CONFIG_PATH",
        value_name = "DIRECTORY",
        value_delimiter = ':',
        default_value = "/etc/copepod/registries"
    )]
    pub config_path: Vec<PathBuf>,
    /// Docker config.json file with registry credentials for all pods on this node
    #[arg(
        long,
        env = "COPEPOD_DOCKER_CONFIG",
        value_name = "FILE",
        default_value = "/etc/copepod/registries/config.json"
    )]
    pub docker_config: PathBuf,
    /// Configuration file for kubelet image credential provider plugins
    #[arg(
        long,
        env = "COPEPOD_IMAGE_CREDENTIAL_PROVIDER_CONFIG",
        value_name = "FILE",
        default_value = "/etc/copepod/credential-providers.yaml"
    )]
    pub image_credential_provider_config: PathBuf,
    /// Directory that contains the image credential provider plugins
    #[arg(
        long,
        env = "COPEPOD_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR",
        value_name = "DIRECTORY",
        default_value = "/usr/local/bin"
    )]
    pub image_credential_provider_bin_dir: PathBuf,
    /// Policy for verifying a pod's registry credentials when its image is already on the node: NeverVerify,
    /// NeverVerifyPreloadedImages, NeverVerifyAllowlistedImages or AlwaysVerify
    #[arg(long, env = "COPEPOD_IMAGE_PULL_CREDENTIALS_VERIFICATION_POLICY", value_name = "POLICY",
        default_value = "NeverVerifyPreloadedImages", value_parser = verification)]
    pub image_pull_credentials_verification_policy: CredentialVerification,
    /// Repositories whose preloaded images are exempt from verification under NeverVerifyAllowlistedImages, such as
    /// registry.example.com/team/app. A trailing /* matches all repositories under a path
    #[arg(
        long,
        env = "COPEPOD_PRELOADED_IMAGES_VERIFICATION_ALLOWLIST",
        value_name = "REPOSITORY",
        value_delimiter = ','
    )]
    pub preloaded_images_verification_allowlist: Vec<String>,
}

impl Default for Registries {
    fn default() -> Registries {
        declared_defaults()
    }
}

fn verification(text: &str) -> Result<CredentialVerification, String> {
    serde_json::from_value(Value::from(text)).map_err(|error| error.to_string())
}

/// For which images in the store a pod's credentials are verified. Pods with a login that has pulled an image may
/// always use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum CredentialVerification {
    /// All pods may use all images in the store.
    NeverVerify,
    /// All pods may use images that were imported or built on the node.
    #[default]
    NeverVerifyPreloadedImages,
    /// All pods may use those imported or built images that the allowlist names.
    NeverVerifyAllowlistedImages,
    /// Credentials are verified for every image.
    AlwaysVerify,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_policy_is_refused_with_the_known_ones() {
        assert_eq!(verification("AlwaysVerify"), Ok(CredentialVerification::AlwaysVerify));
        assert!(verification("Always").unwrap_err().contains("AlwaysVerify"));
    }
}

//! The part of an agent's configuration that is about registries and their logins.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// It comes from the agent's settings (`docs/reference/settings.md`). The files that it names are read whenever they are needed,
/// so a change to them needs no restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Registries {
    /// Directories with one folder per registry, as containerd's `config_path` (`<host>/hosts.toml`) and Docker's
    /// `/etc/docker/certs.d` (`<host>/ca.crt`, `client.cert`, `client.key`). The first directory that has a folder for
    /// a registry is used.
    pub config_path: Vec<PathBuf>,
    /// The node's own logins, for all of its pods, in the format of `docker login`.
    pub docker_config: PathBuf,
    /// Configuration of credential provider plugins: kubelet's `--image-credential-provider-config`.
    pub image_credential_provider_config: PathBuf,
    /// The directory of those plugins: kubelet's `--image-credential-provider-bin-dir`.
    pub image_credential_provider_bin_dir: PathBuf,
    /// Which images in the store a pod may use without a check by the registry: kubelet's setting of that name.
    pub image_pull_credentials_verification_policy: CredentialVerification,
    /// For `NeverVerifyAllowlistedImages`: repositories without tags, `registry.example.com/team/app`, or all below a
    /// path, `registry.example.com/team/*`.
    pub preloaded_images_verification_allowlist: Vec<String>,
}

impl Default for Registries {
    fn default() -> Registries {
        Registries {
            config_path: vec!["/etc/copepod/registries".into()],
            docker_config: "/etc/copepod/registries/config.json".into(),
            image_credential_provider_config: "/etc/copepod/credential-providers.yaml".into(),
            image_credential_provider_bin_dir: "/usr/local/bin".into(),
            image_pull_credentials_verification_policy: CredentialVerification::default(),
            preloaded_images_verification_allowlist: Vec::new(),
        }
    }
}

/// For which images in the store a pod's credentials are verified. Pods with a login that has pulled an image may
/// always use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    fn a_configuration_says_what_differs_and_nothing_unknown() {
        let text =
            r#"{"configPath": ["/etc/containerd/certs.d"], "imagePullCredentialsVerificationPolicy": "AlwaysVerify"}"#;
        let registries: Registries = serde_json::from_str(text).unwrap();
        assert_eq!(registries.config_path, [PathBuf::from("/etc/containerd/certs.d")]);
        assert_eq!(registries.image_pull_credentials_verification_policy, CredentialVerification::AlwaysVerify);
        assert_eq!(registries.docker_config, Registries::default().docker_config);
        assert!(serde_json::from_str::<Registries>(r#"{"configPaths": []}"#).is_err());
    }
}

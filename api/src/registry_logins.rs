//! The registry logins of a namespace. A Compose file has no key for them, so its services use them all.

use serde::Deserialize;

use crate::{Object, compose::PROJECT_LABEL, pushed_images::complete_name, releases};

/// The type of a Secret in the format of Docker's `config.json`, and the key with that file.
pub const LOGIN_TYPE: &str = "kubernetes.io/dockerconfigjson";
pub const LOGIN_KEY: &str = ".dockerconfigjson";

const LEGACY_LOGIN_TYPE: &str = "kubernetes.io/dockercfg";

/// Returns whether a Secret has registry logins.
pub fn is_registry_login(secret: &Object) -> bool {
    #[derive(Deserialize)]
    struct SecretType {
        r#type: String,
    }

    // The Secrets of projects and releases can be large, so they are not decoded.
    if secret.meta.labels.contains_key(PROJECT_LABEL) || releases::is_record(&secret.key) {
        return false;
    }
    secret.part().is_ok_and(|secret: SecretType| [LOGIN_TYPE, LEGACY_LOGIN_TYPE].contains(&secret.r#type.as_str()))
}

/// Returns the command that stores a login for the registry of an image.
pub fn login_command(image: &str, namespace: &str) -> String {
    let without_digest = image.split('@').next().unwrap_or_default();
    let name = complete_name(without_digest).unwrap_or_default();
    let registry = name.split('/').next().unwrap_or_default();
    format!("copepod image login {registry} -n {namespace}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_has_the_registry_of_the_image() {
        for (image, registry) in
            [("team/app", "docker.io"), ("ghcr.io/team/app@sha256:00", "ghcr.io"), ("r.test:5000/app:1", "r.test:5000")]
        {
            assert_eq!(login_command(image, "shop"), format!("copepod image login {registry} -n shop"));
        }
    }
}

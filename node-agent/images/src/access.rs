//! Which pods may use an image that was pulled.
//!
//! An image that a registry serves without a login may be used by all pods. An image that was pulled with a login might
//! not have been served to other pods, so the login is remembered: for pods with another login or none, the registry is
//! asked. An image that an administrator has imported or built may be used by all pods. So may one that was pulled by a
//! version that did not remember logins.

use std::hash::{BuildHasher, Hasher, RandomState};

use serde::{Deserialize, Serialize};

use crate::{CredentialVerification, Digest, Reference, Registries, RegistryAuthConfig};

/// How many logins are remembered for one image. Each namespace has its own Secret, and it is unlikely that more of
/// them share an image on one machine. For a login that was dropped, the registry is asked again.
const LOGINS_MAX: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageAccess {
    is_public: bool,
    /// The image was imported or built here, and has been pulled from a registry since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_brought: bool,
    logins: Vec<LoginFingerprint>,
}

/// A salted hash that identifies a login without revealing it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LoginFingerprint {
    secret: String,
    salt: String,
    digest: Digest,
}

impl ImageAccess {
    /// For an image that was imported or built here.
    pub fn preloaded() -> ImageAccess {
        ImageAccess { is_brought: true, ..ImageAccess::default() }
    }

    pub fn is_preloaded(&self) -> bool {
        self.is_brought
    }

    /// Adds a login for which the registry has served the image; `None` if it needed none.
    pub fn and(mut self, login: Option<&RegistryAuthConfig>) -> ImageAccess {
        match login {
            None => return ImageAccess { is_public: true, logins: Vec::new(), ..self },
            Some(_) if self.is_public => {}
            Some(login) => {
                self.logins.retain(|known| !known.is(login));
                self.logins.push(LoginFingerprint::of(login));
                self.logins.drain(..self.logins.len().saturating_sub(LOGINS_MAX));
            }
        }
        self
    }

    /// Whether a pod with these logins may use the image without asking the registry.
    pub fn allows(&self, logins: &[RegistryAuthConfig]) -> bool {
        self.is_public || logins.iter().any(|login| self.logins.iter().any(|known| known.is(login)))
    }
}

/// The node's policy on verifying credentials for images in the store.
#[derive(Clone, Debug, Default)]
pub struct ImageAccessPolicy {
    verification: CredentialVerification,
    allowlist: Vec<String>,
}

impl ImageAccessPolicy {
    pub fn new(registries: &Registries) -> ImageAccessPolicy {
        ImageAccessPolicy {
            verification: registries.image_pull_credentials_verification_policy,
            allowlist: registries.preloaded_images_verification_allowlist.clone(),
        }
    }

    /// Whether a pod with these logins may use an image in the store without asking the registry. `access` is `None`
    /// for an image that was never pulled.
    pub fn allow(&self, name: &Reference, access: Option<&ImageAccess>, logins: &[RegistryAuthConfig]) -> bool {
        let is_brought = access.is_none_or(|access| access.is_brought);
        access.is_some_and(|access| access.allows(logins))
            || match self.verification {
                CredentialVerification::NeverVerify => true,
                CredentialVerification::NeverVerifyPreloadedImages => is_brought,
                CredentialVerification::NeverVerifyAllowlistedImages => is_brought && self.lists(name),
                CredentialVerification::AlwaysVerify => false,
            }
    }

    /// The access to record after a registry has served the image for this login, or without one.
    pub fn after(&self, before: Option<ImageAccess>, login: Option<&RegistryAuthConfig>) -> Option<ImageAccess> {
        match (before, self.verification) {
            // All pods may use it anyway, so it needs no record.
            (None, CredentialVerification::NeverVerify | CredentialVerification::NeverVerifyPreloadedImages) => None,
            (before, _) => Some(before.unwrap_or_else(ImageAccess::preloaded).and(login)),
        }
    }

    fn lists(&self, name: &Reference) -> bool {
        let repository = format!("{}/{}", name.registry(), name.repository());
        self.allowlist.iter().any(|entry| match entry.strip_suffix("/*") {
            Some(above) => repository.strip_prefix(above).is_some_and(|rest| rest.starts_with('/')),
            None => entry.parse::<Reference>().is_ok_and(|entry| entry.same_repository(name)),
        })
    }
}

impl LoginFingerprint {
    fn of(login: &RegistryAuthConfig) -> LoginFingerprint {
        let salt = format!("{:016x}", RandomState::new().build_hasher().finish());
        LoginFingerprint { secret: login.secret.clone(), digest: digest(&salt, login), salt }
    }

    /// Some registries rotate passwords every few hours, so the same Secret counts as the same login.
    fn is(&self, login: &RegistryAuthConfig) -> bool {
        !self.secret.is_empty() && self.secret == login.secret || self.digest == digest(&self.salt, login)
    }
}

fn digest(salt: &str, login: &RegistryAuthConfig) -> Digest {
    Digest::of(format!("{salt}\0{}\0{}", login.username, login.password).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(secret: &str, password: &str) -> RegistryAuthConfig {
        RegistryAuthConfig {
            registry: "r.io".into(),
            username: "u".into(),
            password: password.into(),
            secret: secret.into(),
        }
    }

    #[test]
    fn whoever_could_have_fetched_it_may_use_it() {
        let access = ImageAccess::default().and(Some(&login("s1", "hunter2")));
        for (logins, may) in [
            (vec![], false),
            (vec![login("s2", "other")], false),
            (vec![login("s2", "other"), login("s3", "hunter2")], true),
            (vec![login("s1", "changed since")], true),
            (vec![login("", "other")], false),
        ] {
            assert_eq!(access.allows(&logins), may, "{logins:?}");
        }
        let written = serde_json::to_string(&access).unwrap();
        assert!(!written.contains("hunter2"), "{written}");
        assert_eq!(serde_json::from_str::<ImageAccess>(&written).unwrap(), access);
        assert!(access.and(None).allows(&[]));
    }

    #[test]
    fn an_administrator_decides_whose_right_is_looked_into() {
        use CredentialVerification::*;
        let name = "r.io/team/app:1".parse().unwrap();
        let (brought, own) = (None, Some(ImageAccess::default().and(Some(&login("s1", "pw")))));
        let known = Some(ImageAccess::preloaded().and(Some(&login("s1", "pw"))));
        for (verification, allowlist, expected) in [
            (NeverVerify, "", "brought own known"),
            (NeverVerifyPreloadedImages, "", "brought known"),
            (NeverVerifyAllowlistedImages, "r.io/other", ""),
            (NeverVerifyAllowlistedImages, "r.io/te/*", ""),
            (NeverVerifyAllowlistedImages, "r.io/team/*", "brought known"),
            (NeverVerifyAllowlistedImages, "r.io/team/app", "brought known"),
            (AlwaysVerify, "r.io/team/app", ""),
        ] {
            let rights = ImageAccessPolicy { verification, allowlist: vec![allowlist.into()] };
            let images = [("brought", &brought), ("own", &own), ("known", &known)];
            let others = images.iter().filter(|(_, access)| rights.allow(&name, access.as_ref(), &[login("s2", "x")]));
            assert_eq!(
                others.map(|(what, _)| *what).collect::<Vec<_>>().join(" "),
                expected,
                "{verification:?} {allowlist}"
            );
            assert!(
                rights.allow(&name, own.as_ref(), &[login("s1", "pw")])
                    && rights.allow(&name, known.as_ref(), &[login("s1", "")])
            );
        }
    }

    #[test]
    fn a_login_is_remembered_once_and_not_too_many_are() {
        let mut access = ImageAccess::default();
        for n in 0..2 * LOGINS_MAX {
            access = access.and(Some(&login(&n.to_string(), &n.to_string())));
            access = access.and(Some(&login(&n.to_string(), &format!("{n} changed"))));
        }
        assert_eq!(access.logins.len(), LOGINS_MAX);
        assert!(access.allows(&[login(&(2 * LOGINS_MAX - 1).to_string(), "")]) && !access.allows(&[login("0", "0")]));
    }
}

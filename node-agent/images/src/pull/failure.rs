//! The kind of a failed pull, and its cure.

use std::{io::ErrorKind, path::Path};

use copepod_api::{pod::obstacles::PullFailureKind, pushed_images::PLACEHOLDER_REGISTRY};

use crate::{ImageError, Platform, PullError, Reference, registry::RegistryError};

/// For an error of the store.
pub fn pull_failure_kind(error: &ImageError) -> PullFailureKind {
    match error {
        ImageError::InvalidName(_) => PullFailureKind::InvalidName,
        ImageError::Malformed(_) => PullFailureKind::DamagedImage,
        ImageError::NoRoom(_) => PullFailureKind::DiskFull,
        ImageError::Io { source, .. } if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            PullFailureKind::DiskFull
        }
        _ => PullFailureKind::Other,
    }
}

pub(crate) fn of_store(error: ImageError) -> PullError {
    PullError::new(pull_failure_kind(&error), error)
}

/// For the refusals of all endpoints and logins. The pod is at fault only if they all say so: a mirror that is down may
/// be the one that has the image.
pub(crate) fn of_refusals(refusals: &[RegistryError]) -> PullError {
    let mut reasons: Vec<&str> = Vec::new();
    for refusal in refusals {
        if !reasons.contains(&refusal.reason()) {
            reasons.push(refusal.reason());
        }
    }
    let decisive = refusals.iter().rfind(|refusal| !refusal.kind().is_fault_of_pod()).or(refusals.last());
    match decisive {
        Some(refusal) => PullError::new(refusal.kind(), reasons.join("; ")),
        None => PullError::new(PullFailureKind::Other, "no host in hosts.toml could resolve the tag"),
    }
}

/// `settings` is the node's directory for the image's registry. The caller knows the namespace, and adds how to log in.
pub(crate) fn with_cure(error: PullError, reference: &Reference, settings: &Path) -> PullError {
    let registry = reference.registry();
    let settings = settings.display();
    let cure = match error.kind {
        PullFailureKind::NotFound => "check the name and the tag".to_owned(),
        PullFailureKind::AccessDenied => "check the name".to_owned(),
        PullFailureKind::RegistryUnreachable if registry == PLACEHOLDER_REGISTRY => {
            format!("{registry} is not a registry, so run `copepod image push {reference}` in the pod's namespace")
        }
        PullFailureKind::RegistryUnreachable => "check the registry, and the node's DNS and HTTPS_PROXY".to_owned(),
        PullFailureKind::RateLimited => {
            format!("wait, or name a mirror in {settings}/hosts.toml on the node")
        }
        PullFailureKind::CertificateRefused => {
            format!("the node reads ca.crt, client.cert and client.key for this registry from {settings}/")
        }
        PullFailureKind::PlainHttpRegistry => {
            format!("to pull without TLS, write server = \"http://{registry}\" to {settings}/hosts.toml on the node")
        }
        PullFailureKind::WrongArchitecture => format!(
            "build it for linux/{}, or select other nodes by the label kubernetes.io/arch",
            Platform::here().architecture
        ),
        PullFailureKind::DiskFull => "free space on the node; `copepod top disks` shows what uses it".to_owned(),
        PullFailureKind::DamagedImage => "build and push the image again".to_owned(),
        PullFailureKind::InvalidName | PullFailureKind::NeverPull | PullFailureKind::Other => {
            return PullError::new(error.kind, format!("failed to pull {reference}: {error}"));
        }
    };
    PullError::new(error.kind, format!("failed to pull {reference}: {error}; {cure}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_without_a_registry_has_to_be_pushed() {
        let reference: Reference = "copepod.local/web:1".parse().unwrap();
        let error = PullError::new(PullFailureKind::RegistryUnreachable, "no address");

        let message = with_cure(error, &reference, Path::new("/settings")).message;
        assert!(message.contains("`copepod image push copepod.local/web:1`") && !message.contains("DNS"), "{message}");
    }
}

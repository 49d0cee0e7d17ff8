//! Makes sure that a restore replaces only the files that the user means.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{backups::ClaimSelector, volume_operations::StoredOperation};
use copepod_backup::SavedVolume;
use copepod_client::{
    error::{CliError, CliResult},
    volumes::volume_operations::involves,
};

/// Fails if the selector has the name of a PVC but no namespace, and that name exists in several.
pub(super) fn check_unambiguous(selector: &ClaimSelector, claims: &[SavedVolume]) -> CliResult {
    if !selector.names_claims() || selector.names_namespaces() {
        return Ok(());
    }

    let mut namespaces = BTreeMap::<&str, BTreeSet<&str>>::new();
    for claim in claims.iter().filter(|claim| claim.is_selected_by(selector)) {
        namespaces.entry(&claim.name).or_default().insert(&claim.namespace);
    }

    let Some((name, namespaces)) = namespaces.into_iter().find(|(_, namespaces)| namespaces.len() > 1) else {
        return Ok(());
    };
    let namespaces = Vec::from_iter(namespaces).join(", ");
    Err(CliError::new(format!("the PVC name {name} is ambiguous: it matches in the namespaces {namespaces}"))
        .hint("nothing was changed; choose one with -n NAMESPACE"))
}

/// Fails if one of a namespace's unfinished operations owns one of these PVCs, or is about to.
pub(super) fn check_free(namespace: &str, claims: &[String], operations: &[StoredOperation]) -> CliResult {
    for claim in claims {
        let owner = operations.iter().find(|it| it.owns(claim) || (it.can_be_cancelled() && involves(it, claim)));
        if let Some(owner) = owner {
            let noun = owner.spec.noun();
            let hint = format!(
                "nothing was changed; try again when that has ended, or run `copepod volume cancel {claim} -n {namespace}`"
            );
            return Err(
                CliError::new(format!("an earlier {noun} of PVC {namespace}/{claim} is in progress")).hint(hint)
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_busy_pvc_refuses_the_whole_restore() {
        let claims = ["data".to_owned(), "logs".to_owned()];

        for (busy, is_free) in [("data", false), ("logs", false), ("other", true)] {
            let mut operation = StoredOperation::default();
            operation.spec.claims.push(busy.to_owned());
            assert_eq!(check_free("shop", &claims, &[operation]).is_ok(), is_free, "{busy}");
        }
    }

    #[test]
    fn a_pvc_name_in_two_namespaces_is_ambiguous_without_a_namespace() {
        let claims = [("shop", "data"), ("staging", "data"), ("shop", "logs"), ("shop", "logs")]
            .map(|(namespace, name)| SavedVolume::of(&json!({"metadata": {"namespace": namespace, "name": name}})));

        for (text, namespace, is_clear) in [
            ("metadata.name=data", None, false),
            ("metadata.name in (logs,data)", None, false),
            ("metadata.name=data,metadata.namespace!=blog", None, false),
            ("metadata.name=data", Some("shop"), true),
            ("metadata.name=data,metadata.namespace in (shop,staging)", None, true),
            ("metadata.name=logs", None, true),
            ("all", None, true),
        ] {
            let selector = ClaimSelector::parse(text, namespace).unwrap();
            assert_eq!(check_unambiguous(&selector, &claims).is_ok(), is_clear, "{text}");
        }
    }
}

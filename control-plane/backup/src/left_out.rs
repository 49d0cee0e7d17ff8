//! Finds the data of a cluster that a backup does not contain although nothing has failed.

use std::io;

use copepod_api::{compose, join_first, resource::PERSISTENT_VOLUME_CLAIMS};
use serde_json::Value;

use crate::{BackupReport, BackupScope, ObjectSource, SavedVolume, images_in_use};

/// How many names one line lists.
const NAMES_MAX: usize = 5;

/// Describes what the backup with this `report` has left out. `compose_pods` are the pods of Compose services.
pub fn left_out(
    cluster: &dyn ObjectSource,
    scope: &BackupScope,
    report: &BackupReport,
    compose_pods: io::Result<Vec<Value>>,
) -> Vec<String> {
    let mut lines = Vec::new();
    if scope.volumes.is_none() {
        lines.push("all volumes, so this backup has no volume data; add --volumes all to save it".to_owned());
    }
    lines.extend(report.pending.iter().map(|claim| format!("{claim} has no volume yet")));

    // The backup is already written, and is no worse if the cluster has stopped answering.
    match not_selected(cluster, scope, report, compose_pods) {
        Ok(more) => lines.extend(more),
        Err(error) => lines.push(format!("possibly other data, because the cluster could not be examined: {error}")),
    }
    lines
}

fn not_selected(
    cluster: &dyn ObjectSource,
    scope: &BackupScope,
    report: &BackupReport,
    compose_pods: io::Result<Vec<Value>>,
) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();

    if let Some(selector) = scope.volumes.as_ref().filter(|selector| !selector.is_everything()) {
        let claims = cluster.objects(&PERSISTENT_VOLUME_CLAIMS, None)?;
        let others = claims.iter().map(SavedVolume::of).filter(|claim| !claim.is_selected_by(selector));
        lines.extend(listed("the PVCs that are not selected", others.map(|claim| claim.label()).collect()));
    }

    let is_saved =
        |namespace: &str| scope.has_images && scope.volumes.as_ref().is_some_and(|selector| selector.covers(namespace));
    let mut images = images_in_use(cluster, &|namespace| !is_saved(namespace))?;
    images.retain(|image| !report.images.iter().any(|saved| saved.is_same_as(image)));
    let mut images: Vec<String> = images.iter().map(|image| format!("{}/{}", image.namespace, image.image)).collect();
    images.sort();
    images.dedup();
    lines.extend(listed("the pushed images", images));

    lines.extend(compose::left_out_of_backups(compose_pods?.into_iter()));
    Ok(lines)
}

fn listed(what: &str, names: Vec<String>) -> Option<String> {
    (!names.is_empty()).then(|| format!("{what}: {}", join_first(&names, NAMES_MAX)))
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        Resource,
        backups::ClaimSelector,
        pushed_images::{PUSHED_IMAGES, key_of},
        resource::DEPLOYMENTS,
    };
    use serde_json::json;

    use super::*;

    /// The namespace `shop` has the PVCs `data` and `cache`, and runs a pushed image.
    struct Shop;

    impl ObjectSource for Shop {
        fn objects(&self, resource: &Resource, _: Option<&str>) -> io::Result<Vec<Value>> {
            let object = |name: &str, spec| json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
            Ok(if *resource == PERSISTENT_VOLUME_CLAIMS {
                vec![object("data", json!({})), object("cache", json!({}))]
            } else if *resource == DEPLOYMENTS {
                vec![object("web", json!({"template": {"spec": {"containers": [{"image": "web:1"}]}}}))]
            } else if *resource == PUSHED_IMAGES {
                let spec = json!({"image": "docker.io/library/web:1", "manifest": "sha256:1"});
                vec![object(key_of("shop", "web:1").unwrap().name(), spec)]
            } else {
                Vec::new()
            })
        }
    }

    fn lines(volumes: Option<&str>, has_images: bool, pods: io::Result<Vec<Value>>) -> Vec<String> {
        let volumes = volumes.map(|text| ClaimSelector::parse(text, None).unwrap());
        left_out(&Shop, &BackupScope { volumes, has_images, hook_timeout: None }, &BackupReport::default(), pods)
    }

    #[test]
    fn a_backup_reports_what_its_scope_does_not_select() {
        let no_volumes = "all volumes, so this backup has no volume data; add --volumes all to save it";
        let image = "the pushed images: shop/web:1";

        for (volumes, has_images, expected) in [
            (Some("all"), true, vec![]),
            (Some("all"), false, vec![image]),
            (None, true, vec![no_volumes, image]),
            (Some("metadata.name=data"), true, vec!["the PVCs that are not selected: shop/cache"]),
            (
                Some("metadata.namespace=blog"),
                true,
                vec!["the PVCs that are not selected: shop/data, shop/cache", image],
            ),
        ] {
            assert_eq!(lines(volumes, has_images, Ok(Vec::new())), expected, "{volumes:?}");
        }
    }

    #[test]
    fn a_cluster_that_does_not_answer_is_not_reported_as_covered() {
        let lines = lines(Some("all"), true, Err(io::Error::other("timed out")));
        assert_eq!(lines, ["possibly other data, because the cluster could not be examined: timed out"]);
    }
}

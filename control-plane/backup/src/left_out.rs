//! Finds the data of a cluster that a backup does not contain although nothing has failed.

use std::io;

use copepod_api::{join_first, resource::PERSISTENT_VOLUME_CLAIMS};

use crate::{BackupReport, BackupScope, ObjectSource, SavedVolume, images_in_use};

/// How many names one line lists.
const NAMES_MAX: usize = 5;

/// Describes what the backup with this `report` has left out.
pub fn left_out(cluster: &dyn ObjectSource, scope: &BackupScope, report: &BackupReport) -> Vec<String> {
    let mut lines = Vec::new();
    if scope.volumes.is_none() {
        lines.push("all volumes, so this backup has no volume data; add --volumes all to save it".to_owned());
    }
    lines.extend(report.pending.iter().map(|claim| format!("{claim} has no volume yet")));
    lines.extend(report.left_out_paths.iter().cloned());

    // The backup is already written, and is no worse if the cluster has stopped answering.
    match not_selected(cluster, scope, report) {
        Ok(more) => lines.extend(more),
        Err(error) => lines.push(format!("possibly other data, because the cluster could not be examined: {error}")),
    }
    lines
}

fn not_selected(cluster: &dyn ObjectSource, scope: &BackupScope, report: &BackupReport) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();

    if let Some(selector) = scope.volumes.as_ref().filter(|selector| !selector.is_everything()) {
        let claims = cluster.objects(&PERSISTENT_VOLUME_CLAIMS, None)?;
        let others = claims.iter().map(SavedVolume::of).filter(|claim| !claim.is_selected_by(selector));
        let previews = crate::objects::previews(cluster)?;
        let others = others.filter(|claim| !previews.contains(&claim.namespace));
        lines.extend(listed("the PVCs that are not selected", others.map(|claim| claim.label()).collect()));
    }

    let mut images = images_in_use(cluster, &|namespace| !scope.has_images_of(namespace))?;
    images.retain(|image| !report.images.iter().any(|saved| saved.is_same_as(image)));
    let mut images: Vec<String> = images.iter().map(|image| format!("{}/{}", image.namespace, image.image)).collect();
    images.sort();
    images.dedup();
    lines.extend(listed("the pushed images", images));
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
    use serde_json::{Value, json};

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

    fn lines(volumes: Option<&str>, has_images: bool) -> Vec<String> {
        let volumes = volumes.map(|text| ClaimSelector::parse(text, None).unwrap());
        left_out(&Shop, &BackupScope { volumes, has_images, ..BackupScope::default() }, &BackupReport::default())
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
            assert_eq!(lines(volumes, has_images), expected, "{volumes:?}");
        }
    }

    #[test]
    fn a_cluster_that_does_not_answer_is_not_reported_as_covered() {
        struct Silent;

        impl ObjectSource for Silent {
            fn objects(&self, _: &Resource, _: Option<&str>) -> io::Result<Vec<Value>> {
                Err(io::Error::other("timed out"))
            }
        }

        let scope = BackupScope { volumes: ClaimSelector::parse("app=db", None).ok(), ..BackupScope::default() };
        let lines = left_out(&Silent, &scope, &BackupReport::default());
        assert_eq!(lines, ["possibly other data, because the cluster could not be examined: timed out"]);
    }
}

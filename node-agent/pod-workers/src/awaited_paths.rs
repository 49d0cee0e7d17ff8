//! Keeps a Compose service of a restored cluster from starting on a host path whose files are yet to be restored.

use std::path::Path;

use copepod_api::{
    backups::{
        RESTORES_NAMESPACE,
        host_data::{AWAITED_PATHS_ANNOTATION, shares_files},
    },
    compose::SERVICE_LABEL,
};
use copepod_volume_manager::LocalVolumes;
use copepod_volumes::VolumeError;
use k8s_openapi::api::core::v1::Pod;

/// `awaited` are namespaces with paths.
pub fn check(awaited: &[(&str, &str)], pod: &Pod) -> Result<(), VolumeError> {
    if !pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL)) {
        return Ok(());
    }

    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let Some(source) = &volume.host_path else { continue };
        let is_lost = |(namespace, path): &&(&str, &str)| {
            pod.metadata.namespace.as_deref() == Some(*namespace)
                && shares_files(&source.path, path)
                && LocalVolumes::has_no_files(Path::new(path))
        };
        if let Some((_, path)) = awaited.iter().find(is_lost) {
            let what = format!(
                "the host path {path} waits for its data from a backup; run `copepod restore BACKUP --volumes all`, or \
                 remove the annotation {AWAITED_PATHS_ANNOTATION} of namespace {RESTORES_NAMESPACE} to continue without it"
            );
            return Err(VolumeError::Missing { volume: volume.name.clone(), what });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_waits_only_while_an_awaited_path_has_no_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("media").display().to_string();
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"namespace": "shop", "labels": {SERVICE_LABEL: "web"}},
            "spec": {"containers": [], "volumes": [{"name": "v", "hostPath": {"path": format!("{path}/photos")}}]},
        }))
        .unwrap();

        assert!(check(&[("shop", path.as_str())], &pod).is_err());
        assert!(check(&[("blog", path.as_str()), ("shop", "/missing/elsewhere")], &pod).is_ok());

        std::fs::create_dir(&path).unwrap();
        assert!(check(&[("shop", path.as_str())], &pod).is_err());
        std::fs::write(format!("{path}/a"), "").unwrap();
        assert!(check(&[("shop", path.as_str())], &pod).is_ok());
    }
}

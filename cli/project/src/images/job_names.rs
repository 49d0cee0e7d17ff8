//! Makes the name of a Compose service's Job depend on its digests, so that a migration runs again for a new image.

use copepod_api::{
    compose::SERVICE_LABEL,
    hex,
    json::{at, list_at, set_field, text_at},
    pulled_images::{ImageChoice, TagRefresh},
    releases::ReleaseHistory,
    resource::JOBS,
};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{ImageDigests, digest};
use crate::{ProjectError, manifest::ObjectManifest};

impl ImageDigests {
    /// Renames the Jobs of services, and returns the `live` Jobs that are replaced by that.
    pub(crate) fn rename_jobs(
        &self,
        manifests: &mut [ObjectManifest],
        history: &ReleaseHistory,
        live: &[Value],
    ) -> Result<Vec<Value>, ProjectError> {
        let mut replaced = Vec::new();
        for manifest in manifests.iter_mut().filter(|manifest| is_job_of_service(manifest)) {
            let existing =
                live.iter().find(|it| text_at(it, "kind") == "Job" && text_at(it, "metadata.name") == manifest.name);
            let mut released = history.live().into_iter().flat_map(|release| &release.spec.objects);
            let has_run = existing.is_some() || released.any(|it| it.resource() == JOBS && it.name == manifest.name);

            let mut job = manifest.value();
            let Some(name) = self.job_name(&job, has_run) else { continue };
            set_field(&mut job, ["metadata", "name"], name.into());
            manifest.set_value(&job)?;
            replaced.extend(existing.cloned());
        }
        Ok(replaced)
    }

    /// Returns the Job's name with another hash. A Job that has run under its plain name, which it does before its
    /// image is pinned, keeps that name until the image changes.
    fn job_name(&self, job: &Value, has_run: bool) -> Option<String> {
        let containers = list_at(job, "spec.template.spec.containers").iter();
        let choices: Vec<&ImageChoice> = containers.filter_map(|it| self.choice(text_at(it, "image"))).collect();
        let is_updated = choices.iter().any(|choice| {
            digest(choice) != choice.current.as_ref() && (choice.current.is_some() || self.refresh == TagRefresh::All)
        });

        let digests: String = choices.into_iter().filter_map(digest).map(String::as_str).collect();
        if digests.is_empty() || has_run && !is_updated {
            return None;
        }

        let (stem, plain_hash) = text_at(job, "metadata.name").rsplit_once('-')?;
        let hash = hex(&Sha256::digest(format!("{plain_hash}{digests}")));
        Some(format!("{stem}-{}", hash.get(..plain_hash.len())?))
    }
}

/// For commands that resolve no tags: leaves out the Jobs that exist under other names. Those are among `obsolete`.
pub fn skip_renamed_jobs(manifests: &mut Vec<ObjectManifest>, obsolete: &[Value]) {
    let existing: Vec<_> = obsolete.iter().filter(|it| text_at(it, "kind") == "Job").map(service_of).collect();
    manifests.retain(|it| !is_job_of_service(it) || !existing.contains(&service_of(&it.value())));
}

fn is_job_of_service(manifest: &ObjectManifest) -> bool {
    manifest.is_of_compose() && manifest.kind.name == "Job"
}

fn service_of(job: &Value) -> Option<Value> {
    at(job, "metadata.labels").get(SERVICE_LABEL).cloned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn name(current: Option<&str>, resolved: Option<&str>, has_run: bool) -> Option<String> {
        let choice = ImageChoice {
            image: "docker.io/library/app:latest".into(),
            current: current.map(Into::into),
            resolved: resolved.map(Into::into),
            ..ImageChoice::default()
        };
        let template = json!({"spec": {"containers": [{"image": "app"}]}});
        let job = json!({"metadata": {"name": "migrate-01234567"}, "spec": {"template": template}});

        ImageDigests { choices: vec![choice], refresh: TagRefresh::ByPolicy, ..ImageDigests::default() }
            .job_name(&job, has_run)
    }

    #[test]
    fn a_migration_runs_again_for_a_new_digest_but_not_for_its_first_pin() {
        let first = name(None, Some("v1"), false).unwrap();
        let second = name(Some("v1"), Some("v2"), false).unwrap();
        assert_ne!(first, second);
        assert_eq!(name(Some("v1"), None, false), Some(first));

        assert_eq!(name(Some("v1"), Some("v1"), true), None);
        assert_eq!(name(None, Some("v1"), true), None);
        assert_eq!(name(Some("v1"), Some("v2"), true), Some(second));
    }
}

//! Updates the tracked files in the volumes of a Compose service before one of its containers starts.

use copepod_api::{
    compose::{
        file_transfer::check_writer,
        tracked_files::{FileVersions, TRACKED_ANNOTATION_PREFIX, TRACKED_KEY, TRACKED_PARTS_MAX, TrackedFiles},
    },
    config_copies::in_volume,
};
use copepod_base::task;
use copepod_host::NodeInfo;
use copepod_pods::env::EnvSources;
use k8s_openapi::api::core::v1::Container;

use crate::configuration::PodConfiguration;

/// Which files a volume gets.
#[derive(Clone, Copy)]
pub enum TrackedRelease {
    /// Those that the pod refers to.
    OfPod,
    /// Those of the running services. A migration has copies of the next release's Secrets instead.
    Live,
}

pub async fn update(
    node: &NodeInfo,
    sources: &PodConfiguration<'_>,
    container: &Container,
    release: TrackedRelease,
) -> Result<(), String> {
    let pod = sources.pod;
    let (Some(annotations), Some(spec)) = (&pod.metadata.annotations, &pod.spec) else { return Ok(()) };

    for claim in spec.volumes.iter().flatten().filter(|volume| volume.persistent_volume_claim.is_some()) {
        let name = &claim.name;
        let Some(carrier) = annotations.get(&format!("{TRACKED_ANNOTATION_PREFIX}{name}")) else { continue };
        let Some(prepared) = sources.volumes.get(name).filter(|prepared| !prepared.read_only) else { continue };
        if container.volume_mounts.iter().flatten().all(|mount| mount.name != *name) {
            continue;
        }

        let secrets: Vec<String> = match release {
            TrackedRelease::OfPod => {
                let listed = spec.volumes.iter().flatten().filter(|volume| volume.name == *carrier).flat_map(in_volume);
                listed.map(|(_, secret)| secret.to_owned()).collect()
            }
            TrackedRelease::Live => {
                let parts = (0..TRACKED_PARTS_MAX).map(|part| TrackedFiles::secret_name(name, part));
                let parts = parts.take_while(|part| sources.secret(part).is_some());
                parts.chain([FileVersions::secret_name(name)]).collect()
            }
        };
        // After a reboot without a server, the node has no Secrets. The volume then already has its files.
        let Some((files, known)) = read(sources, &secrets) else { continue };
        if !known.changed.is_empty() {
            check_writer(spec, container, prepared.path.starts_with(node.storage_dir()))?;
        }

        let path = prepared.path.clone();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let updating = move || copepod_volumes::update_tracked_files(&path, &files, &known, &uid);
        let updated = task::blocking("tracked files", updating).await.unwrap_or_else(|error| Err(error.into()));
        updated.map_err(|error| format!("failed to update the tracked files in volume {name}: {error}"))?;
    }
    Ok(())
}

/// Returns `None` if a Secret is missing, or if the pod is of an earlier release that had another number of parts.
fn read(sources: &PodConfiguration<'_>, secrets: &[String]) -> Option<(TrackedFiles, FileVersions)> {
    let data = |name: &String| Some(sources.secret(name)?.data?.remove(TRACKED_KEY)?.0);
    let (versions, parts) = secrets.split_last().filter(|(_, parts)| parts.len() <= TRACKED_PARTS_MAX)?;

    let known = serde_json::from_slice(&data(versions)?).ok()?;
    let parts: Vec<Vec<u8>> = parts.iter().map(data).collect::<Option<_>>()?;
    Some((serde_json::from_slice(&parts.concat()).ok()?, known))
}

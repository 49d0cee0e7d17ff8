//! Makes the files that Git tracks in a PVC part of the release (`copepod_api::compose::tracked_files`).

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    compose::tracked_files::{
        FileVersions, TRACKED_ANNOTATION_PREFIX, TRACKED_BYTES_MAX, TRACKED_KEY, TRACKED_PARTS_MAX, TrackedFiles,
    },
    json::{find_text, list_at, text_at},
};
use serde_json::{Value, json};
use sha2::Digest;

use crate::{
    Checked, OBJECT_BYTES_MAX, TrackedSeed,
    convert::{Pod, Project, claims::BindClaim, files, mounts, replacement},
    is_placeholder,
    tree::YamlNode,
};

/// How much content a release carries for a mount even if others have used up the project's share.
const MOUNT_ROOM_MIN: usize = 128 << 10;

/// The tracked files of a PVC.
pub(in crate::convert) struct TrackedClaim {
    pub seed: TrackedSeed,
    /// Whether they are this checkout's. Outside Git, those of the live release stay.
    pub is_local: bool,
    /// The names of their Secrets.
    secrets: Vec<String>,
}

/// Adds the Secrets with the tracked files of a PVC, unless another mount has done so.
pub(in crate::convert) fn add(project: &mut Project, at: &YamlNode, bind: &BindClaim) -> Checked {
    if project.options.is_portable || project.tracked.contains_key(bind.name) {
        return Ok(());
    }

    let carried = project.tracked.values().flat_map(|other| &other.seed.files.0).flat_map(|file| &file.content);
    let room = TRACKED_BYTES_MAX.saturating_sub(carried.map(|content| content.0.len()).sum()).max(MOUNT_ROOM_MIN);

    let found = if bind.is_withheld { Ok(None) } else { project.host.tracked_files(bind.path, room) };
    let mut local = found.unwrap_or_else(|why| {
        project.warn(at, format!("changes of tracked files are uploaded without a release, because {why}"));
        None
    });
    if bind.is_file {
        local.iter_mut().flat_map(|files| &mut files.0).for_each(|file| file.path = files::CONTENT.to_owned());
    }

    let released = released(project, bind.name);
    let is_local = local.is_some();
    let Some(files) = local.or_else(|| released.clone()) else { return Ok(()) };

    let mut secrets = Vec::new();
    for part in json!(files).to_string().as_bytes().chunks(OBJECT_BYTES_MAX) {
        let name = TrackedFiles::secret_name(bind.name, secrets.len());
        project.add(at, "Secret", &name, json!({"data": {TRACKED_KEY: BASE64_STANDARD.encode(part)}}))?;
        secrets.push(name);
    }
    if secrets.len() > TRACKED_PARTS_MAX {
        return Err(at.message("the paths of the tracked files are too long for a release; add the files to the image"));
    }

    let seed = TrackedSeed { files, released, is_delivered: false };
    project.tracked.insert(bind.name.to_owned(), TrackedClaim { seed, is_local, secrets });
    Ok(())
}

/// Asks the node to update the tracked files that a complete pod mounts, and replaces the pod when they change.
pub(in crate::convert) fn attach(project: &mut Project, pod: &mut Pod) {
    let gets_new_pods = replacement::gets_new_pods(project, pod.service);
    let live_templates = replacement::live_templates(project, pod.service);

    for (claim, tracked) in &mut project.tracked {
        let TrackedSeed { files, released, .. } = &tracked.seed;
        let mounts = list_at(&pod.spec, "containers").iter().flat_map(|it| list_at(it, "volumeMounts"));
        let mounts = mounts.filter(|mount| text_at(mount, "name") == claim);
        let tops: Vec<String> = mounts.map(|mount| text_at(mount, "subPath").to_owned()).collect();
        if tops.is_empty() {
            continue;
        }

        let annotation = format!("{TRACKED_ANNOTATION_PREFIX}{claim}");
        let was_attached = live_templates.iter().any(|it| it["metadata"]["annotations"][&annotation].is_string());
        let has_changed = released
            .as_ref()
            .is_some_and(|released| tops.iter().any(|top| released.digest_below(top) != files.digest_below(top)));
        // A database whose directory is inside a mounted source tree has nothing to do with that tree.
        let is_concerned =
            tops.iter().any(|top| top.is_empty() || files.below(top).any(|file| !is_placeholder(&file.path)));
        if !(was_attached || has_changed || is_concerned && gets_new_pods) {
            continue;
        }

        for top in &tops {
            pod.configuration.update(files.digest_below(top).0);
        }
        let names = tracked.secrets.iter().cloned().chain([FileVersions::secret_name(claim)]);
        let sources: Value = names.map(|name| json!({"secret": {"name": name, "optional": true}})).collect();
        pod.metadata["annotations"][annotation] =
            json!(mounts::declare(pod, json!({"projected": {"sources": sources}})));

        tracked.seed.is_delivered = true;
    }
}

/// Returns the tracked files that the cluster has for a PVC.
fn released(project: &Project, claim: &str) -> Option<TrackedFiles> {
    let secrets = (0..).map_while(|part| project.live("Secret", &TrackedFiles::secret_name(claim, part)));
    let parts = secrets.map(|secret| BASE64_STANDARD.decode(find_text(&secret["data"], TRACKED_KEY)?).ok());
    let bytes = parts.collect::<Option<Vec<_>>>()?.concat();

    // A release that has not finished may have left parts of its predecessor behind.
    serde_json::Deserializer::from_slice(&bytes).into_iter().next()?.ok()
}

//! The `VOLUME`s of a service's image. Docker hands them from a container to its successor, so each becomes a PVC, as if
//! the file listed it as an anonymous volume.
//!
//! A service gets further PVCs only if it is new, or its pod is replaced anyway. A service that runs without them has its
//! files in its pod, and adding one would replace that pod.

use std::path::Path;

use copepod_api::{
    compose::{IMAGE_VOLUMES_ANNOTATION_PREFIX, lifecycle::ImageMetadata},
    pulled_images,
};
use serde_json::Value;

use super::{Pod, Project, claims, dns_label, list, mounts, replacement::containers, workload};
use crate::{Checked, tree::YamlNode};

/// Each is a PVC. The images that we know have up to a dozen.
const VOLUMES_MAX: usize = 32;

/// After the mounts that the file lists.
pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>, service: &YamlNode) -> Checked {
    if !workload::has_one_writer(project, pod.service)? {
        return Ok(());
    }
    let container = dns_label(&service.key);
    let annotation = format!("{IMAGE_VOLUMES_ANNOTATION_PREFIX}{container}");
    let live = project.live("Deployment", &pod.name);
    let recorded = live.and_then(|live| live["spec"]["template"]["metadata"]["annotations"][&annotation].as_str());
    let before: Vec<String> = recorded.into_iter().flat_map(|paths| paths.split(',')).map(str::to_owned).collect();
    let image = pod.container["image"].as_str().unwrap_or_default().to_owned();
    let catches_up = recorded.is_none() && project.replaced.contains(&pod.name);
    let is_settled = live.is_some_and(|live| {
        (runs(live, &container, &image) && !catches_up) || live["spec"]["replicas"].as_u64() > Some(1)
    });
    let declared = if is_settled { None } else { declared(project, service, &image) };
    for path in declared.as_ref().unwrap_or(&before) {
        let mounted = list(&pod.container["volumeMounts"]).iter().filter_map(|mount| mount["mountPath"].as_str());
        // The annotation is a list with commas.
        if path.contains(',') || mounted.into_iter().any(|above| Path::new(path).starts_with(above)) {
            continue;
        }
        if live.is_some() && !before.contains(path) {
            warn_of_new_claim(project, service, path);
        }
        mounts::add_anonymous(project, pod, service, path)?;
        pod.annotate(&annotation, path);
    }
    Ok(())
}

fn warn_of_new_claim(project: &mut Project, service: &YamlNode, path: &str) {
    let claim = mounts::anonymous_claim(project, service, path.trim_end_matches('/'));
    let content = match claims::exists(project, &claim) {
        true => format!("the PVC {claim} exists, and keeps its files"),
        false => "the files that the running pod has there are not copied to it".to_owned(),
    };
    let consequence = "so the service stays on one node, and stops before each release starts";
    let opt_out = "if it holds no data, list it in `tmpfs`";
    project.warn(service, format!("the image's VOLUME {path} gets a PVC, {consequence}; {content}; {opt_out}"));
}

/// After all workloads are made. The file does not name the PVC of a `VOLUME` or of an anonymous volume, so nothing in it
/// shows that a change takes that PVC from its service.
pub(super) fn warn_of_unmounted_claims(project: &mut Project) {
    for service in project.services.clone() {
        let container = dns_label(&service.key);
        for mount in project.live_workloads().flat_map(|live| mounts_of(live, &container)) {
            let path = mount["mountPath"].as_str().unwrap_or_default();
            let claim = mounts::anonymous_claim(project, service, path);
            if mount["name"] != claim || !claims::exists(project, &claim) {
                continue;
            }
            let made = project.objects.values().flat_map(|made| mounts_of(&made.object, &container));
            if made.into_iter().any(|mount| mount["name"] == claim) {
                continue;
            }
            let has_one_writer =
                project.pod_of(service).and_then(|first| workload::has_one_writer(project, first)).unwrap_or(true);
            let caution = if has_one_writer { "" } else { "; pods that run at once then write to the same files" };
            project.warn(
                service,
                format!(
                    "the service no longer mounts the PVC {claim}, so it starts without its data in {path}; the PVC \
                     stays; to keep using it, list `{claim}:{path}` as the service's only volume at that path, and add \
                     `{claim}: {{external: true}}` to the top-level `volumes`{caution}"
                ),
            );
        }
    }
}

/// After all workloads are made. Such a PVC is named after its service, so a renamed service gets a new one.
pub(super) fn warn_of_renamed_services(project: &mut Project) {
    let is_claim = |it: &&Value| it["kind"] == "PersistentVolumeClaim" && it["metadata"]["deletionTimestamp"].is_null();
    let live = project.options.live.iter().filter(is_claim).filter_map(|claim| claim["metadata"]["name"].as_str());
    let written = project.model.root.peek("services").map(YamlNode::children).unwrap_or_default();
    let mounted = project.objects.values().flat_map(|made| containers(&made.object));
    let mounted: Vec<&Value> = mounted.flat_map(|it| list(&it["volumeMounts"])).map(|it| &it["name"]).collect();
    let unused: Vec<&str> = live.filter(|claim| mounted.iter().all(|name| name != claim)).collect();
    let mut warnings = Vec::new();
    for service in &project.services {
        let container = dns_label(&service.key);
        for mount in project.objects.values().flat_map(|made| mounts_of(&made.object, &container)) {
            let path = mount["mountPath"].as_str().unwrap_or_default();
            let claim = mounts::anonymous_claim(project, service, path);
            if mount["name"] != claim || claims::exists(project, &claim) {
                continue;
            }
            let has_left = |old: &&&str| {
                is_claim_for(project, old, path)
                    && written.iter().all(|other| mounts::anonymous_claim(project, other, path) != **old)
            };
            warnings.extend(unused.iter().filter(has_left).map(|old| {
                service.message(format!(
                    "the service starts with an empty PVC in {path}, while a service that has left the file has its \
                     data for that path in the PVC {old}; if it was renamed, list `{old}:{path}` in its `volumes`, \
                     and add `{old}: {{external: true}}` to the top-level `volumes`"
                ))
            }));
        }
    }
    project.warnings.extend(warnings);
}

/// Whether a PVC is that of some service for this path: by a workload that mounts it, or else by its name.
fn is_claim_for(project: &Project, claim: &str, path: &str) -> bool {
    let mut mounts = project.live_workloads().flat_map(containers).flat_map(|it| list(&it["volumeMounts"]));
    let Some((stem, hash)) = claim.rsplit_once('-') else { return false };
    let is_generated = [4, 8].contains(&hash.len()) && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    let service = stem.strip_prefix(&format!("{}-", dns_label(&project.model.name)));
    let has_name = service.is_some_and(|service| service.ends_with(&format!("-{}", dns_label(path))));
    is_generated && (has_name || mounts.any(|mount| mount["name"] == claim && mount["mountPath"] == path))
}

fn mounts_of<'a>(workload: &'a Value, container: &str) -> &'a [Value] {
    let found = containers(workload).iter().find(|it| it["name"] == container);
    found.map(|it| list(&it["volumeMounts"])).unwrap_or_default()
}

fn runs(deployment: &Value, container: &str, image: &str) -> bool {
    let running = containers(deployment).iter().find(|it| it["name"] == container).and_then(|it| it["image"].as_str());
    running.is_some_and(|running| running == image || pulled_images::without_pin(running) == image)
}

fn declared(project: &mut Project, service: &YamlNode, image: &str) -> Option<Vec<String>> {
    let paths = &look_up(project, service, image)?.volumes;
    if paths.len() > VOLUMES_MAX {
        project
            .warn(service, format!("the image has more than {VOLUMES_MAX} VOLUMEs; list those with data in `volumes`"));
        return None;
    }
    Some(paths.clone())
}

/// Returns an image's metadata. If that is unknown, this requests it for the next conversion, or warns of the failure.
pub(super) fn look_up<'a>(project: &mut Project<'a>, service: &YamlNode, image: &str) -> Option<&'a ImageMetadata> {
    let options = project.options;
    match options.image_volumes.get(image) {
        Some(Ok(metadata)) => return Some(metadata),
        // It may not have been built yet.
        Some(Err(_)) if service.peek("build").is_some() && !options.builds => (),
        Some(Err(why)) => {
            let advice = "If it declares a VOLUME, add that path to `volumes`, or its data will not persist. \
                          If it declares a HEALTHCHECK, add that as `healthcheck`";
            project.warn(service, format!("cannot inspect the image: {why}. {advice}"));
        }
        None => {
            project.steps.unknown_images.insert(image.to_owned());
        }
    }
    None
}

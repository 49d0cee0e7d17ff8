//! The `VOLUME`s of a service's image. Docker hands them from a container to its successor, so each becomes a PVC, as if
//! the file listed it as an anonymous volume.
//!
//! A service gets further PVCs only if it is new, or its pod is replaced anyway. A service that runs without them has its
//! files in its pod, and adding one would replace that pod. The exception is an image that could not be inspected: it is
//! marked in the template, and each apply looks again.

use std::path::Path;

use copepod_api::{
    compose::{
        AWAITS_VOLUMES, IMAGE_VOLUMES_ANNOTATION_PREFIX, UNINSPECTED_ANNOTATION_PREFIX, lifecycle::ImageMetadata,
    },
    pulled_images,
};
use serde_json::Value;

use super::{
    Pod, Project, claims, cron, dns_label, list, mounts,
    replacement::{self, containers},
    workload,
};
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
    let is_known = live.is_some_and(|live| runs(live, &container, &image)) && live_mark(project, service).is_none();
    let is_scaled = live.is_some_and(|live| live["spec"]["replicas"].as_u64() > Some(1));
    let declared = if is_known && !catches_up || is_scaled { None } else { declared(project, service, &image) };
    for path in declared.as_ref().unwrap_or(&before) {
        // The annotation is a list with commas.
        if path.contains(',') || is_mounted(pod, path) {
            continue;
        }
        if live.is_some() && !before.contains(path) && !is_unstarted(project, service) {
            warn_of_new_claim(project, service, path);
        }
        mounts::add_anonymous(project, pod, service, path)?;
        pod.annotate(&annotation, path);
    }
    Ok(())
}

/// Marks a container whose image could not be inspected, so that the next apply looks again. A new service does not
/// start until then if its image has a `VOLUME`. This comes after all mounts.
pub(super) fn mark_uninspected<'a>(project: &Project<'a>, pod: &mut Pod<'a>, service: &'a YamlNode) -> Checked {
    if !is_lasting(project, pod.service)? {
        return Ok(());
    }

    let previous = live_mark(project, service);
    let mark = match project.options.image_volumes.get(&project.image_of(service)) {
        None => previous,
        // Removing the mark would restart the pod, so it stays for as long as it has no effect.
        Some(Ok(image)) => previous.filter(|mark| {
            let holds_pod = *mark == AWAITS_VOLUMES && !image.volumes.iter().all(|path| is_mounted(pod, path));
            !holds_pod && !replacement::gets_new_pods(project, service)
        }),
        Some(Err(_)) if !replacement::gets_new_pods(project, service) => previous,
        Some(Err(_)) if is_unstarted(project, service) && workload::has_one_writer(project, pod.service)? => {
            Some(AWAITS_VOLUMES)
        }
        Some(Err(_)) => Some("true"),
    };
    if let Some(mark) = mark {
        pod.annotate(&mark_key(service), mark);
    }
    Ok(())
}

/// Returns the mark that the cluster has for a service's container.
pub(super) fn live_mark<'a>(project: &Project<'a>, service: &YamlNode) -> Option<&'a str> {
    let templates = replacement::live_templates(project, service);
    templates.iter().find_map(|template| template["metadata"]["annotations"][mark_key(service)].as_str())
}

/// Returns whether a service runs continuously. A Job must not run again because of a lookup.
pub(super) fn is_lasting<'a>(project: &Project<'a>, service: &'a YamlNode) -> Checked<bool> {
    Ok(cron::schedule(service).is_none() && !workload::is_job(project, service)?)
}

fn mark_key(service: &YamlNode) -> String {
    format!("{UNINSPECTED_ANNOTATION_PREFIX}{}", dns_label(&service.key))
}

/// Returns whether a service cannot have written to a `VOLUME` of its image yet.
fn is_unstarted(project: &Project, service: &YamlNode) -> bool {
    let live = project.live("Deployment", &dns_label(&project.pod_of(service).unwrap_or(service).key));
    let is_held = live_mark(project, service) == Some(AWAITS_VOLUMES)
        && live.is_none_or(|live| live["status"]["readyReplicas"].is_null());
    is_held || replacement::live_templates(project, service).is_empty()
}

fn is_mounted(pod: &Pod, path: &str) -> bool {
    let mut mounted = list(&pod.container["volumeMounts"]).iter().filter_map(|mount| mount["mountPath"].as_str());
    mounted.any(|above| Path::new(path).starts_with(above))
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
            let advice = "apply again when it is available, so that its VOLUMEs and its HEALTHCHECK take effect; \
                          until then, a new service does not start if its image has a VOLUME";
            project.warn(service, format!("cannot inspect the image: {why}; {advice}"));
        }
        None => {
            project.steps.unknown_images.insert(image.to_owned());
        }
    }
    None
}

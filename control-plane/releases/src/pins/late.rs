//! Finds the digests that a release's workloads run under bare tags. These are workloads from before an upgrade, and
//! those whose tags could not be resolved when they were applied.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    CollectMap, Object,
    compose::pod_template,
    images::containers,
    json::{list_at, text_at},
    k8s_openapi::api::core::v1::Pod,
    pod::{pull_policy::follows_tag, status},
    pulled_images::{self, repository},
    pushed_images::complete_name,
    releases::ReleaseSpec,
    resource::{CRON_JOBS, JOBS, NODES, PODS},
    rollouts::workloads::pods_of_present_template,
    template_pins::running_image,
};
use copepod_store::View;

use super::is_pulled_tag;
use crate::images;

/// How many pods of a workload are searched for a digest.
const PODS_MAX: usize = 8;

/// A node's status lists at most this many images.
const LISTED_IMAGES_MAX: usize = 50;

/// The digest that a container of a stored workload runs under a bare tag.
pub struct LatePin<'a> {
    pub workload: &'a Object,
    pub container: &'a str,
    pub image: &'a str,
    pub digest: String,
}

/// Returns the late pins that the workloads of a release have or should get. An image that was set by hand gets none.
pub fn late_pins<'a>(view: &'a View, namespace: &str, spec: &ReleaseSpec) -> Vec<LatePin<'a>> {
    let mut pins = Vec::new();
    for member in spec.objects.iter().filter(|member| !member.images.is_empty()) {
        let Some(workload) = view.object(&member.key(namespace)) else { continue };

        for stored in containers(workload.value()) {
            let container = text_at(stored, "name");
            let image = text_at(stored, "image");
            if running_image(pod_template(workload.value()), stored) == image
                && !follows_tag(&workload.key.resource, stored)
                && member.images.iter().any(|released| pulled_images::without_pin(released) == image)
                && is_pulled_tag(view, namespace, image)
                && let Some(digest) = digest(view, workload, container, image)
            {
                pins.push(LatePin { workload, container, image, digest });
            }
        }
    }
    pins
}

/// Returns the entries of `ReleaseStatus::digests`. What a service runs now takes precedence over what a Job once ran.
pub fn late_digests(view: &View, namespace: &str, spec: &ReleaseSpec) -> BTreeMap<String, String> {
    let mut pins = late_pins(view, namespace, spec);
    pins.sort_by_key(|pin| ![JOBS, CRON_JOBS].contains(&pin.workload.key.resource));
    pins.into_iter().map(|pin| (pin.image.to_owned(), pin.digest)).collect_map()
}

/// Returns the pods that were created from the current template of a workload of any kind.
pub fn present_pods<'a>(view: &'a View, workload: &Object) -> Vec<&'a Arc<Object>> {
    let owned = view.dependents(&workload.meta.uid).filter(|it| it.key.namespace() == workload.key.namespace());
    if workload.key.resource == JOBS {
        return owned.filter(|it| it.key.resource == PODS).collect();
    }
    if workload.key.resource == CRON_JOBS {
        let jobs = owned.filter(|it| it.key.resource == JOBS && images::of(it.value()) == images::of(workload.value()));
        return jobs.flat_map(|job| present_pods(view, job)).collect();
    }

    // Until its controller has seen a restart, the old pods appear to be the current ones.
    let stored = workload.value();
    if stored.pointer("/status/observedGeneration") != stored.pointer("/metadata/generation") {
        return Vec::new();
    }
    pods_of_present_template(view, workload).unwrap_or_default()
}

/// Returns the digest of a container's late pin, or else the one that the most recently started pod runs.
pub(super) fn digest(view: &View, workload: &Object, container: &str, image: &str) -> Option<String> {
    if let Some(pin) = workload.meta.annotations.get(&pulled_images::late_pin_key(container))
        && let Some((origin, digest)) = pulled_images::unpinned(pin)
        && origin == image
    {
        return Some(digest.to_owned());
    }

    let mut pods = present_pods(view, workload);
    pods.sort_by_key(|pod| Reverse((pod.facts().running_since, pod.meta.creation_timestamp)));
    let running = pods.iter().take(PODS_MAX).find_map(|pod| running_digest(view, pod, container, image))?;
    (!differs_by_architecture(view, image)).then_some(running)
}

/// Returns the first name that a node's status has for an image. That is the name with a digest, if there is one.
pub(super) fn listed_name<'a>(node: &'a Object, image: &str) -> Option<&'a str> {
    let tag = complete_name(image)?;
    let mut listed = list_at(node.value(), "status.images").iter().map(|image| list_at(image, "names"));
    listed.find(|names| names.iter().any(|name| *name == tag))?.first()?.as_str()
}

/// Returns whether a node lists this digest, or has too many images to list them all.
pub(super) fn may_be_stored(view: &View, digest: &str) -> bool {
    view.objects(&NODES, None).any(|node| {
        let listed = list_at(node.value(), "status.images");
        let mut names = listed.iter().flat_map(|image| list_at(image, "names")).filter_map(serde_json::Value::as_str);
        listed.len() >= LISTED_IMAGES_MAX || names.any(|name| name.ends_with(digest))
    })
}

/// Returns whether the nodes have another image under a tag, and no longer the one with this digest.
pub(super) fn is_replaced(view: &View, image: &str, digest: &str) -> bool {
    !may_be_stored(view, digest) && view.objects(&NODES, None).any(|node| listed_name(node, image).is_some())
}

fn running_digest(view: &View, pod: &Object, container: &str, image: &str) -> Option<String> {
    let pod = pod.decoded::<Pod>().ok()?;
    let running = status::all_containers(&pod).find(|running| running.name == container)?;
    let (name, digest) = running.image_id.trim_start_matches("docker-pullable://").split_once('@')?;

    // Only a running container keeps its image on the node.
    let is_running = running.state.as_ref().is_some_and(|state| state.running.is_some());
    if !is_running && is_replaced(view, image, digest) {
        return None;
    }

    // A webhook may have given the pod another image.
    let is_valid = repository(name) == repository(image) && pulled_images::pinned(image, digest).is_some();
    is_valid.then(|| digest.to_owned())
}

/// Returns whether each architecture has its own image under this tag, so that no one digest would run everywhere.
fn differs_by_architecture(view: &View, image: &str) -> bool {
    let nodes = view.objects(&NODES, None);
    any_pair_differs(
        nodes.filter_map(|node| Some((node.meta.labels.get("kubernetes.io/arch"), listed_name(node, image)?))),
    )
}

/// Returns whether any two nodes differ in both their architecture and their image. Such a pair exists whenever there
/// are several architectures and several images.
fn any_pair_differs<'a>(listed: impl Iterator<Item = (Option<&'a str>, &'a str)>) -> bool {
    let (architectures, names): (BTreeSet<_>, BTreeSet<_>) = listed.unzip();
    architectures.len() > 1 && names.len() > 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pair_of_nodes_is_compared() {
        let differs = |nodes: &[(&str, &str)]| {
            any_pair_differs(nodes.iter().map(|(architecture, name)| (Some(*architecture), *name)))
        };
        assert!(differs(&[("amd64", "a"), ("amd64", "b"), ("arm64", "a")]));
        assert!(!differs(&[("amd64", "a"), ("amd64", "b")]));
        assert!(!differs(&[("amd64", "a"), ("arm64", "a")]));
    }
}

//! What the target of a move needs to get the images of the pods before they stop.

use copepod_api::{
    Key,
    k8s_openapi::api::core::v1::Pod,
    pulled_images::{LATE_PIN_PREFIX, is_pin_of},
    resource::SECRETS,
    volume_copies::{ImagePrefetch, PrefetchedImage},
};
use copepod_controllers::workloads::rollout_hold::prefetched_images;
use copepod_forecast::VolumeGroup;
use copepod_store::View;

/// The images of the pods that will be replaced. A pod that is not ready may lack its image where it is, too.
pub fn images_of(view: &View, group: &VolumeGroup) -> ImagePrefetch {
    let (namespace, mut images) = (group.namespace.as_str(), Vec::<PrefetchedImage>::new());
    let replaced = group.pods.values().filter(|pod| pod.meta.controller().is_some() && !pod.meta.is_terminating());
    let started = replaced.filter(|pod| pod.facts().is_ready || pod.facts().running_since.is_some());
    for (pod, spec) in started.filter_map(|pod| Some((pod, pod.decoded::<Pod>().ok()?.spec?))) {
        let secret = |name: &str| Some(view.object(&Key::new(SECRETS, namespace, name))?.value().clone());
        let secrets: Vec<_> = spec.image_pull_secrets.iter().flatten().filter_map(|it| secret(&it.name)).collect();
        let late_pins = || pod.meta.annotations.iter().filter(|(key, _)| key.starts_with(LATE_PIN_PREFIX));
        let pinned =
            |reference| late_pins().find(|(_, pin)| is_pin_of(pin, reference)).map_or(reference, |(_, pin)| pin);
        for image in prefetched_images(view, namespace, &spec, &secrets, pinned) {
            if !images.contains(&image) {
                images.push(image);
            }
        }
    }
    ImagePrefetch { namespace: namespace.to_owned(), images }
}

//! What the target of a move needs to get the images of the pods before they stop.

use copepod_api::{
    Key,
    k8s_openapi::api::core::v1::{Pod, PodSpec},
    pulled_images::{LATE_PIN_PREFIX, is_pin_of},
    pushed_images::{self, PushedImage},
    resource::SECRETS,
    volume_copies::{ImagePrefetch, PrefetchedImage},
};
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
        for (reference, policy) in references(&spec) {
            let mut annotations = pod.meta.annotations.iter().filter(|(key, _)| key.starts_with(LATE_PIN_PREFIX));
            let reference = annotations.find(|(_, pin)| is_pin_of(pin, reference)).map_or(reference, |(_, pin)| pin);
            let pushed = pushed_images::key_of(namespace, reference).and_then(|key| view.object(&key));
            let image = PrefetchedImage {
                reference: reference.to_owned(),
                pull_policy: policy.unwrap_or_default().to_owned(),
                pushed: pushed.filter(|it| PushedImage::of(it).is_meant_by(reference)).map(|it| it.value().clone()),
                pull_secrets: secrets.clone(),
            };
            if !images.contains(&image) {
                images.push(image);
            }
        }
    }
    ImagePrefetch { namespace: namespace.to_owned(), images }
}

/// Each with its pull policy.
fn references(spec: &PodSpec) -> impl Iterator<Item = (&str, Option<&str>)> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref());
    let named = containers
        .map(|it| (&it.image, &it.image_pull_policy))
        .chain(volumes.map(|it| (&it.reference, &it.pull_policy)));
    named.filter_map(|(reference, policy)| Some((reference.as_deref()?, policy.as_deref())))
}

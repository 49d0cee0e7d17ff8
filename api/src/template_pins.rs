//! Stores the pins of a pod template in its annotations, so that each `image` field keeps the user's text.
//!
//! A template has two forms that make the same pods. In the *inline* form, a pin replaces the image. Releases record that
//! form, pods get it, and stored workloads may have it. In the *annotated* form, a container's pin is in an
//! annotation such as `digest.copepod.io/web: pulled-1a2b3c4d@sha256:…`. Code that compares or hashes templates uses the
//! inline form, so a change of form restarts nothing.
//!
//! The eight digits are a checksum of the image that was pinned, and the annotation has no effect on any other image. It
//! does not contain the image itself, because `sed s/web:1/web:2/` would then give the new tag the old digest.

use std::borrow::Cow;

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{
    compose::pod_template,
    hex,
    images::{change_images, containers},
    json::{self, at, find_mut, map_at, set_field, text_at},
    pulled_images, pushed_images,
};

/// Followed by a container's name.
pub const PREFIX: &str = "digest.copepod.io/";

const PULLED: &str = "pulled";
const PUSHED: &str = "pushed";

/// Returns the reference that a container of a template runs.
pub fn running_image<'a>(template: &Value, container: &'a Value) -> Cow<'a, str> {
    let image = text_at(container, "image");
    let annotations = at(template, "metadata.annotations");
    annotated_pin(annotations, text_at(container, "name"), image).map_or(Cow::Borrowed(image), Cow::Owned)
}

/// Returns the reference that each container of a workload runs, if it has an image.
pub fn running_images(workload: &Value) -> impl Iterator<Item = Cow<'_, str>> {
    let with_image = containers(workload).filter(|container| container["image"].is_string());
    with_image.map(|container| running_image(pod_template(workload), container))
}

/// Returns whether a template has a pin in an annotation.
pub fn is_annotated(template: &Value) -> bool {
    map_at(template, "metadata.annotations").any(|(name, _)| name.starts_with(PREFIX))
}

/// Returns a template in the inline form.
pub fn inlined(template: &Value) -> Cow<'_, Value> {
    if !is_annotated(template) {
        return Cow::Borrowed(template);
    }

    let mut template = template.clone();
    inline(&mut template);
    Cow::Owned(template)
}

/// Converts a template or a pod to the inline form.
pub fn inline(template: &mut Value) {
    let annotations = take_annotations(template);
    if !annotations.is_null() {
        change_images(template.get_mut("spec"), |container, image| annotated_pin(&annotations, container, image));
    }
}

/// Converts a template to the annotated form, and removes the annotations of images that it no longer has.
pub fn annotate(template: &mut Value) {
    inline(template);

    let mut annotations = Vec::new();
    change_images(template.get_mut("spec"), |container, pin| {
        let (source, (image, digest)) = match pulled_images::unpinned(pin) {
            Some(parts) => (PULLED, parts),
            None => (PUSHED, pushed_images::unpinned(pin)?),
        };
        annotations.push((format!("{PREFIX}{container}"), format!("{source}-{}@{digest}", checksum(image))));
        Some(image.to_owned())
    });

    for (name, value) in annotations {
        set_field(template, ["metadata", "annotations", &name], value.into());
    }
}

/// Removes the annotations of pins from a template. Returns them, or null if it has none.
fn take_annotations(template: &mut Value) -> Value {
    let mut taken = Value::Null;
    for (name, value) in map_at(template, "metadata.annotations").filter(|(name, _)| name.starts_with(PREFIX)) {
        set_field(&mut taken, [name], value.clone());
    }
    if taken.is_null() {
        return taken;
    }

    if let Some(Value::Object(annotations)) = find_mut(template, "metadata.annotations") {
        annotations.retain(|name, _| !name.starts_with(PREFIX));
    }

    // A template that never had the annotations does not have these maps.
    let is_empty = |map: &Value| map.as_object().is_some_and(|map| map.is_empty());
    if let Some(metadata) = template.get_mut("metadata").filter(|metadata| is_empty(&metadata["annotations"])) {
        json::remove(metadata, "annotations");
    }
    if is_empty(&template["metadata"]) {
        json::remove(template, "metadata");
    }
    taken
}

fn annotated_pin(annotations: &Value, container: &str, image: &str) -> Option<String> {
    let (origin, digest) = annotations.get(format!("{PREFIX}{container}"))?.as_str()?.split_once('@')?;
    match origin.split_once('-').filter(|(_, sum)| *sum == checksum(image))? {
        (PULLED, _) => pulled_images::pinned(image, digest),
        (PUSHED, _) => pushed_images::pinned(image, digest),
        _ => None,
    }
}

fn checksum(image: &str) -> String {
    hex(&Sha256::digest(image)[..4])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn digest() -> String {
        format!("sha256:{}", "0123456789abcdef".repeat(4))
    }

    fn template(init: &str, main: &str) -> Value {
        json!({"spec": {"initContainers": [{"name": "a", "image": init}], "containers": [{"name": "b", "image": main}]}})
    }

    #[test]
    fn the_forms_convert_to_each_other_without_loss() {
        for image in ["web", "web:latest", "example.org:5000/web:1"] {
            let pulled = pulled_images::pinned(image, &digest()).unwrap();
            let pushed = pushed_images::pinned(image, &digest()).unwrap();

            let mut annotated = template(&pulled, &pushed);
            annotate(&mut annotated);

            assert_eq!(annotated["spec"], template(image, image)["spec"]);
            assert_eq!(running_image(&annotated, &annotated["spec"]["containers"][0]), pushed);
            assert_eq!(*inlined(&annotated), template(&pulled, &pushed));
        }
    }

    #[test]
    fn a_digest_that_the_user_wrote_stays_in_its_field() {
        let written = template("web:1", &format!("web:1@{}", digest()));
        let mut annotated = written.clone();
        annotate(&mut annotated);
        assert_eq!(annotated, written);
    }

    #[test]
    fn a_tag_that_is_replaced_in_the_text_of_a_template_loses_its_pin() {
        let pin = |image| pulled_images::pinned(image, &digest()).unwrap();
        let mut annotated = template(&pin("proxy:1"), &pin("web:1"));
        annotate(&mut annotated);

        let edited: Value = serde_json::from_str(&annotated.to_string().replace("web:1", "web:2")).unwrap();
        assert_eq!(*inlined(&edited), template(&pin("proxy:1"), "web:2"));
    }
}

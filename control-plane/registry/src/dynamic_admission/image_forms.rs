//! The two forms in which policies and webhooks see a pinned image.
//!
//! A rule against `:latest` does not recognize a pin, and a rule that verifies a tag says nothing about the digest of a
//! late pin. So an object has to pass with its tags, and with the references that will run. A list of exact
//! tags passes only the first check. Its images run without pins, because nothing proves that a digest is the tag's.

use copepod_api::{
    Resource,
    compose::pod_template,
    images::{change_images, template_mut},
    json::{at, each, find_mut, list_at, remove, set_field, text_at},
    pod::CONTAINER_LISTS,
    pulled_images::{self, LATE_PIN_PREFIX},
    template_pins,
};
use serde_json::Value;

use crate::pod_specs::pod_spec_path;

/// The annotations from which a pod can get a late pin, in their order of precedence.
const LATE_PIN_PLACES: [&str; 4] = [
    "spec.jobTemplate.metadata.annotations",
    "metadata.annotations",
    "spec.template.metadata.annotations",
    "spec.jobTemplate.spec.template.metadata.annotations",
];

#[derive(Clone, Copy)]
pub(super) enum ImageForm {
    Tag,
    Pin,
}

impl ImageForm {
    /// Returns the object with all its images in this form, if that differs.
    pub fn of(self, resource: &Resource, object: &Value) -> Option<Value> {
        let path = pod_spec_path(resource)?;
        let mut changed = object.clone();
        change_images(find_mut(&mut changed, path), |name, image| self.image(object, name, image).map(str::to_owned));
        (changed != *object).then_some(changed)
    }

    fn image<'a>(self, object: &'a Value, container: &str, image: &'a str) -> Option<&'a str> {
        match self {
            ImageForm::Tag => pulled_images::unpinned(image).map(|(tag, _)| tag),
            ImageForm::Pin => {
                let key = pulled_images::late_pin_key(container);
                let mut pins = LATE_PIN_PLACES.iter().filter_map(|place| at(object, place).get(&key)?.as_str());
                pins.find(|pin| pulled_images::is_pin_of(pin, image))
            }
        }
    }
}

/// Returns a workload with its pins inline, if it has them in annotations.
pub(super) fn inlined(resource: &Resource, object: &Value) -> Option<Value> {
    if pod_spec_path(resource).is_none() || !template_pins::is_annotated(pod_template(object)) {
        return None;
    }

    let mut changed = object.clone();
    template_pins::inline(template_mut(&mut changed)?);
    Some(changed)
}

/// Returns the object without the pins and late pins of pulled images, if it has any.
pub(super) fn without_pins(resource: &Resource, object: &Value) -> Option<Value> {
    let inlined = inlined(resource, object);
    let pinned = inlined.as_ref().unwrap_or(object);
    let mut changed = ImageForm::Tag.of(resource, pinned).unwrap_or_else(|| pinned.clone());
    if inlined.is_some() {
        template_pins::annotate(template_mut(&mut changed)?);
    }

    if let Some(Value::Object(annotations)) = find_mut(&mut changed, "metadata.annotations") {
        annotations.retain(|key, _| !key.starts_with(LATE_PIN_PREFIX));
        if annotations.is_empty() {
            remove(changed.get_mut("metadata")?, "annotations");
        }
    }
    (changed != *object).then_some(changed)
}

/// Copies each pin of `source` to the container with the same name and tag. Returns whether every pin has found one.
pub(super) fn copy_pins(resource: &Resource, source: &Value, object: &mut Value) -> bool {
    let Some(path) = pod_spec_path(resource) else { return true };
    let Some(spec) = find_mut(object, path) else { return false };

    let mut is_complete = true;
    for field in CONTAINER_LISTS {
        for pinned in list_at(at(source, path), field) {
            let name = text_at(pinned, "name");
            let pin = text_at(pinned, "image");
            let Some((tag, _)) = pulled_images::unpinned(pin) else { continue };

            match each(spec, field).find(|it| text_at(it, "name") == name && text_at(it, "image") == tag) {
                Some(container) => set_field(container, ["image"], pin.into()),
                None => is_complete = false,
            }
        }
    }
    is_complete
}

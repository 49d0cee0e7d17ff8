//! The two forms in which policies and webhooks validate a pinned image.
//!
//! A rule against `:latest` does not recognize a pin, and a rule that verifies a tag says nothing about the digest of a
//! late pin. So an object has to pass with its tags, and with the references that will run.

use copepod_api::{
    Resource,
    json::{at, each, find_mut, set_field, text_at},
    pulled_images,
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, STATEFUL_SETS},
};
use serde_json::Value;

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
        let spec = find_mut(&mut changed, path)?;

        for field in ["initContainers", "containers"] {
            for container in each(spec, field) {
                if let Some(image) = self.image(object, container).map(Value::from) {
                    set_field(container, ["image"], image);
                }
            }
        }
        (changed != *object).then_some(changed)
    }

    fn image<'a>(self, object: &'a Value, container: &'a Value) -> Option<&'a str> {
        let image = text_at(container, "image");
        match self {
            ImageForm::Tag => pulled_images::unpinned(image).map(|(tag, _)| tag),
            ImageForm::Pin => {
                let key = pulled_images::late_pin_key(text_at(container, "name"));
                at(object, "metadata.annotations").get(key)?.as_str().filter(|pin| pulled_images::is_pin_of(pin, image))
            }
        }
    }
}

fn pod_spec_path(resource: &Resource) -> Option<&'static str> {
    if *resource == PODS {
        return Some("spec");
    }
    if *resource == CRON_JOBS {
        return Some("spec.jobTemplate.spec.template.spec");
    }
    [DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS, DAEMON_SETS, JOBS].contains(resource).then_some("spec.template.spec")
}

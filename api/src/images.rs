//! The one walk over the containers of a workload, and over their images. Ephemeral containers are not included.

use serde_json::Value;

use crate::{
    compose::pod_template,
    json::{each, find_mut, list_at, set_field, text_at},
    pod::CONTAINER_LISTS,
};

/// Returns the init containers and the containers of a workload.
pub fn containers(workload: &Value) -> impl Iterator<Item = &Value> {
    CONTAINER_LISTS.iter().flat_map(|field| list_at(&pod_template(workload)["spec"], field))
}

/// Returns the pod template of a workload.
pub fn template_mut(workload: &mut Value) -> Option<&mut Value> {
    let is_cron_job = !workload["spec"]["jobTemplate"].is_null();
    find_mut(workload, if is_cron_job { "spec.jobTemplate.spec.template" } else { "spec.template" })
}

/// Returns the pod spec of a workload.
pub fn spec_mut(workload: &mut Value) -> Option<&mut Value> {
    template_mut(workload)?.get_mut("spec")
}

/// Passes the name and the image of each container of a pod spec to `change`, which may return another image.
pub fn change_images(spec: Option<&mut Value>, mut change: impl FnMut(&str, &str) -> Option<String>) {
    let Some(spec) = spec else { return };
    for field in CONTAINER_LISTS {
        for container in each(spec, field) {
            if let Some(image) = container["image"].as_str().and_then(|it| change(text_at(container, "name"), it)) {
                set_field(container, ["image"], image.into());
            }
        }
    }
}

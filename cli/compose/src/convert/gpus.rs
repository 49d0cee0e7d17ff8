//! The NVIDIA GPUs of a service: `gpus`, device reservations, CDI names in `devices`, and `runtime: nvidia`.
//!
//! The template has both a number for a device plugin and a selection for CDI. The cluster uses one of them for each pod
//! (`copepod_api::compose::gpus`).

use copepod_api::compose::gpus::{ALL_GPUS, GPUS_ANNOTATION_PREFIX, NVIDIA_GPU, NVIDIA_RUNTIME, VISIBLE_DEVICES};
use serde_json::json;

use super::{Pod, Project, dns_label, replacement};
use crate::{Checked, tree::YamlNode};

/// No machine has more, and each one is listed in an annotation.
const GPUS_MAX: u32 = 256;

/// The GPUs that a service asks for.
#[derive(Default)]
struct GpuRequest<'a> {
    /// The values for the annotation.
    ids: Vec<String>,
    /// The number that a template without the annotation requests, if any.
    previous_count: Option<u32>,
    /// A setting that only the annotation expresses: IDs, or the runtime.
    new_setting: Option<&'a YamlNode>,
}

pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let GpuRequest { ids, previous_count, new_setting } = GpuRequest::of(service)?;
    let annotation = format!("{GPUS_ANNOTATION_PREFIX}{}", dns_label(&service.key));

    let mut count = previous_count.map(|count| count as usize);
    if !ids.is_empty() {
        if gets_annotation(project, service, &annotation) {
            pod.annotate(&annotation, &ids.join(","));
            count = Some(ids.len());
        } else if let Some(setting) = new_setting {
            replacement::warn_of_omission(project, setting, "this selection of GPUs");
        }
    }

    if let Some(count) = count {
        pod.container["resources"]["limits"][NVIDIA_GPU] = json!(count.to_string());
        // Two versions of a service may not fit into the memory of a GPU.
        pod.is_exclusive = true;
    }
    Ok(())
}

/// Returns the ID in the CDI name of a GPU, such as `nvidia.com/gpu=0`.
pub(super) fn id_of(cdi_name: &str) -> Option<&str> {
    cdi_name.strip_prefix(NVIDIA_GPU)?.strip_prefix('=')
}

/// A running template without the annotation gets it with its next pods. Applying an unchanged file must not restart a
/// service.
fn gets_annotation(project: &Project, service: &YamlNode, annotation: &str) -> bool {
    let templates = replacement::live_templates(project, service);
    let is_annotated = templates.iter().any(|template| template["metadata"]["annotations"][annotation].is_string());
    !project.options.is_portable && (is_annotated || replacement::gets_new_pods(project, service))
}

impl<'a> GpuRequest<'a> {
    fn of(service: &'a YamlNode) -> Checked<GpuRequest<'a>> {
        let mut request = GpuRequest::default();
        for device in service.items("deploy.resources.reservations.devices")?.iter().chain(service.items("gpus")?) {
            request.add_reservation(device)?;
        }

        for item in service.items("devices")? {
            let source = if item.is_map() { item.require("source")? } else { item };
            if let Some(id) = id_of(source.text()?) {
                request.add_id(item, id)?;
            }
        }

        if request.ids.is_empty() && service.text_at("runtime")? == Some(NVIDIA_RUNTIME) {
            request.add_id(service.require("runtime")?, VISIBLE_DEVICES)?;
        }
        Ok(request)
    }

    fn add_reservation(&mut self, device: &'a YamlNode) -> Checked {
        let is_cdi = device.choice("driver", &["nvidia", "cdi"])? == Some("cdi");
        device.texts("capabilities")?;

        let count = match device.text_at("count")? {
            None | Some("all" | "-1") => None,
            Some(_) => Some(device.require("count")?.number()?),
        };
        if count > Some(GPUS_MAX) {
            return Err(device.require("count")?.expected("`all` or the number of GPUs"));
        }
        self.previous_count = Some(self.previous_count.unwrap_or(0).saturating_add(count.unwrap_or(1)));

        let listed = device.items("device_ids")?;
        for item in listed {
            let id = if is_cdi { id_of(item.text()?) } else { Some(item.text()?) };
            self.add_id(item, id.ok_or_else(|| item.expected("an NVIDIA GPU, such as nvidia.com/gpu=all"))?)?;
        }

        match count {
            _ if !listed.is_empty() => (),
            _ if is_cdi => return Err(device.message("the driver cdi requires `device_ids`")),
            Some(count) => self.ids.extend((0..count).map(|index| index.to_string())),
            None => self.ids.push(ALL_GPUS.to_owned()),
        }
        Ok(())
    }

    fn add_id(&mut self, setting: &'a YamlNode, id: &str) -> Checked {
        // Docker also accepts several IDs in one item.
        for id in id.split(',').map(str::trim) {
            if id.is_empty() || !id.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.:".contains(letter)) {
                return Err(setting.expected("the index or the UUID of a GPU"));
            }
            self.ids.push(id.to_owned());
        }
        self.new_setting = Some(setting);
        Ok(())
    }
}

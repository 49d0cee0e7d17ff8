//! Reads the files of a copy back from the Secrets that running services mount.

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    compose::{
        copies::{COPY_ANNOTATION_PREFIX, CopyLayout},
        pod_template,
    },
    json::{list_at, text_at},
};
use serde_json::Value;

use super::{CONTENT, CopiedFiles, PARTS_PATH};
use crate::{ProjectFile, convert::Project};

impl CopiedFiles {
    /// Returns the copy whose first Secret has this name, or `None` if no service has it or a Secret is missing.
    pub fn running(project: &Project, name: &str) -> Option<CopiedFiles> {
        let mut templates = project.live_workloads().map(pod_template);
        let (template, volume) = templates.find_map(|template| Some((template, volume(template, name)?)))?;

        let mut files = Vec::new();
        for source in list_at(volume, "projected.sources") {
            for item in list_at(source, "secret.items") {
                let secret = project.live("Secret", text_at(source, "secret.name"))?;
                let content = BASE64_STANDARD.decode(secret["data"][text_at(item, "key")].as_str()?).ok()?;
                let mode = u32::try_from(item["mode"].as_u64()?).ok()?;
                files.push(ProjectFile { path: text_at(item, "path").to_owned(), content, mode });
            }
        }

        let mounts_with = |container: &Value, field: &str, value: &str| {
            list_at(container, "volumeMounts").iter().any(|it| it["name"] == volume["name"] && it[field] == value)
        };
        let joiner =
            list_at(template, "spec.initContainers").iter().find(|it| mounts_with(it, "mountPath", PARTS_PATH));
        if let Some(joiner) = joiner {
            // Only the joiner's script has the mode, as its second last word.
            let mode = u32::from_str_radix(joiner["command"][2].as_str()?.rsplit(' ').nth(1)?, 8).ok()?;
            let content = files.into_iter().flat_map(|part| part.content).collect();
            files = vec![ProjectFile { path: String::new(), content, mode }];
        } else if list_at(template, "spec.containers").iter().any(|it| mounts_with(it, "subPath", CONTENT)) {
            files.first_mut()?.path.clear();
        }

        Some(CopiedFiles { files, layout: layout(template, volume).unwrap_or_default(), ..CopiedFiles::default() })
    }
}

/// Returns the volume through which a pod template mounts a Secret.
pub(super) fn volume<'a>(template: &'a Value, secret: &str) -> Option<&'a Value> {
    list_at(template, "spec.volumes").iter().find(|volume| {
        list_at(volume, "projected.sources").iter().any(|source| text_at(source, "secret.name") == secret)
    })
}

/// Returns the layout of a volume, unless it is a copy as 0.3.0 made them.
pub(super) fn layout(template: &Value, volume: &Value) -> Option<CopyLayout> {
    let key = format!("{COPY_ANNOTATION_PREFIX}{}", text_at(volume, "name"));
    serde_json::from_str(template["metadata"]["annotations"][key].as_str()?).ok()
}

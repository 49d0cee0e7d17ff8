//! The stable host name of a single writer. Programs such as RabbitMQ store their data under their host name.

use copepod_api::{
    compose::{SERVICE_LABEL, stops_before_replacement},
    json::{find_number, find_text, set_field, text_at},
};
use serde_json::json;

use super::{Pod, Project, replacement, workload};
use crate::Checked;

/// Names a complete pod after its service. A service that has run under the name of a pod keeps that name.
pub(super) fn add<'a>(project: &Project<'a>, pod: &mut Pod<'a>) -> Checked {
    let template = json!({"metadata": pod.metadata, "spec": pod.spec});
    let has_name = pod.spec["hostname"].is_string() || pod.spec["hostNetwork"] == true;
    if has_name
        || !stops_before_replacement(&template)
        || !workload::has_one_writer(project, pod.service)?
        || project.options.is_portable
    {
        return Ok(());
    }

    let name = match project.live("Deployment", &pod.name) {
        None => pod.name.as_str(),
        Some(live) => match find_text(live, "spec.template.spec.hostname") {
            // After a rollback, a template without the `level` annotation can have a name too.
            Some(name) => name,
            None if find_number(live, "spec.replicas") > Some(1) => return Ok(()),
            None if !replacement::gets_new_pods(project, pod.service) => return Ok(()),
            None => running_pod(project, &pod.name).unwrap_or(&pod.name),
        },
    };
    set_field(&mut pod.spec, ["hostname"], name.into());
    Ok(())
}

fn running_pod<'a>(project: &Project<'a>, service: &str) -> Option<&'a str> {
    let pods = project
        .options
        .live
        .iter()
        .filter(|it| it["kind"] == "Pod" && it["metadata"]["labels"][SERVICE_LABEL] == service);
    let oldest = pods.min_by_key(|pod| text_at(pod, "metadata.creationTimestamp"))?;
    find_text(oldest, "metadata.name")
}

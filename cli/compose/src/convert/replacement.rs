//! Which workloads an apply gives new pods.
//!
//! The cluster adds defaults to a template, and others may add fields. So a difference counts only if it is certain.

use std::collections::BTreeSet;

use copepod_api::{
    Quantity,
    compose::{LEVEL_ANNOTATION, SERVICE_LABEL, pod_template},
    config_copies::COMPOSE_HASH,
    json::text_at,
    pulled_images, pushed_images,
};
use serde_json::{Value, json};

use super::{Pod, Project, dns_label, list};
use crate::{ComposeObject, ComposeProject, tree::YamlNode};

/// The cluster rewrites these for a pushed image.
const PINNED_FIELDS: [&str; 2] = ["image", "imagePullPolicy"];

/// Returns whether a service's pod template gets the settings that only Copepod's nodes understand. A running template
/// without the mark gets them only when its pods are replaced anyway, so that applying an unchanged file restarts
/// nothing.
pub(super) fn has_current_template(project: &Project, service: &YamlNode) -> bool {
    let is_marked =
        live_templates(project, service).iter().any(|it| it["metadata"]["annotations"][LEVEL_ANNOTATION].is_string());
    !project.options.is_portable && (is_marked || gets_new_pods(project, service))
}

/// Does the same as `has_current_template` for one setting, and warns if the pod does not get it.
pub(super) fn takes_effect(project: &mut Project, service: &YamlNode, at: &YamlNode, what: &str) -> bool {
    if has_current_template(project, service) {
        return true;
    }

    warn_of_omission(project, at, what);
    false
}

/// Explains why a pod template does not get a setting.
pub(super) fn warn_of_omission(project: &mut Project, at: &YamlNode, what: &str) {
    if project.options.is_portable {
        project.warn(at, format!("{what} is ignored, because it needs `copepod apply` and a Copepod cluster"));
    } else {
        project.warn(at, format!("{what} takes effect with the next change of the service, which restarts it"));
    }
}

/// Records the result of `has_current_template` for later conversions. Another value would restart every service.
pub(super) fn mark_template(project: &Project, pod: &mut Pod) {
    if has_current_template(project, pod.service) {
        pod.annotate(LEVEL_ANNOTATION, "4");
    }
}

/// Returns whether a service is new, or whether its pod's template or one of its images changes.
pub(super) fn gets_new_pods(project: &Project, service: &YamlNode) -> bool {
    let first = project.pod_of(service).unwrap_or(service);
    let members = project.members(first);
    let keeps_images = live_templates(project, first)
        .iter()
        .any(|template| members.iter().all(|member| has_image_of(project, template, member)));
    !keeps_images || project.replaced.contains(&dns_label(&first.key))
}

/// Returns the templates of a service's pod that this conversion may leave as they are. A skipped Job counts, because it
/// would run again under another name.
pub(super) fn kept_templates<'a>(project: &Project<'a>, service: &YamlNode) -> Vec<&'a Value> {
    let first = project.pod_of(service).unwrap_or(service);
    let name = dns_label(&first.key);
    if project.replaced.contains(&name) || project.changed_jobs.contains(&name) {
        return Vec::new();
    }

    let skipped: &'a [Value] = project.options.skipped_jobs;
    let mut templates = live_templates(project, service);
    templates.extend(skipped.iter().filter(|it| it["metadata"]["labels"][SERVICE_LABEL] == name).map(pod_template));

    let members = project.members(first);
    templates.retain(|template| members.iter().all(|member| has_image_of(project, template, member)));
    templates
}

/// Returns the templates that the cluster has for a service's pod. A service can have several Jobs.
pub(super) fn live_templates<'a>(project: &Project<'a>, service: &YamlNode) -> Vec<&'a Value> {
    let name = dns_label(&project.pod_of(service).unwrap_or(service).key);
    project.live_workloads().filter(|it| it["metadata"]["labels"][SERVICE_LABEL] == name).map(pod_template).collect()
}

fn has_image_of(project: &Project, template: &Value, service: &YamlNode) -> bool {
    let name = dns_label(&service.key);
    let Some(container) = list(&template["spec"]["containers"]).iter().find(|it| it["name"] == name) else {
        return false;
    };
    let running = text_at(container, "image");
    let image = project.image_of(service);

    let pushed = pushed_images::key_of("", &image).and_then(|key| project.live("PushedImage", key.name()));
    let has_new_push = pushed
        .zip(pushed_images::unpinned(running))
        .is_some_and(|(pushed, (_, manifest))| text_at(pushed, "spec.manifest") != manifest);
    running == image || (pulled_images::without_pin(running) == image && !has_new_push)
}

/// The names of the Deployments, DaemonSets and CronJobs whose templates change in something other than an image.
pub(super) fn replaced_workloads(objects: &[ComposeObject], live: &[Value]) -> BTreeSet<String> {
    let made = objects
        .iter()
        .map(|made| &made.object)
        .filter(|made| ["Deployment", "DaemonSet", "CronJob"].contains(&text_at(made, "kind")));
    let is_replaced = |made: &&Value| {
        let is_it = |it: &&Value| it["kind"] == made["kind"] && it["metadata"]["name"] == made["metadata"]["name"];
        live.iter().find(is_it).is_some_and(|live| {
            !is_within(pod_template(made), pod_template(live))
                || containers(made).iter().any(|container| loses_a_field(container, live))
        })
    };
    made.filter(is_replaced).filter_map(|made| made["metadata"]["name"].as_str()).map(str::to_owned).collect()
}

/// Returns the services whose Job has values in its spec, although its containers or its configuration change.
pub(super) fn changed_jobs(objects: &[ComposeObject], options: &ComposeProject) -> BTreeSet<String> {
    let has_values = |job: &&Value| {
        containers(job).iter().flat_map(|container| list(&container["env"])).any(|it| it["value"].is_string())
    };
    let is_changed = |job: &&Value| {
        let made = pod_template(job);
        let previous = options.live.iter().chain(options.skipped_jobs).filter(|it| it["kind"] == "Job");
        !previous.map(pod_template).any(|template| {
            template["metadata"]["annotations"][COMPOSE_HASH] == made["metadata"]["annotations"][COMPOSE_HASH]
                && is_within(&made["spec"]["containers"], &template["spec"]["containers"])
        })
    };

    let jobs = objects.iter().map(|made| &made.object).filter(|made| made["kind"] == "Job");
    let changed = jobs.filter(has_values).filter(is_changed);
    changed.filter_map(|job| job["metadata"]["labels"][SERVICE_LABEL].as_str()).map(str::to_owned).collect()
}

pub(super) fn containers(workload: &Value) -> &[Value] {
    list(&pod_template(workload)["spec"]["containers"])
}

/// Whether the cluster has all that `made` says. It omits empty values, and has its own way to write a quantity.
fn is_within(made: &Value, live: &Value) -> bool {
    match made {
        Value::Null => true,
        Value::Object(fields) => {
            fields.iter().all(|(key, value)| PINNED_FIELDS.contains(&key.as_str()) || is_within(value, &live[key]))
        }
        Value::Array(items) if items.iter().all(Value::is_object) => {
            items.iter().all(|item| list(live).iter().any(|other| is_within(item, other)))
        }
        Value::Array(_) => made == live,
        Value::Bool(flag) => *flag == live.as_bool().unwrap_or_default(),
        // Zero may stand for a default.
        Value::Number(_) => made == live || *made == 0,
        Value::String(text) => {
            let other = live.as_str().unwrap_or_default();
            let quantities = Quantity::parse(text).ok().zip(Quantity::parse(other).ok());
            text == other || quantities.is_some_and(|(own, other)| own <= other && other <= own)
        }
    }
}

/// Whether the last apply gave the container a field, or an item of a list, that it no longer has.
fn loses_a_field(container: &Value, deployment: &Value) -> bool {
    let is_ours = |it: &&Value| it["manager"] == "copepod" && it["operation"] == "Apply";
    let Some(ours) = list(&deployment["metadata"]["managedFields"]).iter().find(is_ours) else { return false };
    let Some(running) = containers(deployment).iter().find(|it| it["name"] == container["name"]) else { return false };
    let key = format!("k:{}", json!({"name": container["name"]}));
    let applied = &ours["fieldsV1"]["f:spec"]["f:template"]["f:spec"]["f:containers"][&key];
    applied.as_object().into_iter().flatten().any(|(key, below)| {
        let Some(field) = key.strip_prefix("f:") else { return false };
        let n_items = below.as_object().into_iter().flatten().filter(|(key, _)| key.starts_with("k:")).count();
        let is_set = !running[field].is_null() && running[field] != json!({});
        is_set && (container[field].is_null() || n_items > list(&container[field]).len())
    })
}

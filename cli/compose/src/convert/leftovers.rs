//! Finds what the cluster has of a project and the files no longer stand for.
//!
//! What a service became follows that service. A service whose profile is not enabled keeps all that it uses. So does
//! one that has left the files and is not pruned, which is an orphan. PVCs always stay.

use std::collections::BTreeSet;

use copepod_api::{
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    json::text_at,
    persistent_volumes::WrittenVolume,
};
use serde_json::Value;

use super::{KINDS, Project, dns_label, list, pod_template, site_labels};

fn service_of(object: &Value) -> String {
    object["metadata"]["labels"][SERVICE_LABEL].as_str().unwrap_or_default().to_owned()
}

/// Whether a workload is prunable, or was applied from the pruned set, as a file or as its directory. Another directory
/// may have the same name.
fn is_pruned(project: &Project, workload: &Value) -> bool {
    if project.options.prunable_services.contains(&service_of(workload)) {
        return true;
    }

    let is_within = |inner: &str, outer: &str| std::path::Path::new(inner).starts_with(outer);
    let own = workload["metadata"]["annotations"]["copepod.io/apply-set"].as_str();
    project.options.pruned_set.is_some_and(|set| own.is_none_or(|own| is_within(own, set) || is_within(set, own)))
}

/// A new service that writes where an orphan does is mostly that one with another name.
fn conflicts(project: &Project, orphans: &[Value]) -> Vec<String> {
    let is_new = |made: &&Value| project.live_workloads().all(|live| service_of(live) != service_of(made));
    let mut conflicts = Vec::new();
    for made in project.objects.values().map(|made| &made.object).filter(is_new) {
        let written = WrittenVolume::of(pod_template(made));
        for orphan in orphans.iter().filter(|it| it["kind"] != "Job" && it["spec"]["replicas"] != 0) {
            let shared = WrittenVolume::of(pod_template(orphan)).into_iter().find(|it| written.contains(it));
            let (new, old) = (service_of(made), service_of(orphan));
            conflicts.extend(shared.map(|it| {
                format!("{new} would write to {it} beside {old}, which has left the Compose file and still runs")
            }));
        }
    }
    let made = project.objects.values().map(|made| &made.object).filter(|it| it["kind"] == "Ingress");
    let hosts: Vec<String> = made.flat_map(addresses).collect();
    for old in orphans.iter().map(service_of) {
        let taken = project.live("Ingress", &old).into_iter().flat_map(addresses).filter(|host| hosts.contains(host));
        conflicts.extend(
            taken.map(|host| {
                format!("the host {host:?} leads to {old}, which has left the Compose file and still runs")
            }),
        );
    }
    conflicts
}

/// Returns each host of an Ingress with each of its paths.
fn addresses(ingress: &Value) -> impl Iterator<Item = String> {
    list(&ingress["spec"]["rules"]).iter().flat_map(|rule| {
        let paths = list(&rule["http"]["paths"]).iter().map(|path| text_at(path, "path").trim_end_matches('/'));
        paths.map(move |path| format!("{}{path}", text_at(rule, "host")))
    })
}

pub(super) fn find(project: &mut Project) {
    let written = project.model.root.peek("services").into_iter().flat_map(|all| all.children());
    let written: BTreeSet<String> = written.map(|service| dns_label(&service.key)).collect();
    let enabled: BTreeSet<String> = project.services.iter().map(|service| dns_label(&service.key)).collect();
    let stays = |workload: &&Value| written.contains(&service_of(workload)) || !is_pruned(project, workload);
    let idle: Vec<&Value> =
        project.live_workloads().filter(|it| !enabled.contains(&service_of(it))).filter(stays).collect();
    let specs: Vec<String> = idle.iter().map(|workload| pod_template(workload)["spec"].to_string()).collect();
    let selects_idle = |selector: &Value| {
        let selects =
            |labels: &Value| selector.as_object().is_some_and(|all| all.iter().all(|(key, it)| labels[key] == *it));
        idle.iter().any(|workload| selects(&pod_template(workload)["metadata"]["labels"]))
    };
    let leads_to_idle = |ingress: &Value| {
        let backend = &ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"];
        idle.iter().any(|workload| *backend == service_of(workload))
    };
    let idle_sites: Vec<&Value> = project.options.live.iter().filter(|it| leads_to_idle(it)).collect();
    let is_left_over = |object: &&Value| {
        let (kind, name, metadata) = (text_at(object, "kind"), text_at(object, "metadata.name"), &object["metadata"]);
        let Some(place) = KINDS.iter().position(|(known, _)| *known == kind) else { return false };
        let is_ours = metadata["labels"][PROJECT_LABEL] == dns_label(&project.model.name)
            && list(&metadata["managedFields"])
                .iter()
                .any(|it| it["manager"] == "copepod" && it["operation"] == "Apply")
            && list(&metadata["ownerReferences"]).is_empty()
            && metadata["deletionTimestamp"].is_null();
        is_ours && kind != "PersistentVolumeClaim" && !project.objects.contains_key(&(place, name.to_owned()))
    };
    let is_obsolete = |object: &Value| {
        let (name, spec) = (text_at(object, "metadata.name"), &object["spec"]);
        match text_at(object, "kind") {
            "Secret" if idle_sites.iter().any(|ingress| site_labels::uses_secret(ingress, name)) => false,
            "ConfigMap" | "Secret" => !specs.iter().any(|spec| spec.contains(&format!("\"{name}\""))),
            "Service" => !selects_idle(&spec["selector"]),
            "NetworkPolicy" => !selects_idle(&spec["podSelector"]["matchLabels"]),
            "Ingress" => !leads_to_idle(object),
            // This includes the former Job of a service. The cluster would delete it too, but no undo would bring it back.
            _ => !idle.contains(&object),
        }
    };
    let (obsolete, kept) = project.options.live.iter().filter(is_left_over).cloned().partition(is_obsolete);
    project.steps.orphans =
        idle.iter().filter(|it| !written.contains(&service_of(it))).map(|it| (*it).clone()).collect();
    project.steps.obsolete = obsolete;
    project.steps.idle = kept;
    project.steps.conflicts = conflicts(project, &project.steps.orphans);
}

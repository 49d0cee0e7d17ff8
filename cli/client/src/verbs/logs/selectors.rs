//! Makes label selectors for the pods of several services, of all runs of a Job, and of a workload that was deleted.

use std::collections::BTreeSet;

use copepod_api::{
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    json::{at, list_at, map_at, text_at},
};
use k8s_openapi::api::core::v1::Pod;
use kube_core::params::ListParams;
use serde_json::Value;

use crate::{
    cluster::targets::{
        self,
        names::{service_label, shared_services},
        pods::JOB_NAME,
    },
    connection::Client,
    error::{CliError, CliResult},
    output::text,
};

const TEMPLATE_HASH: &str = "pod-template-hash";

/// The labels that controllers add, and that differ between the pods of one workload.
const VARYING_LABELS: [&str; 6] = [
    TEMPLATE_HASH,
    "controller-revision-hash",
    "pod-template-generation",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/job-completion-index",
];

/// Returns the selector for the pods of services, and the other services in those pods, which are not wanted.
pub async fn of_services(names: &[String], client: &Client, namespace: &str) -> CliResult<(String, BTreeSet<String>)> {
    let mut services = Vec::new();
    let mut omitted = BTreeSet::new();
    for name in names {
        let (_, workload, container) = targets::service(client, namespace, name).await?;
        if container.is_some() {
            omitted.extend(shared_services(&workload).into_iter().map(str::to_owned));
        }
        let Some(service) = at(&workload, "metadata.labels")[SERVICE_LABEL].as_str() else {
            return Err(CliError::new(format!("{name} is not a Compose service, so it must be the only name"))
                .hint("select several workloads with -l, as in -l 'app in (web,db)', or a container with -c"));
        };
        services.push(service.to_owned());
    }

    omitted.retain(|other| names.iter().all(|name| service_label(name) != *other));
    Ok((format!("{SERVICE_LABEL} in ({})", services.join(",")), omitted))
}

/// Returns a selector that also matches the Jobs that this one has replaced: those of its Compose service if that is
/// what was `typed`, and otherwise those of its name.
pub fn of_all_runs(job: &Value, typed: &str) -> Option<String> {
    let labels = at(job, "spec.template.metadata.labels");
    let term = |key: &str| Some(format!("{key}={}", labels.get(key)?.as_str()?));

    if labels.get(SERVICE_LABEL).is_some_and(|service| *service == service_label(typed)) {
        return Some(format!("{},{}", term(PROJECT_LABEL)?, term(SERVICE_LABEL)?));
    }
    term(JOB_NAME)
}

/// Returns `None` if the history has no pod of such a workload, or has a pod of that name.
pub async fn of_deleted_workload(name: &str, client: &Client, namespace: &str) -> Option<String> {
    let pods = deleted_pods(ListParams::default(), client, namespace).await;
    if pods.iter().any(|pod| text_at(pod, "metadata.name") == name) {
        return None;
    }
    pods.iter().find_map(|pod| of_siblings(pod, name))
}

/// Lists the deleted pods in the history. The list is empty if the history cannot be read.
pub async fn deleted_pods(params: ListParams, client: &Client, namespace: &str) -> Vec<Value> {
    client.api::<Pod>(namespace).past("deleted-since", "0").list(params).await.unwrap_or_default()
}

/// Returns the selector for all pods of the workload `name`, if this pod is one of them.
fn of_siblings(pod: &Value, name: &str) -> Option<String> {
    let labels = at(pod, "metadata.labels");
    let service = service_label(name);
    if labels[SERVICE_LABEL] == service {
        return Some(format!("{SERVICE_LABEL}={service}"));
    }

    let owner = text_at(list_at(pod, "metadata.ownerReferences").first()?, "name");
    if owner != name && owner != format!("{name}-{}", text(&labels[TEMPLATE_HASH])) {
        return None;
    }

    let common = map_at(pod, "metadata.labels").filter(|(key, _)| !VARYING_LABELS.contains(key));
    let terms: Vec<String> = common.map(|(key, value)| format!("{key}={}", text(value))).collect();
    (!terms.is_empty()).then(|| terms.join(","))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_selects_all_of_its_jobs() {
        let labels = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: "migrate", JOB_NAME: "migrate-5f"});
        let job = json!({"spec": {"template": {"metadata": {"labels": labels}}}});
        assert_eq!(of_all_runs(&job, "migrate"), Some(format!("{PROJECT_LABEL}=shop,{SERVICE_LABEL}=migrate")));
        assert_eq!(of_all_runs(&job, "migrate-5f"), Some(format!("{JOB_NAME}=migrate-5f")));
    }

    #[test]
    fn a_deleted_pod_selects_all_revisions_of_its_own_workload() {
        let labels = json!({"app": "api", TEMPLATE_HASH: "5f"});
        let pod = json!({"metadata": {"labels": labels, "ownerReferences": [{"name": "web-api-5f"}]}});
        assert_eq!(of_siblings(&pod, "web-api").as_deref(), Some("app=api"));
        assert_eq!(of_siblings(&pod, "web"), None);
    }
}

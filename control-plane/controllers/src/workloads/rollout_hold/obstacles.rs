//! Finds what would keep a new pod from starting, before the pod that it replaces is stopped.
//!
//! Admission completes a pod, and controllers cannot run it. So the trial pod takes from the old pod what admission has
//! added, and leaves out what depends on pods that may still come. A doubt counts as a fit, because a wrong obstacle
//! would hold the rollout for good.

use copepod_api::{
    Key, Object,
    compose::{
        SERVICE_LABEL,
        gpus::{NVIDIA_GPU, SHARED_GPU},
        pod_template,
    },
    json::{at, has, list_at, map_at, text_at},
    k8s_openapi::api::core::v1::{Container, Pod, PodSpec},
    resource::{DAEMON_SETS, DEPLOYMENTS, PODS, RESOURCE_QUOTAS, SERVICE_ACCOUNTS},
    resource_quota,
};
use copepod_releases::missing_config;
use copepod_store::View;
use serde_json::{Value, json};

use crate::{controller_refs::controller_of, workloads::compose::host_paths};

/// Says why a pod of the workload's `template` could not start once the `outdated` pods have exited.
pub fn find(view: &View, workload: &Object, template: &PodSpec, outdated: &[&Object]) -> Option<String> {
    let old = outdated.first()?;
    if let Some(source) = missing_config(view, workload) {
        return Some(format!("a new pod could not start, because {source} or one of its keys is missing"));
    }

    let account = template.service_account_name.as_deref().filter(|name| !name.is_empty());
    let is_missing = |name: &&str| view.object(&Key::new(SERVICE_ACCOUNTS, workload.key.namespace(), *name)).is_none();
    if let Some(name) = account.filter(is_missing) {
        return Some(format!("a new pod could not start, because serviceaccount/{name} is missing"));
    }

    // A trial reads all pods, and a DaemonSet would need one for each node.
    if workload.key.resource == DAEMON_SETS && *at(workload.value(), "status.desiredNumberScheduled") != 1 {
        return None;
    }

    let is_of_workload = |pod: &Object| {
        let owner = controller_of(view, pod).and_then(|set| set.meta.controller());
        owner.is_some_and(|owner| owner.uid == workload.meta.uid)
    };
    let is_gone = |pod: &Object| {
        pod.meta.is_terminating()
            || pod.key.namespace() == workload.key.namespace()
                && match workload.key.resource == DEPLOYMENTS {
                    true => is_of_workload(pod),
                    false => outdated.iter().any(|old| old.key == pod.key),
                }
    };

    let pod = trial_pod(view, workload, template, old)?;
    if let Some(why) = exceeded_quota(view, workload.key.namespace(), &pod, &is_gone) {
        return Some(why);
    }

    let why = copepod_scheduler::check_fit(view, &pod, &is_gone).err()?;
    Some(format!("a new pod would fit on no node: {}", why.trim_end_matches('.')))
}

/// Describes a quota that has no room for the pod. Those with scopes are left out, because admission can change a scope.
fn exceeded_quota(view: &View, namespace: &str, pod: &Pod, is_gone: &dyn Fn(&Object) -> bool) -> Option<String> {
    for quota in view.objects(&RESOURCE_QUOTAS, Some(namespace)) {
        let spec = at(quota.value(), "spec");
        if !list_at(spec, "scopes").is_empty() || has(spec, "scopeSelector") {
            continue;
        }

        let staying = view.objects(&PODS, Some(namespace)).map(|other| &**other).filter(|other| !is_gone(other));
        let used = resource_quota::count(spec, staying);
        let hard = resource_quota::resource_list_from_json(at(spec, "hard"));
        for (name, needed) in resource_quota::usage(&PODS, &json!(pod)) {
            if let (Some(used), Some(hard)) = (used.get(&name), hard.get(&name))
                && !needed.is_zero()
                && *used + needed > *hard
            {
                return Some(format!("a new pod would exceed the limit on {name} of the quota {}", quota.key.name()));
            }
        }
    }
    None
}

/// Returns a pod that fits wherever the replacement of `old` would, or `None` if that cannot be foreseen.
fn trial_pod(view: &View, workload: &Object, template: &PodSpec, old: &Object) -> Option<Pod> {
    let own = old.decoded::<Pod>().ok()?.spec?;
    let is_foreseeable = template.node_name.as_deref().is_none_or(str::is_empty)
        && template.scheduler_name.as_deref().is_none_or(|name| name == "default-scheduler")
        && template.resource_claims.as_ref().is_none_or(Vec::is_empty)
        && (template.priority_class_name.is_none() || template.priority_class_name == own.priority_class_name);
    if !is_foreseeable {
        return None;
    }

    let mut spec = template.clone();
    (spec.priority, spec.preemption_policy) = (own.priority, own.preemption_policy);
    spec.tolerations.get_or_insert_default().extend(own.tolerations.into_iter().flatten());
    spec.topology_spread_constraints = None;
    spec.affinity.iter_mut().for_each(|affinity| affinity.pod_affinity = None);

    // The replacement in a StatefulSet gets the same PVCs.
    let claim_templates = list_at(workload.value(), "spec.volumeClaimTemplates");
    let is_inherited = |name: &str| claim_templates.iter().any(|it| text_at(it, "metadata.name") == name);
    let volumes = spec.volumes.get_or_insert_default();
    volumes.retain(|volume| volume.ephemeral.is_none() && !is_inherited(&volume.name));
    volumes.extend(own.volumes.into_iter().flatten().filter(|volume| is_inherited(&volume.name)));

    let template = pod_template(workload.value());
    let is_of_compose = at(template, "metadata.labels").get(SERVICE_LABEL).is_some();
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        complete_requests(container, is_of_compose);
    }
    if host_paths::is_tied(template)
        && let Ok(Some(Value::Object(selector))) = host_paths::node_selector(view, old)
    {
        let terms = selector.into_iter().filter_map(|(label, value)| Some((label, value.as_str()?.to_owned())));
        spec.node_selector.get_or_insert_default().extend(terms);
    }

    let labels =
        map_at(template, "metadata.labels").filter_map(|(key, it)| Some((key.to_owned(), it.as_str()?.to_owned())));
    let mut pod = Pod { spec: Some(spec), ..Pod::default() };
    pod.metadata.namespace = Some(old.key.namespace().to_owned());
    pod.metadata.name = Some(old.key.name().to_owned());
    pod.metadata.labels = Some(labels.collect());
    Some(pod)
}

/// A limit is the default of its request. Admission chooses the resource for the GPUs of a Compose service.
fn complete_requests(container: &mut Container, is_of_compose: bool) {
    let Some(resources) = &mut container.resources else { return };
    let requests = resources.requests.get_or_insert_default();
    for (name, limit) in resources.limits.iter().flatten() {
        requests.entry(name.clone()).or_insert_with(|| limit.clone());
    }

    for amounts in [&mut resources.requests, &mut resources.limits].into_iter().flatten() {
        amounts.retain(|name, _| !is_of_compose || ![NVIDIA_GPU, SHARED_GPU].contains(&name.as_str()));
    }
}

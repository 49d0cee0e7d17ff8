//! Why a Deployment, a StatefulSet, a DaemonSet, a Job or a CronJob lacks working pods.

use std::collections::BTreeMap;

use copepod_api::{
    Object,
    k8s_openapi::api::{
        apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet},
        batch::v1::{CronJob, Job},
        core::v1::{PodTemplateSpec, ReplicationController},
    },
    resource::{CRON_JOBS, JOBS, PODS, REPLICA_SETS, STATEFUL_SETS},
};
use copepod_problems::{Cause, Finding};
use serde_json::json;

use crate::{
    commands::{patch_command, target},
    conditions,
    inquiry::Inquiry,
    pods,
    terms::in_own_terms,
};

/// What a diagnosis needs of a workload, whatever its kind.
#[derive(Default)]
struct Workload {
    template: Option<PodTemplateSpec>,
    is_complete: bool,
    /// Why it runs no new pods, by its own wish.
    idleness: Option<Finding>,
}

impl Workload {
    fn of(inquiry: &mut Inquiry<'_>, object: &Object) -> Option<Workload> {
        let suspended = |suspend: Option<bool>| {
            let finding = || Finding::new(Cause::Suspended, object, "it is suspended");
            let resume = || patch_command(&object.key, &json!({"spec": {"suspend": false}}));
            let in_file = "resume it by applying the service without `deploy.replicas: 0`";
            let cure = || in_own_terms(object, format!("resume it with `{}`", resume()), in_file.to_owned());
            (suspend == Some(true)).then(|| finding().cure(cure()))
        };
        let mut workload = Workload::default();
        match &*object.key.resource.plural {
            "deployments" => {
                let spec = inquiry.decode::<Deployment>(object)?.spec?;
                let finding = || Finding::new(Cause::Suspended, object, "its rollout is paused");
                let cure = || format!("resume it with `copepod rollout resume {}`", target(&object.key));
                workload.idleness = (spec.paused == Some(true)).then(|| finding().cure(cure()));
                workload.template = Some(spec.template);
            }
            "daemonsets" => {
                let DaemonSet { spec, status, .. } = inquiry.decode(object)?;
                let has_no_node =
                    status.is_some_and(|it| it.observed_generation.is_some() && it.desired_number_scheduled == 0);
                workload.idleness = has_no_node.then(|| no_eligible_node(object));
                workload.template = Some(spec?.template);
            }
            "jobs" => {
                let Job { spec, status, .. } = inquiry.decode(object)?;
                let mut conditions = status.and_then(|status| status.conditions).into_iter().flatten();
                workload.is_complete = conditions.any(|it| it.type_ == "Complete" && it.status == "True");
                workload.idleness = suspended(spec.as_ref().and_then(|spec| spec.suspend));
                workload.template = spec.map(|spec| spec.template);
            }
            "cronjobs" if inquiry.view.is_rehearsal() => {
                let finding =
                    Finding::new(Cause::Suspended, object, "this cluster is a rehearsal, and runs no CronJobs");
                workload.idleness = Some(finding.cure("to test it, create a Job from its template"));
            }
            "cronjobs" if inquiry.view.preview(object.key.namespace()).is_some() => {
                let finding =
                    Finding::new(Cause::Suspended, object, "it is suspended, like every cron job of a preview");
                let (name, namespace) = (object.key.name(), object.key.namespace());
                workload.idleness = Some(finding.cure(format!("run it once with `copepod run {name} -n {namespace}`")));
            }
            "cronjobs" => workload.idleness = suspended(inquiry.decode::<CronJob>(object)?.spec.suspend),
            "statefulsets" => workload.template = Some(inquiry.decode::<StatefulSet>(object)?.spec?.template),
            "replicasets" => workload.template = inquiry.decode::<ReplicaSet>(object)?.spec?.template,
            _ => workload.template = inquiry.decode::<ReplicationController>(object)?.spec?.template,
        }

        if object.meta.annotations.contains_key(copepod_api::stops::STOPPED) {
            let cure = format!("start it with `copepod start {}`", target(&object.key));
            workload.idleness = Some(Finding::new(Cause::Suspended, object, "it is stopped").cure(cure));
        }
        Some(workload)
    }
}

/// Returns the labels that its pods get.
pub fn explain<'a>(inquiry: &mut Inquiry<'a>, object: &'a Object) -> BTreeMap<String, String> {
    // Its pods and conditions are worth a look even if its spec cannot be read, which is a finding already.
    let Workload { template, is_complete, idleness } = Workload::of(inquiry, object).unwrap_or_default();
    if !is_complete {
        explain_dependents(inquiry, object);
        conditions::explain(inquiry, object);
        inquiry.findings.extend(idleness);
        inquiry.ask_controllers(object, &[]);
    }
    template.and_then(|template| template.metadata?.labels).unwrap_or_default()
}

fn no_eligible_node(daemon_set: &Object) -> Finding {
    let wanted = in_own_terms(daemon_set, "the nodeSelector and affinity", "`deploy.placement.constraints`");
    let taints = in_own_terms(daemon_set, "add tolerations for", "remove");
    let cure =
        format!("label a node to match {wanted} (`copepod label node/NAME KEY=VALUE`), or {taints} the nodes' taints");
    Finding::new(Cause::NoEligibleNode, daemon_set, "no node is eligible to run its pods").cure(cure)
}

fn explain_dependents<'a>(inquiry: &mut Inquiry<'a>, object: &'a Object) {
    let view = inquiry.view;
    let owned = |owner: &Object| view.dependents(&owner.meta.uid).map(|it| &**it).collect::<Vec<&'a Object>>();
    let mut dependents = owned(object);
    if object.key.resource == CRON_JOBS {
        inquiry.findings.extend(crate::cron_job_lateness(view, object, inquiry.now));
        dependents.retain(|job| job.key.resource == JOBS && (inquiry.may_read)(&job.key));
        if let Some(job) = dependents.into_iter().max_by_key(|job| job.meta.created_before(view.at())) {
            explain(inquiry, job);
        }
    } else if inquiry.needs(&PODS, object, object.key.namespace()) {
        let sets = dependents.iter().filter(|it| it.key.resource == REPLICA_SETS);
        let of_sets: Vec<&'a Object> = sets.flat_map(|set| owned(set)).collect();
        dependents.extend(of_sets);
        // Other workloads have replaced their failed pods long ago.
        dependents.retain(|it| it.key.resource == PODS && (object.key.resource == JOBS || !it.facts().has_ended()));
        pods::explain_all(inquiry, dependents.clone());
        if object.key.resource == STATEFUL_SETS {
            advise_on_outdated_pods(inquiry, object, &dependents);
        }
        crate::deleted_claims::explain(inquiry, &dependents);
        crate::autoscalers::explain(inquiry, object, &dependents);
        // Its successor has the same name, so it waits.
        let is_held = |pod: &&&Object| pod.meta.is_terminating() && !pod.meta.finalizers().is_empty();
        if let Some(pod) = dependents.iter().find(is_held).filter(|_| object.key.resource == STATEFUL_SETS) {
            let finding = crate::held_finding(inquiry, pod);
            inquiry.findings.extend(finding);
        }
    }
}

/// Adds a hint for each broken pod of an earlier template, because an ordered StatefulSet waits for such a pod
/// instead of replacing it.
fn advise_on_outdated_pods(inquiry: &mut Inquiry<'_>, set: &Object, pods: &[&Object]) {
    let Ok(StatefulSet { spec: Some(spec), status: Some(status), .. }) = set.decoded::<StatefulSet>() else { return };
    let Some(revision) = status.update_revision else { return };
    let partition = spec.update_strategy.and_then(|strategy| strategy.rolling_update?.partition).unwrap_or(0);
    if partition > 0 || spec.pod_management_policy.as_deref() == Some("Parallel") {
        return;
    }

    for pod in pods.iter().filter(|pod| !pod.facts().is_ready) {
        if pod.meta.labels.get("controller-revision-hash") == Some(revision.as_str()) {
            continue;
        }

        let finding = inquiry.findings.iter_mut().find(|finding| finding.object.key() == pod.key);
        if let Some(finding) = finding.filter(|finding| finding.cause != Cause::NodeNotReady) {
            finding.cures.push(format!(
                "the pod has an earlier template, and is not updated until it is ready; replace it with `copepod delete {}`",
                target(&pod.key)
            ));
        }
    }
}

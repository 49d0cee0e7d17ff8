//! Why a Deployment, a StatefulSet, a DaemonSet, a Job or a CronJob lacks working pods.

use copepod_api::{
    Object,
    resource::{PODS, REPLICA_SETS},
};

use crate::{
    conditions::{self, condition},
    finding::{Cause, Finding},
    inquiry::{Inquiry, json_of, text},
    pods,
};

pub fn explain<'a>(inquiry: &mut Inquiry<'a>, object: &'a Object) {
    let (view, value) = (inquiry.view, json_of(object));
    let (kind, spec, status) = (text(&value["kind"]), &value["spec"], &value["status"]);
    if kind == "Job" && condition(&value, "Complete")["status"] == "True" {
        return;
    }
    let owned = |owner: &Object| view.dependents(&owner.meta.uid).map(|it| &**it).collect::<Vec<&'a Object>>();
    let mut dependents = owned(object);
    if kind == "CronJob" {
        dependents.retain(|job| job.key.resource.plural == "jobs" && (inquiry.may_read)(&job.key));
        if let Some(job) = dependents.into_iter().max_by_key(|job| job.meta.created_before(view.at())) {
            explain(inquiry, job);
        }
    } else if inquiry.needs(&PODS, object, object.key.namespace()) {
        let sets = dependents.iter().filter(|it| it.key.resource == REPLICA_SETS);
        let of_sets: Vec<&'a Object> = sets.flat_map(|set| owned(set)).collect();
        dependents.extend(of_sets);
        // Other workloads have replaced their failed pods long ago.
        dependents.retain(|it| it.key.resource == PODS && (kind == "Job" || !it.facts().has_ended()));
        pods::explain_all(inquiry, dependents);
    }
    conditions::explain(inquiry, object, &value);
    let state = match kind {
        "CronJob" | "Job" if spec["suspend"] == true => {
            Some((Cause::Suspended, "it is suspended", "set spec.suspend to false to resume"))
        }
        "Deployment" if spec["paused"] == true => {
            Some((Cause::Suspended, "its rollout is paused", "set spec.paused to false to resume"))
        }
        "DaemonSet" if status["observedGeneration"].is_number() && status["desiredNumberScheduled"] == 0 => Some((
            Cause::NoEligibleNode,
            "no node is eligible to run its pods",
            "label a node to match the nodeSelector and affinity, or add tolerations for the nodes' taints",
        )),
        _ => None,
    };
    inquiry.findings.extend(state.map(|(cause, message, cure)| Finding::new(cause, object, message).cure(cure)));
    inquiry.ask_controllers(object, &[]);
}

//! Finds out why an object does not work, and what to do about it. `copepod why`, the console and alerts show the same
//! findings.
//!
//! A diagnosis follows an object to those that it depends on: an Ingress to its Services, a Service or a workload to its
//! pods, a pod to its PVCs. It enters only objects that the reader may read, so it needs no permission of its own.
//!
//! To explain something new, prefer its source: a condition on the object (`conditions`), or `Plan::because` and
//! `Plan::advise` in its controller. What no controller looks at gets a `Cause`, and a few lines in the file of its kind.

mod conditions;
mod containers;
mod finding;
mod inquiry;
mod pods;
mod services;
#[cfg(test)]
mod tests;
mod workloads;

use copepod_api::{Key, Object, Timestamp, persistent_volumes::PVC_PROTECTION_FINALIZER, resource::NAMESPACES};
use copepod_store::View;
use serde_json::Value;

pub use conditions::{condition, is_unhealthy};
pub use finding::{Cause, ContainerLogChoice, Finding, FindingSubject};
use inquiry::Inquiry;
pub use inquiry::{INTERNAL_ERROR, REPORT_BUG, items, json_of, text, time_of};

/// How many objects that hold up the deletion of a namespace are named.
const HOLDERS_MAX: usize = 10;

/// How many warnings are shown of an object that has no other finding.
const EVENTS_MAX: usize = 3;

/// What is wrong with an object, the most specific cause first. `may_read` says whether the reader may get an object,
/// or list a collection if the key has no name.
pub fn diagnose(view: &View, key: &Key, may_read: &dyn Fn(&Key) -> bool, now: Timestamp) -> Vec<Finding> {
    let mut inquiry = Inquiry::new(view, may_read, now);
    let Some(object) = inquiry.read(key) else { return Vec::new() };
    let value = json_of(object);
    match (&*key.resource.group, &*key.resource.plural) {
        ("", "pods") => pods::explain(&mut inquiry, object),
        ("", "services") => services::explain(&mut inquiry, object),
        ("", "persistentvolumeclaims") => pods::explain_claim_and_users(&mut inquiry, object),
        ("networking.k8s.io", "ingresses") | ("gateway.networking.k8s.io", "httproutes" | "grpcroutes") => {
            services::explain_route(&mut inquiry, object);
        }
        ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets")
        | ("batch", "jobs" | "cronjobs")
        | ("", "replicationcontrollers") => {
            workloads::explain(&mut inquiry, object);
            services::explain_unpublished(
                &mut inquiry,
                key.namespace(),
                &value["spec"]["template"]["metadata"]["labels"],
            );
        }
        _ => explain_other(&mut inquiry, object, &value),
    }
    explain_deletion(&mut inquiry, object);
    inquiry.explain_panic(object);
    inquiry.findings
}

fn explain_other(inquiry: &mut Inquiry<'_>, object: &Object, value: &Value) {
    conditions::explain(inquiry, object, value);
    let count = |field: &str| value["status"][field].as_i64().unwrap_or(0);
    if value["kind"] == "PodDisruptionBudget" && count("observedGeneration") > 0 && count("disruptionsAllowed") == 0 {
        let (all, healthy, required) = (count("expectedPods"), count("currentHealthy"), count("desiredHealthy"));
        let finding = match all {
            0 => Finding::new(Cause::SelectorMatchesNothing, object, "its selector matches no pod")
                .cure("correct spec.selector"),
            _ => {
                let message = format!(
                    "no pod may be evicted: {healthy} of {all} are healthy, and the budget requires {required}"
                );
                Finding::new(Cause::NoDisruptionsAllowed, object, message)
                    .cure("to unblock drains, add a healthy pod or relax the PodDisruptionBudget")
            }
        };
        return inquiry.findings.push(finding);
    }
    inquiry.ask_controllers(object, &[]);
    // Of a kind that another program controls, events may be all there is to know.
    if inquiry.findings.is_empty() && value["kind"] != "Node" {
        let is_warning = |event: &Value| event["type"] == "Warning" && event["reason"] != INTERNAL_ERROR;
        let warnings = inquiry.events(object).into_iter().rev().filter(is_warning);
        for event in warnings.take(EVENTS_MAX) {
            let message = format!("{}: {}", text(&event["reason"]), text(&event["message"]));
            let past = inquiry::event_time(&event).or(object.meta.creation_timestamp);
            inquiry.findings.push(Finding { past, ..Finding::new(Cause::Warning, object, message) });
        }
    }
}

/// What holds up the deletion of an object, or of the contents of a namespace.
fn explain_deletion(inquiry: &mut Inquiry<'_>, object: &Object) {
    if !object.meta.is_terminating() {
        return;
    }
    let view = inquiry.view;
    let resources = view.resources().filter(|_| object.key.resource == NAMESPACES);
    let contents = resources.flat_map(|resource| view.objects(resource, Some(object.key.name()))).map(|it| &**it);
    let held = contents.filter(|it| it.meta.is_terminating() && (inquiry.may_read)(&it.key));
    let findings: Vec<Finding> = held.chain([object]).filter_map(held_finding).take(HOLDERS_MAX).collect();
    inquiry.findings.extend(findings);
}

fn held_finding(object: &Object) -> Option<Finding> {
    let (key, finalizers) = (&object.key, object.meta.finalizers());
    if finalizers.is_empty() {
        let node = object.node.as_ref()?;
        let message = format!("it is terminating, and is removed when {node} reports that its containers have exited");
        let cure = "this takes up to terminationGracePeriodSeconds and requires the node to be reachable";
        return Some(Finding::new(Cause::Terminating, object, message).cure(cure));
    }
    let cure = if finalizers == [PVC_PROTECTION_FINALIZER] {
        "the PVC is deleted when no pod uses it: delete that pod, or scale its workload to zero".to_owned()
    } else {
        let scope = if key.namespace().is_empty() { String::new() } else { format!(" -n {}", key.namespace()) };
        format!(
            "the controller that added a finalizer removes it after cleaning up; check that it runs. To skip its cleanup: \
             kubectl patch {}/{}{scope} --type merge -p '{{\"metadata\":{{\"finalizers\":null}}}}'",
            key.resource,
            key.name()
        )
    };
    let message = format!("it is terminating, but held by the finalizers {}", finalizers.join(", "));
    Some(Finding::new(Cause::Terminating, object, message).cure(cure))
}

//! Starts the services of a Compose project in order, starts a pod only when the one that it replaces has left their
//! volumes, and keeps one Job for each service that runs to its end.

mod dependencies;
mod former_writer;
pub mod host_paths;
pub mod stale_pods;
pub(super) mod takeover;

use std::sync::Arc;

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Resource, Timestamp, User,
    compose::{self, DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL, STARTED_TEMPLATE, tasks::FIRST_START_ANNOTATION},
    json::{self, find_text, list_at, set_field},
    request::DeletionPropagation,
    resource::{DEPLOYMENTS, JOBS, PODS},
    rollouts::REVISION,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use self::dependencies::WORKLOADS;
pub(super) use self::dependencies::unstarted_dependency;
use crate::{Controller, pods, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "compose-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How often a pod looks at the one that it waits for. That one's exit wakes it at once; changes of owners and nodes do not.
const RECHECK_SECONDS: i64 = 15;

/// The same for the node that has its data. Waking on nodes' changes would take a look at all pods for each.
const NODE_RECHECK_SECONDS: i64 = 2;

/// Gates a new pod that writes to a volume or is tied to a machine. The gate is not in the template, where adding it would
/// restart the service.
pub(super) fn gate_writer(pod: &mut Value) {
    host_paths::prefer_neighbours(pod);
    let mut gates = pod["spec"]["schedulingGates"].as_array().cloned().unwrap_or_default();
    let can_be_gated = pod["spec"]["nodeName"].as_str().is_none_or(str::is_empty);
    let needs_gate = compose::stops_before_replacement(pod) || host_paths::is_tied(pod);
    if can_be_gated && needs_gate && !gates.iter().any(|gate| gate["name"] == DEPENDS_ON) {
        gates.push(json!({"name": DEPENDS_ON}));
        set_field(pod, ["spec", "schedulingGates"], gates.into());
    }
}

/// Marks a pod of a service's first revision if it may need another service: it awaits only the start of one, or another
/// one keeps data. Many applications exit until their database has initialized, so a few crashes are no failure yet.
pub(super) fn mark_first_start(view: &View, set: &Object, pod: &mut Value) {
    let labels = &set.meta.labels;
    if !labels.contains_key(SERVICE_LABEL) || set.meta.annotations.get(REVISION) != Some("1") {
        return;
    }

    let has_dependencies =
        pod["metadata"]["annotations"][DEPENDS_ON].as_str().is_some_and(|list| list.contains(compose::STARTED));
    let has_database = view.objects(&DEPLOYMENTS, Some(set.key.namespace())).any(|other| {
        other.meta.labels.get(PROJECT_LABEL) == labels.get(PROJECT_LABEL)
            && other.meta.labels.get(SERVICE_LABEL) != labels.get(SERVICE_LABEL)
            && compose::stops_before_replacement(compose::pod_template(other.value()))
    });
    if has_dependencies || has_database {
        set_field(pod, ["metadata", "annotations", FIRST_START_ANNOTATION], json!("true"));
    }
}

/// Removes the affinity with which a service's first pod joined the services that share its volumes. Once one of its
/// PVCs has a node, that decides, and the affinity would keep the pod from following a volume that has moved.
pub(super) fn drop_joining_affinity(view: &View, set: &Object, pod: &mut Value) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

    let terms = list_at(&pod["spec"]["affinity"]["podAffinity"], REQUIRED);
    let is_joining = matches!(terms, [term] if term["labelSelector"]["matchExpressions"][0]["key"] == SERVICE_LABEL);
    let mut claims =
        list_at(pod, "spec.volumes").iter().filter_map(|it| find_text(it, "persistentVolumeClaim.claimName"));

    if is_joining
        && set.meta.labels.contains_key(SERVICE_LABEL)
        && claims.any(|claim| view.bound_volume(set.key.namespace(), claim).is_some())
        && let Some(affinity) = json::find_mut(pod, "spec.affinity.podAffinity")
    {
        json::remove(affinity, REQUIRED);
    }
}

fn all(view: &View) -> Vec<Key> {
    keys(view, None)
}

/// Returns the workloads of projects, and their pods that have no node yet.
fn keys(view: &View, namespace: Option<&str>) -> Vec<Key> {
    let pods = view.objects(&PODS, namespace).filter(|pod| pod.node.is_none());
    let mut objects: Vec<&Arc<Object>> = pods.collect();
    for resource in WORKLOADS {
        objects.extend(view.objects(&resource, namespace));
    }

    objects.into_iter().filter(|it| it.meta.labels.contains_key(SERVICE_LABEL)).map(|it| it.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let is_workload = WORKLOADS.contains(&key.resource);
    if key.resource != PODS && !is_workload || !event.object.meta.labels.contains_key(SERVICE_LABEL) {
        return Vec::new();
    }

    let state = |pod: &Object| (pod.facts().phase, pod.node.is_some(), pod.facts().is_ready);
    let concerns_others = is_workload
        || event.kind == WatchEventKind::Deleted
        || event.previous.as_ref().is_some_and(|before| state(before) != state(&event.object));

    if concerns_others { keys(view, Some(key.namespace())) } else { vec![key.clone()] }
}

fn user() -> User {
    User::system("system:controller:compose-controller")
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let Some(object) = view.object(key).filter(|it| it.node.is_none() && !it.meta.is_terminating()) else {
        return Plan::nothing();
    };
    let Some(service) = object.meta.labels.get(SERVICE_LABEL) else { return Plan::nothing() };

    if key.resource == PODS { open_gate(view, object, service, now) } else { reconcile_workload(view, object, service) }
}

/// Deletes a Job that a newer one has replaced, and records that a workload's template has started.
fn reconcile_workload(view: &View, workload: &Object, service: &str) -> Plan {
    let mut plan = Plan::nothing();
    let is_replaced_job = workload.key.resource == JOBS
        && newest_job(view, workload, service).is_some_and(|newest| newest.key != workload.key);

    if is_replaced_job {
        let options = DeleteOptions { propagation: Some(DeletionPropagation::Background), ..DeleteOptions::default() };
        plan.push(requests::delete(&user(), workload, options));
    } else if let Some(hash) = dependencies::newly_started_template(view, workload) {
        plan.push(requests::patch(&user(), workload, json!({"metadata": {"annotations": {STARTED_TEMPLATE: hash}}})));
    }

    plan
}

/// Removes the gate of a pod, or reports what the pod waits for.
fn open_gate(view: &View, object: &Object, service: &str, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let user = user();
    let gates = object.value()["spec"]["schedulingGates"].as_array().into_iter().flatten();
    let (own, others): (Vec<&Value>, Vec<&Value>) = gates.partition(|gate| gate["name"] == DEPENDS_ON);
    if own.is_empty() {
        return replace_if_misdirected(view, object, now);
    }

    plan.reasons.extend(dependencies::awaited_by(view, object));
    if let Some(message) = former_writer::awaited_by(view, object) {
        plan.because(message.clone());
        plan.advise(
            "the pod starts when that one has exited. Delete it, or its workload if that is obsolete; if its node is down, \
             `copepod alerts` names the way out",
        );
        plan.requeue_at(Some(time::after(now, RECHECK_SECONDS)));
        let event = requests::ControllerEvent { kind: "Normal", reason: "WaitingForVolume", message };
        requests::record_event(&mut plan, view, &user, object, event, now);
    } else {
        plan.reasons
            .extend(predecessor(view, object, service).map(|pod| format!("waiting for pod {pod} to terminate")));
    }

    if plan.reasons.is_empty()
        && let Some(reason) = host_paths::awaited_by(view, object)
    {
        plan.because(reason);
        plan.requeue_at(Some(time::after(now, NODE_RECHECK_SECONDS)));
    }

    let mut patch = json!({"spec": {"schedulingGates": others}});
    match host_paths::node_selector(view, object) {
        Ok(selector) => {
            selector.into_iter().for_each(|selector| set_field(&mut patch, ["spec", "nodeSelector"], selector))
        }
        Err(message) => {
            plan.because(message.clone());
            plan.requeue_at(Some(time::after(now, NODE_RECHECK_SECONDS)));
            let event = requests::ControllerEvent { kind: "Warning", reason: "WaitingForNode", message };
            requests::record_event(&mut plan, view, &user, object, event, now);
        }
    }

    if plan.reasons.is_empty() {
        plan.push(requests::patch(&user, object, patch));
    }
    plan
}

/// Deletes an unscheduled pod that can no longer run on the node that it got with its gate. A selector cannot be changed.
fn replace_if_misdirected(view: &View, pod: &Object, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if pod.meta.controller().is_none() {
        return plan;
    }

    match host_paths::is_selector_outdated(view, pod) {
        Some(true) => {
            plan.push(requests::delete_unchanged(&user(), pod));
        }
        Some(false) => {
            plan.requeue_at(Some(time::after(now, RECHECK_SECONDS)));
        }
        None => {}
    }
    plan
}

/// The pods or workloads of a service in the project of `beside`.
fn of_service<'a>(view: &'a View, resource: &Resource, beside: &'a Object, service: &str) -> Vec<&'a Arc<Object>> {
    let wanted = (beside.meta.labels.get(PROJECT_LABEL), Some(service));
    let all = view.objects(resource, Some(beside.key.namespace()));
    all.filter(|it| (it.meta.labels.get(PROJECT_LABEL), it.meta.labels.get(SERVICE_LABEL)) == wanted).collect()
}

fn newest_job<'a>(view: &'a View, beside: &'a Object, service: &str) -> Option<&'a Arc<Object>> {
    let jobs = of_service(view, &JOBS, beside, service).into_iter().filter(|job| !job.meta.is_terminating());
    jobs.max_by_key(|job| (job.meta.created_before(view.at()), job.revision))
}

/// For the pod of a Job, a pod of the Job before that still runs: both might write the same data.
fn predecessor<'a>(view: &'a View, pod: &'a Object, service: &str) -> Option<&'a str> {
    let job = pod.meta.controller().filter(|owner| owner.kind == "Job")?;
    let mut running =
        of_service(view, &PODS, pod, service).into_iter().filter(|it| it.node.is_some() && !pods::has_ended(it));
    running.find(|other| other.meta.controller() != Some(job)).map(|other| other.key.name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::ControllerFixture;

    fn of(project: &str, service: &str) -> Value {
        json!({"metadata": {"labels": {PROJECT_LABEL: project, SERVICE_LABEL: service}}})
    }

    fn waiting_for(dependencies: &str) -> ControllerFixture {
        let (mut world, mut web) = (ControllerFixture::read("configmap x"), of("shop", "web"));
        web["metadata"]["annotations"] = json!({DEPENDS_ON: dependencies});
        web["spec"] = json!({"schedulingGates": [{"name": DEPENDS_ON}, {"name": "other"}]});
        world.create("", "pods", "Pod", "default", "web", web);
        world
    }

    fn reasons(world: &ControllerFixture) -> Vec<String> {
        world.plan(&CONTROLLER, "pods default/web").reasons
    }

    #[test]
    fn the_gate_opens_when_the_service_of_the_same_project_is_healthy() {
        let mut world = waiting_for("db=service_started,db=service_healthy");
        let ready = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        world.create("", "pods", "Pod", "default", "db", of("shop", "db"));
        world.create("", "pods", "Pod", "default", "foreign", of("blog", "db"));
        world.edit("pods default/foreign", |pod| pod["status"] = ready.clone());
        assert_eq!(reasons(&world).len(), 2);
        world.edit("pods default/db", |pod| pod["status"]["phase"] = json!("Running"));
        assert_eq!(reasons(&world), ["waiting for service db to be healthy"]);
        let web = world.key("pods default/web");
        assert!(world.woken(&CONTROLLER, "pods default/db", |pod| pod["status"] = ready).contains(&web));
        world.apply(&world.plan(&CONTROLLER, "pods default/web"));
        assert_eq!(world.value(&web)["spec"]["schedulingGates"], json!([{"name": "other"}]));
        assert!(world.plan(&CONTROLLER, "pods default/web").is_nothing());
    }

    #[test]
    fn only_the_newest_job_counts_and_stays() {
        let mut world = waiting_for("migrate=service_completed_successfully");
        let mut done = of("shop", "migrate");
        done["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        world.create("batch", "jobs", "Job", "default", "old", done);
        assert!(reasons(&world).is_empty());
        world.create("batch", "jobs", "Job", "default", "new", of("shop", "migrate"));
        assert_eq!(reasons(&world), ["waiting for service migrate to complete"]);
        let n_deleted = |name| reconcile(&world.view, &Key::new(JOBS, "default", name), world.now).requests.len();
        assert_eq!((n_deleted("old"), n_deleted("new")), (1, 0));
    }
}

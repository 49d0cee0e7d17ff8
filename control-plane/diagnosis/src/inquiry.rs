//! One diagnosis in progress: what its reader may see, and what has been found.

use std::panic::{AssertUnwindSafe, catch_unwind};

use copepod_api::{
    Key, Object, RefusalCause, Resource, Timestamp, TypedResource, events,
    k8s_openapi::api::core::v1::Event,
    kubernetes_messages,
    resource::{EVENTS, NAMESPACES, REPLICA_SETS},
};
use copepod_controllers::ALL;
use copepod_problems::{Cause, Finding};
use copepod_store::View;

use crate::terms::in_own_terms;

/// The reason of an event about a panic, and the condition of a node whose agent had one.
pub const INTERNAL_ERROR: &str = "InternalError";

pub const REPORT_BUG: &str = "this is a bug in Copepod: report it with the panic from the log. Until it is fixed, \
                              change or delete the object that triggers it";

/// Work that keeps panicking renews its event more often than this.
const PANIC_EVENT_SECONDS: i64 = 600;

pub struct Inquiry<'a> {
    pub view: &'a View,
    pub may_read: &'a dyn Fn(&Key) -> bool,
    pub now: Timestamp,
    pub findings: Vec<Finding>,
}

impl<'a> Inquiry<'a> {
    pub fn new(view: &'a View, may_read: &'a dyn Fn(&Key) -> bool, now: Timestamp) -> Inquiry<'a> {
        Inquiry { view, may_read, now, findings: Vec::new() }
    }

    pub fn read(&self, key: &Key) -> Option<&'a Object> {
        self.view.object(key).filter(|_| (self.may_read)(key)).map(|object| &**object)
    }

    /// Decodes an object without keeping the result in the store. A failure is a finding.
    pub fn decode<T: TypedResource>(&mut self, object: &Object) -> Option<T> {
        let report = |error| Finding::new(Cause::InternalError, object, format!("{error}")).cure(REPORT_BUG);
        object.decoded().map_err(|error| self.findings.push(report(error))).ok()
    }

    pub fn may_list(&self, resource: &Resource, namespace: &str) -> bool {
        (self.may_read)(&Key::new(resource.clone(), namespace, ""))
    }

    /// Empty if the reader may not list them.
    pub fn list(&self, resource: &Resource, namespace: &'a str) -> Vec<&'a Object> {
        let may_list = self.may_list(resource, namespace);
        self.view.objects(resource, Some(namespace)).filter(|_| may_list).map(|object| &**object).collect()
    }

    /// Whether the reader may list a resource. If not, says so, because "nothing found" would mislead.
    pub fn needs(&mut self, resource: &Resource, object: &Object, namespace: &str) -> bool {
        let may_list = self.may_list(resource, namespace);
        let message = format!("this diagnosis is incomplete, because you may not list {resource}");
        if !may_list && self.findings.iter().all(|finding| finding.message != message) {
            self.findings.push(Finding::new(Cause::Hidden, object, message));
        }
        may_list
    }

    /// The events of an object, the newest last.
    pub fn events(&self, object: &Object) -> Vec<Event> {
        let namespace = if object.key.namespace().is_empty() { "default" } else { object.key.namespace() };
        if !self.may_list(&EVENTS, namespace) {
            return Vec::new();
        }
        // An event is named after its object, whose name may have been shortened.
        let stem: String = object.key.name().chars().take(40).collect();
        let named = self.view.objects(&EVENTS, Some(namespace)).filter(|event| event.key.name().starts_with(&stem));
        let is_own = |event: &Event| event.involved_object.uid.as_ref() == Some(&object.meta.uid);
        let mut events: Vec<Event> = named.filter_map(|event| event.decoded().ok()).filter(is_own).collect();
        events.sort_by_key(events::last_time);
        events
    }

    /// Runs the controllers of an object, except those in `skipped`, and adds their reasons. These repeat events, so
    /// they need the permission to list events.
    pub fn ask_controllers(&mut self, object: &Object, skipped: &[&str]) {
        let (view, key) = (self.view, &object.key);
        let namespace = if key.resource == NAMESPACES { key.name() } else { key.namespace() };
        if !self.needs(&EVENTS, object, namespace) {
            return;
        }
        let mut has_writes = false;
        for controller in ALL.iter().filter(|it| !skipped.contains(&it.name)) {
            // The leader reports these panics when it runs the controller. Here they must not hide other findings.
            if !catch_unwind(AssertUnwindSafe(|| (controller.all)(view).contains(key))).unwrap_or(false) {
                continue;
            }
            let Ok(plan) = catch_unwind(AssertUnwindSafe(|| (controller.reconcile)(view, key, self.now))) else {
                let message = format!("the {} panics on it", controller.name);
                self.findings.push(Finding::new(Cause::InternalError, object, message).cure(REPORT_BUG));
                continue;
            };
            has_writes |=
                plan.requests.iter().any(|it| it.target.resource != EVENTS && &*it.target.subresource != "status");
            let cause = if plan.not_served.is_some() { Cause::NotServed } else { Cause::Waiting };
            let others = plan.reasons.iter().filter(|reason| Some(*reason) != plan.not_served.as_ref());
            let (remarks, others): (Vec<&String>, Vec<&String>) = others.partition(|it| plan.remarks.contains(it));
            let remark =
                |text: &str| Finding::new(Cause::Remark, object, self.without_other_namespaces(text, namespace));
            let remarks: Vec<Finding> = remarks.into_iter().map(|text| remark(text)).collect();
            let reasons = plan.not_served.iter().chain(others).map(|it| self.without_other_namespaces(it, namespace));
            let reasons: Vec<String> = reasons.filter(|reason| !self.has_told(reason)).collect();
            if let Some((first, rest)) = reasons.split_first() {
                let finding = Finding::new(cause, object, first.as_str());
                self.findings.push(Finding { details: rest.to_vec(), cures: plan.cures, ..finding });
            }
            self.findings.extend(remarks);
        }
        // A refusal lasts for as long as the controller has something left to write.
        if has_writes
            && self.findings.iter().all(|finding| finding.cause != Cause::Refused)
            && let Some(event) = self.events(object).into_iter().rfind(events::is_refusal)
        {
            self.findings.push(refusal(object, events::message(&event), events::refusal_cause(&event)));
        }
    }

    /// The finding for a condition `ReplicaFailure`. It has no field for the cause, but the event beside it has.
    pub fn replica_failure(&self, object: &Object, message: &str) -> Finding {
        let sets = self.view.dependents(&object.meta.uid).filter(|it| it.key.resource == REPLICA_SETS).map(|it| &**it);
        let refusals = sets.chain([object]).flat_map(|owner| self.events(owner)).filter(events::is_refusal);
        let cause = match refusals.max_by_key(events::last_time) {
            Some(event) => events::refusal_cause(&event),
            None => kubernetes_messages::refusal_cause(message),
        };
        refusal(object, message, cause)
    }

    /// A recent panic on the object, as its events tell.
    pub fn explain_panic(&mut self, object: &Object) {
        let is_recent = |at: Timestamp| self.now.duration_since(at).as_secs() < PANIC_EVENT_SECONDS;
        let is_panic =
            |event: &Event| events::reason(event) == INTERNAL_ERROR && events::last_time(event).is_some_and(is_recent);
        let Some(event) = self.events(object).into_iter().rfind(is_panic) else { return };
        let finding = Finding::new(Cause::InternalError, object, events::message(&event)).cure(REPORT_BUG);
        // It may have worked since.
        let finding = Finding { past: events::last_time(&event), ..finding };
        let is_told = |it: &Finding| it.object == finding.object && it.cause == Cause::InternalError;
        if !self.findings.iter().any(is_told) {
            self.findings.push(finding);
        }
    }

    /// Whether a finding has this text already. Controllers repeat the conditions that they write.
    fn has_told(&self, reason: &str) -> bool {
        self.findings.iter().any(|finding| {
            let core = finding.message.split_once(": ").map_or(&*finding.message, |(_, core)| core);
            let is_condition = matches!(finding.cause, Cause::Refused | Cause::RolledBack | Cause::Condition);
            finding.message.contains(reason) || is_condition && reason.contains(core)
        })
    }

    /// Hides each `NAMESPACE/NAME` of another namespace that the reader has no access to, such as the holder of a port.
    pub fn without_other_namespaces(&self, message: &str, own: &str) -> String {
        let is_foreign = |name: &str| {
            name != own && self.view.object(&Key::new(NAMESPACES, "", name)).is_some() && !self.may_list(&EVENTS, name)
        };
        let hide = |word: &str| {
            let name = word.trim_end_matches([',', ';', ':', '.']);
            match name.rsplit('/').skip(1).any(is_foreign) {
                true => format!("(in another namespace){}", &word[name.len()..]),
                false => word.to_owned(),
            }
        };
        message.split(' ').map(hide).collect::<Vec<_>>().join(" ")
    }
}

fn refusal(object: &Object, message: &str, cause: Option<RefusalCause>) -> Finding {
    let cure = match cause {
        Some(RefusalCause::WebhookFailed) => {
            "bring the webhook's pods back, or delete its webhook configuration if it was uninstalled"
        }
        Some(RefusalCause::WebhookDenied) => {
            "this comes from an admission webhook or policy in the cluster; change the object to comply"
        }
        Some(RefusalCause::QuotaExceeded) => {
            "check usage with `copepod describe resourcequota`; this resumes once the quota allows it"
        }
        Some(RefusalCause::QuotaRequiresResources) => in_own_terms(
            object,
            "set the listed requests and limits in the pod template, or set defaults with a LimitRange",
            "set `deploy.resources.reservations` for the listed requests, and `deploy.resources.limits` for the limits",
        ),
        Some(RefusalCause::PodSecurity) => in_own_terms(
            object,
            "set the listed fields in the securityContext, or change the namespace's Pod Security level",
            "restrict the service, for example with `user`, `cap_drop` and `security_opt`, or change the namespace's \
             Pod Security level",
        ),
        Some(RefusalCause::ServiceAccountNotFound) => "create the ServiceAccount, or change spec.serviceAccountName",
        Some(RefusalCause::PriorityClassNotFound) => "create the PriorityClass, or change spec.priorityClassName",
        Some(RefusalCause::NotPermitted) | None => "fix the reported error; the controller retries automatically",
    };
    Finding::new(Cause::Refused, object, format!("the API server refuses what its controller writes: {message}"))
        .cure(cure)
}

//! One diagnosis in progress: what its reader may see, and what has been found.

use std::panic::{AssertUnwindSafe, catch_unwind};

use copepod_api::{
    Key, Object, Resource, Timestamp,
    resource::{EVENTS, NAMESPACES},
};
use copepod_controllers::ALL;
use copepod_store::View;
use serde_json::Value;

use crate::finding::{Cause, Finding};

/// The reason of an event about a panic, and the condition of a node whose agent had one.
pub const INTERNAL_ERROR: &str = "InternalError";

pub const REPORT_BUG: &str = "this is a bug in Copepod: report it with the panic from the log. Until it is fixed, \
                              change or delete the object that triggers it";

/// Work that keeps panicking renews its event more often than this.
const PANIC_EVENT_SECONDS: i64 = 600;

/// Cures for refusals of admission. A refusal is stored as text, in the wording that Kubernetes has made a convention.
const REFUSALS: &[(&str, &str)] = &[
    (
        "failed calling webhook",
        "bring the webhook's pods back, or delete its webhook configuration if it was uninstalled",
    ),
    (
        "denied the request",
        "this comes from an admission webhook or policy in the cluster; change the object to comply",
    ),
    ("exceeded quota", "check usage with `copepod describe resourcequota`; this resumes once the quota allows it"),
    (
        "failed quota",
        "set the listed requests and limits in the pod template (in Compose: `deploy.resources`), or set defaults with a LimitRange",
    ),
    (
        "violates PodSecurity",
        "set the listed fields in the securityContext, or change the namespace's Pod Security level",
    ),
    ("error looking up service account", "create the ServiceAccount, or change spec.serviceAccountName"),
    ("no PriorityClass", "create the PriorityClass, or change spec.priorityClassName"),
];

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
    pub fn events(&self, object: &Object) -> Vec<Value> {
        let namespace = if object.key.namespace().is_empty() { "default" } else { object.key.namespace() };
        if !self.may_list(&EVENTS, namespace) {
            return Vec::new();
        }
        // An event is named after its object, whose name may have been shortened.
        let stem: String = object.key.name().chars().take(40).collect();
        let named = self.view.objects(&EVENTS, Some(namespace)).filter(|event| event.key.name().starts_with(&stem));
        let is_own = |event: &Value| text(&event["involvedObject"]["uid"]) == object.meta.uid;
        let mut events: Vec<Value> = named.map(|event| json_of(event)).filter(is_own).collect();
        events.sort_by_key(event_time);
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
            let reasons = plan.reasons.iter().map(|reason| self.without_other_namespaces(reason, namespace));
            let reasons: Vec<String> = reasons.filter(|reason| !self.has_told(reason)).collect();
            if let Some((first, rest)) = reasons.split_first() {
                let finding = Finding::new(Cause::Waiting, object, first.as_str());
                self.findings.push(Finding { details: rest.to_vec(), cures: plan.cures, ..finding });
            }
        }
        // A refusal lasts for as long as the controller has something left to write.
        if has_writes && self.findings.iter().all(|finding| finding.cause != Cause::Refused) {
            let is_refusal = |event: &Value| matches!(text(&event["reason"]), "FailedCreate" | "FailedSync");
            if let Some(event) = self.events(object).into_iter().rfind(is_refusal) {
                self.findings.push(refusal(object, text(&event["message"])));
            }
        }
    }

    /// A recent panic on the object, as its events tell.
    pub fn explain_panic(&mut self, object: &Object) {
        let is_recent = |at: Timestamp| self.now.duration_since(at).as_secs() < PANIC_EVENT_SECONDS;
        let is_panic = |event: &Value| event["reason"] == INTERNAL_ERROR && event_time(event).is_some_and(is_recent);
        let Some(event) = self.events(object).into_iter().rfind(is_panic) else { return };
        let finding = Finding::new(Cause::InternalError, object, text(&event["message"])).cure(REPORT_BUG);
        // It may have worked since.
        let finding = Finding { past: event_time(&event), ..finding };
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

pub fn refusal(object: &Object, message: &str) -> Finding {
    let cure = REFUSALS.iter().find(|(words, _)| message.contains(words)).map(|(_, cure)| *cure);
    Finding::new(Cause::Refused, object, format!("the API server refuses what its controller writes: {message}"))
        .cure(cure.unwrap_or("correct what the message names; the controller retries by itself"))
}

/// Decodes an object without keeping the result in the store.
pub fn json_of(object: &Object) -> Value {
    serde_json::from_slice(&object.bytes_without_managed_fields()).unwrap_or_default()
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn time_of(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

pub fn event_time(event: &Value) -> Option<Timestamp> {
    [&event["series"]["lastObservedTime"], &event["lastTimestamp"], &event["eventTime"]].into_iter().find_map(time_of)
}

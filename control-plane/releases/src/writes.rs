//! The requests for the objects of a release, and whether its user may make them.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc};

use copepod_access::{AccessRequest, RbacIndex, RequestAttributes, identities::current_user};
use copepod_api::{
    DeleteOptions, Key, Object, Patch, Request, RequestAction, RequestTarget, Status, StatusResult, Timestamp,
    WriteOptions,
    config_copies::RECONFIGURED,
    json::set_field,
    releases::{MIGRATION, ReleaseCause, ReleaseSpec, ReleasedObject, content::ReleaseContent},
    request::DeletionPropagation,
    resource::{JOBS, NAMESPACES},
    rollouts::verdict::{RolloutOutlook, WorkloadDelay},
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{
    CachedHistory, host_name, kept_access, kept_ports,
    restarts::{self, ConfigRestart, RestartMethod},
    scale,
};

pub struct ReleaseWriter<'a> {
    pub view: &'a View,
    pub namespace: &'a str,
    /// The releases of the project, as of `view`.
    pub history: &'a CachedHistory,
    pub spec: &'a ReleaseSpec,
    /// Its user and its options go into each request.
    pub content: &'a ReleaseContent,
}

impl ReleaseWriter<'_> {
    /// Applies these steps. A Job of a service that has failed runs again.
    pub fn steps(&self, steps: RangeInclusive<u32>) -> Vec<Request> {
        self.with_restarts(self.steps_without_restarts(steps))
    }

    pub(crate) fn steps_without_restarts(&self, steps: RangeInclusive<u32>) -> Vec<Request> {
        let mut requests = Vec::new();
        let members = self.spec.objects.iter().zip(&self.content.manifests);
        for (object, manifest) in members.filter(|(it, _)| it.step.is_some_and(|step| steps.contains(&step))) {
            match failed_job(self.view, self.namespace, object) {
                Some(failed) => requests.extend([self.delete(failed), self.server_side_apply(object, manifest)]),
                None => requests.push(self.apply(object, manifest)),
            }
        }
        if steps.contains(&self.spec.last_step()) {
            requests.extend(self.deletions());
        }
        self.keep_protection(&mut requests);
        requests
    }

    /// Changes requests so that they open no site and reopen no port. Returns the lines that report what is kept.
    pub(crate) fn keep_protection(&self, requests: &mut Vec<Request>) -> Vec<String> {
        let apply =
            |key, manifest| self.request(target(key, "v1"), RequestAction::Patch { patch: Patch::Apply(manifest) });
        let rules = kept_access::keep(self.view, self.namespace, self.history, self.spec, requests);
        let ports = kept_ports::keep(self.view, self.namespace, self.history, self.spec, requests, apply);
        rules.into_iter().chain(ports).collect()
    }

    /// Adds the patches that restart pods for the configuration that these requests change. The annotation is not an
    /// applied field, so the next apply leaves it alone.
    pub fn with_restarts(&self, mut requests: Vec<Request>) -> Vec<Request> {
        for (key, restart) in self.restarts(&requests) {
            let annotations = match restart.method {
                RestartMethod::Patch => json!({RECONFIGURED: self.view.revision().to_string()}),
                RestartMethod::Cancelled(previous) => json!({RECONFIGURED: previous}),
                _ => continue,
            };
            let patch = Patch::Merge(json!({"spec": {"template": {"metadata": {"annotations": annotations}}}}));
            requests.push(self.request(target(key, "v1"), RequestAction::Patch { patch }));
        }
        requests
    }

    pub(crate) fn restarts(&self, requests: &[Request]) -> BTreeMap<Key, ConfigRestart> {
        restarts::find(self.view, self.namespace, self.history, self.spec, self.content, requests)
    }

    /// A migration that exists is only marked: its name stands for its template, which cannot change.
    pub fn apply(&self, object: &ReleasedObject, manifest: &Value) -> Request {
        if !object.migration || self.view.object(&object.key(self.namespace)).is_none() {
            return self.server_side_apply(object, manifest);
        }
        let patch = Patch::Merge(json!({"metadata": {"annotations": {MIGRATION: "true"}}}));
        self.request(target(object.key(self.namespace), &object.version), RequestAction::Patch { patch })
    }

    fn server_side_apply(&self, object: &ReleasedObject, manifest: &Value) -> Request {
        let key = object.key(self.namespace);
        let kept = kept_access::kept_with_variables(self.view, self.history, self.spec, &key, manifest);
        let mut manifest = kept.unwrap_or_else(|| manifest.clone());
        if let Some(replicas) = scale::kept_replicas(self.view, self.history, self.spec.cause, &key, &manifest) {
            set_field(&mut manifest, ["spec", "replicas"], json!(replicas));
        }
        if let Some(name) = host_name::kept_host_name(self.view, self.spec.cause, &key, &manifest) {
            host_name::set(&mut manifest, &name);
        }

        self.request(target(key, &object.version), RequestAction::Patch { patch: Patch::Apply(manifest) })
    }

    /// Of those objects that are still there.
    pub fn deletions(&self) -> impl Iterator<Item = Request> {
        let find = |(target, uid): &(RequestTarget, String)| {
            self.view.object(&target.key()).filter(|object| uid.is_empty() || object.meta.uid == *uid)
        };
        self.content.deletions.iter().filter_map(find).map(|object| self.delete(object))
    }

    pub fn delete(&self, object: &Object) -> Request {
        let uid = Some(object.meta.uid.clone());
        let options = DeleteOptions { uid, propagation: Some(DeletionPropagation::Background), ..Default::default() };
        self.request(target(object.key.clone(), ""), RequestAction::Delete { options })
    }

    fn request(&self, target: RequestTarget, action: RequestAction) -> Request {
        let changes_variables = self.spec.cause == ReleaseCause::Variables;
        let options = WriteOptions { changes_variables, ..self.content.options.clone() };
        Request { user: self.content.user.clone(), target, action, options }
    }
}

pub(crate) fn target(key: Key, version: &str) -> RequestTarget {
    RequestTarget {
        resource: key.resource,
        version: version.into(),
        namespace: key.name.namespace,
        name: key.name.name,
        subresource: "".into(),
    }
}

/// `None` if it is complete.
pub(crate) fn job_outlook(job: &Object) -> Option<RolloutOutlook> {
    job.typed().map_or(Some(RolloutOutlook::Waits), |job| WorkloadDelay::of_job(job).map(|delay| delay.outlook))
}

pub(crate) fn is_unfinished(job: &Object) -> bool {
    job_outlook(job).is_some_and(|outlook| outlook != RolloutOutlook::Hopeless)
}

pub(crate) fn failed_job<'a>(view: &'a View, namespace: &str, object: &ReleasedObject) -> Option<&'a Arc<Object>> {
    let job = view.object(&object.key(namespace)).filter(|it| it.key.resource == JOBS && !object.service.is_empty());
    job.filter(|job| job_outlook(job) == Some(RolloutOutlook::Hopeless))
}

/// The migrations of a release that still run, or would start.
pub fn unfinished_migrations<'a>(view: &'a View, namespace: &str, spec: &ReleaseSpec) -> Vec<&'a Arc<Object>> {
    let jobs = spec.objects.iter().filter(|it| it.migration).filter_map(|it| view.object(&it.key(namespace)));
    jobs.filter(|job| is_unfinished(job)).collect()
}

/// Authorizes requests that do not come through the API server, and gives their user the current groups. Since the
/// release began, the user may have lost a role, a group or all access.
pub fn authorize(view: &View, requests: &mut [Request], now: Timestamp) -> StatusResult<()> {
    let roles = RbacIndex::of(view);
    let mut deleted = None;
    for Request { user, target, action, .. } in requests {
        *user = current_user(view, user, now)?;

        let key = target.key();
        let verbs: &[&str] = match action {
            RequestAction::Delete { .. } => &["delete"],
            _ if view.object(&key).is_none() || deleted == Some(target.key()) => &["patch", "create"],
            _ => &["patch"],
        };
        for verb in verbs {
            let access = AccessRequest::Object(RequestAttributes {
                verb,
                group: &key.resource.group,
                resource: &key.resource.plural,
                namespace: if key.resource == NAMESPACES { key.name() } else { key.namespace() },
                name: key.name(),
                ..RequestAttributes::default()
            });
            if !roles.allows(user, &access) {
                return Err(Status::forbidden(&key.resource, key.name(), access.refusal(&user.name)));
            }
        }
        deleted = matches!(action, RequestAction::Delete { .. }).then_some(key);
    }
    Ok(())
}

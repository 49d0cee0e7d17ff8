//! Finds the workloads that a release must restart, because their pods cannot see new configuration otherwise.
//!
//! A hash of the configuration in each template would restart all pods when it is first added, and would let the role
//! `view` test guesses of a password. So each write of a release is compared with the stored object instead. That works
//! in the same way for an apply of some files, for a step after a migration, and for a rollback.

mod changed_keys;
mod reverted;
mod uses;

use std::collections::{BTreeMap, BTreeSet};

use copepod_access::{AccessRequest, RbacIndex, RequestAttributes};
use copepod_api::{
    Key, Object, Patch, Request, RequestAction, User,
    config_copies::{self, COMPOSE_HASH, ROLL_ON_CHANGE},
    json::{at, has},
    projects::ObjectOwner,
    releases::{ReleaseCause, ReleaseSpec, content::ReleaseContent},
    resource::{CONFIG_MAPS, DAEMON_SETS, DEPLOYMENTS, SECRETS, STATEFUL_SETS},
    rollouts::AUTO_ROLLBACK,
};
use copepod_store::View;
use serde_json::Value;

use self::{changed_keys::ChangedKeys, reverted::RevertedReleases};
use crate::{
    CachedHistory,
    config_data::{entries, has_same_entries},
    snapshot,
};

/// Why a workload restarts.
pub struct ConfigRestart {
    /// The changed objects, such as `configmap/web`.
    pub causes: BTreeSet<String>,
    pub method: RestartMethod,
}

#[derive(PartialEq, Eq)]
pub enum RestartMethod {
    /// The release changes the template.
    Patch,
    /// The workload has an annotation for which the configuration controller restarts it.
    Controller,
    /// New pods could not start without a key that this object is missing. The workload's own file may be applied next.
    Withheld(String),
    /// The workload belongs to another project, and the release's user may not change it.
    Forbidden,
    /// The pods already have the configuration that a rollback restores. The template returns to their `RECONFIGURED`.
    Cancelled(Value),
}

/// Which of its ConfigMaps and Secrets a workload follows, according to `ROLL_ON_CHANGE`.
pub enum FollowedConfig<'a> {
    Nothing,
    All,
    /// By `config_copies::label`.
    Listed(Vec<&'a str>),
}

impl FollowedConfig<'_> {
    pub fn parse(annotation: &str) -> Result<FollowedConfig<'_>, String> {
        let labels: Vec<&str> = match annotation {
            "false" => return Ok(FollowedConfig::Nothing),
            "true" => return Ok(FollowedConfig::All),
            list => list.split(',').map(str::trim).collect(),
        };
        match labels.iter().find(|label| !label.starts_with("configmap/") && !label.starts_with("secret/")) {
            None => Ok(FollowedConfig::Listed(labels)),
            Some(wrong) => Err(format!(
                "invalid value {wrong:?} in the annotation {ROLL_ON_CHANGE}; use \"true\", \"false\", or a list such \
                 as configmap/web,secret/db"
            )),
        }
    }

    pub fn includes(&self, label: &str) -> bool {
        match self {
            FollowedConfig::Nothing => false,
            FollowedConfig::All => true,
            FollowedConfig::Listed(labels) => labels.contains(&label),
        }
    }
}

/// Returns the workloads that restart because of these requests.
pub fn find(
    view: &View,
    namespace: &str,
    history: &CachedHistory,
    spec: &ReleaseSpec,
    content: &ReleaseContent,
    requests: &[Request],
) -> BTreeMap<Key, ConfigRestart> {
    // The dry run of an apply also knows what a webhook makes of the data. A rollback may have had none.
    let confirmed = content.changes.as_ref().filter(|_| spec.restores.is_none());
    let confirmed: Option<BTreeSet<Key>> = confirmed.map(|all| all.iter().map(|(target, _)| target.key()).collect());

    let edited = edited_configuration(view, namespace, history, spec, requests);

    let mut changes = BTreeMap::new();
    let mut written = BTreeMap::new();
    for request in requests {
        let key = request.target.key();
        let may_change = edited.contains_key(&key) || confirmed.as_ref().is_none_or(|it| it.contains(&key));
        if [CONFIG_MAPS, SECRETS].contains(&key.resource) && may_change {
            changes.extend(
                ChangedKeys::of(view, request, edited.get(&key).copied()).map(|changed| (key.clone(), changed)),
            );
        }
        if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &request.action {
            written.insert(key, manifest);
        }
    }
    if changes.is_empty() {
        return BTreeMap::new();
    }

    let mut restarts = BTreeMap::new();
    for (member, released) in spec.objects.iter().zip(&content.manifests) {
        let key = member.key(namespace);
        let pending = written.get(&key).copied().or(member.step.and(Some(released)));
        if [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS].contains(&key.resource)
            && let Some(workload) = view.object(&key).filter(|it| !it.meta.is_terminating())
            && let Some(restart) = restart_of(workload, pending, &changes)
        {
            restarts.insert(key, restart);
        }
    }

    for workload in workloads_of_other_projects(view, namespace, spec) {
        let Some(mut restart) = restart_of(workload, None, &changes) else { continue };

        // No release judges this workload. Unless the transaction changes its template, a command that waits for it would
        // accept the old pods.
        match (&restart.method, may_patch(view, &content.user, &workload.key)) {
            (RestartMethod::Patch, false) => restart.method = RestartMethod::Forbidden,
            (RestartMethod::Controller, true) => restart.method = RestartMethod::Patch,
            _ => (),
        }
        restarts.insert(workload.key.clone(), restart);
    }

    let reverted = RevertedReleases::of(view, namespace, spec);
    for (key, restart) in &mut restarts {
        let Some(workload) = view.object(key) else { continue };
        if let Some(source) = start_obstacle(view, spec, workload, written.get(key).copied(), &changes) {
            restart.method = RestartMethod::Withheld(source);
        } else if let Some(reverted) = reverted.as_ref().filter(|_| restart.method == RestartMethod::Patch)
            && let Some(annotation) = reverted.unaffected_annotation(view, workload, &written, &changes)
        {
            restart.method = RestartMethod::Cancelled(annotation);
        }
    }
    restarts
}

/// Returns a ConfigMap or Secret that is missing a key without which new pods of a workload cannot start.
pub fn incomplete_config(view: &View, workload: &Object) -> Option<String> {
    incomplete_after(view, workload.key.namespace(), workload.value(), &BTreeMap::new())
}

/// Returns a ConfigMap or Secret that new pods of a workload require, and that is missing or incomplete. Pods that are
/// pinned to copies do not read the originals.
pub fn missing_config(view: &View, workload: &Object) -> Option<String> {
    let template = at(workload.value(), "spec.template");
    if at(template, "metadata.annotations").get(config_copies::PINS).is_some() {
        return None;
    }

    let absent = uses::of_pod(at(template, "spec")).into_iter().find(|used| {
        !used.is_optional
            && view.object(&Key::new(used.resource.clone(), workload.key.namespace(), used.name)).is_none()
    });
    absent.map(|used| config_copies::label(&used.resource, used.name)).or_else(|| incomplete_config(view, workload))
}

/// Returns the `incomplete_config` of a workload after a transaction that makes these changes and applies `manifest`.
fn start_obstacle(
    view: &View,
    spec: &ReleaseSpec,
    workload: &Object,
    manifest: Option<&Value>,
    changes: &BTreeMap<Key, ChangedKeys>,
) -> Option<String> {
    let incomplete = |value: &Value| incomplete_after(view, workload.key.namespace(), value, changes);
    let live = workload.value();
    let Some(manifest) = manifest.filter(|it| has(it, "spec.selector")) else { return incomplete(live) };

    // Unlike a rollback, an apply keeps the references that others have added.
    let applied = snapshot::select(live, snapshot::applied_fields(live).unwrap_or(&Value::Null));
    let kept = incomplete(live).filter(|_| spec.restores.is_none() && incomplete(&applied).is_none());
    incomplete(manifest).or(kept)
}

fn incomplete_after(
    view: &View,
    namespace: &str,
    workload: &Value,
    changes: &BTreeMap<Key, ChangedKeys>,
) -> Option<String> {
    for used in uses::of_pod(at(workload, "spec.template.spec")) {
        let key = Key::new(used.resource.clone(), namespace, used.name);
        let exists = |name: &str| match changes.get(&key) {
            Some(changed) => changed.remaining.contains(name),
            None => view.object(&key).is_some_and(|it| entries(&key.resource, &it.to_value()).contains_key(name)),
        };
        if !used.required_keys().all(exists) {
            return Some(config_copies::label(&used.resource, used.name));
        }
    }
    None
}

/// Returns the workloads outside a release that follow its configuration. Files that are applied one by one become
/// separate projects although they are one application, so only a project of single files has any.
fn workloads_of_other_projects<'a>(view: &'a View, namespace: &'a str, spec: &ReleaseSpec) -> Vec<&'a Object> {
    let history = crate::history(view, namespace, &spec.project);
    let was_of_single_files = history.newest().is_none() || history.is_of_single_files();
    if !was_of_single_files || !spec.partial && spec.restores.is_none() {
        return Vec::new();
    }

    let members: BTreeSet<Key> = spec.objects.iter().map(|member| member.key(namespace)).collect();
    let mut workloads = Vec::new();
    for resource in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS] {
        for workload in view.objects(&resource, Some(namespace)) {
            let is_applied = ObjectOwner::of(workload).is_some() && workload.meta.controller().is_none();
            if is_applied && !workload.meta.is_terminating() && !members.contains(&workload.key) {
                workloads.push(&**workload);
            }
        }
    }
    workloads
}

fn may_patch(view: &View, user: &User, key: &Key) -> bool {
    let attributes = RequestAttributes {
        verb: "patch",
        group: &key.resource.group,
        resource: &key.resource.plural,
        namespace: key.namespace(),
        name: key.name(),
        ..RequestAttributes::default()
    };
    RbacIndex::of(view).allows(user, &AccessRequest::Object(attributes))
}

/// Returns the live release's manifests of the ConfigMaps and Secrets whose data has changed since, both in the cluster
/// and in the requests. Pods may still have the released values, so a file that adopts an edit must restart them.
fn edited_configuration<'a>(
    view: &View,
    namespace: &str,
    history: &'a CachedHistory,
    spec: &ReleaseSpec,
    requests: &[Request],
) -> BTreeMap<Key, &'a Value> {
    let mut stated = BTreeMap::new();
    for request in requests.iter().filter(|it| [CONFIG_MAPS, SECRETS].contains(&it.target.resource)) {
        if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &request.action {
            stated.insert(request.target.key(), manifest);
        }
    }
    if stated.is_empty() || spec.cause == ReleaseCause::AutomaticRollback {
        return BTreeMap::new();
    }

    let Some(live) = history.live() else { return BTreeMap::new() };

    let mut edited = BTreeMap::new();
    for (member, released) in history.members(view, live) {
        let key = member.key(namespace);
        let differs = |other: &Value| !has_same_entries(&key.resource, other, released);
        if stated.get(&key).copied().is_some_and(differs) && view.object(&key).is_some_and(|it| differs(&it.to_value()))
        {
            edited.insert(key, released);
        }
    }
    edited
}

/// `manifest` is what the release applies to the workload, in this step or in another one.
fn restart_of(
    workload: &Object,
    manifest: Option<&Value>,
    changes: &BTreeMap<Key, ChangedKeys>,
) -> Option<ConfigRestart> {
    let live = workload.to_value();

    // A Compose service with a new hash restarts in its own step, and a rollback keeps its remaining old pods.
    if manifest.is_some_and(|it| has(it, "spec.selector") && compose_hash(it) != compose_hash(&live)) {
        return None;
    }

    let implied = annotation(&live, manifest, AUTO_ROLLBACK).filter(|value| *value == "true");
    let requested = annotation(&live, manifest, ROLL_ON_CHANGE).or(implied);

    // The configuration controller reports an invalid value, which was most likely meant to prevent restarts.
    let followed = requested.map(FollowedConfig::parse).transpose().ok()?;

    let method = if followed.is_some() { RestartMethod::Controller } else { RestartMethod::Patch };
    let mut causes = BTreeSet::new();
    for used in uses::of_pod(at(&live, "spec.template.spec")) {
        let Some(changed) = changes.get(&Key::new(used.resource.clone(), workload.key.namespace(), used.name)) else {
            continue;
        };

        let label = config_copies::label(&used.resource, used.name);
        let restarts = match &followed {
            Some(followed) => followed.includes(&label) && !changed.is_deletion,
            // New pods could not start without a required object.
            None if changed.is_deletion && !used.is_optional => false,
            None => changed.keys.iter().any(|key| used.is_read_once(key)),
        };
        if restarts {
            causes.insert(label);
        }
    }
    (!causes.is_empty()).then_some(ConfigRestart { causes, method })
}

fn compose_hash(workload: &Value) -> Option<&Value> {
    at(workload, "spec.template.metadata.annotations").get(COMPOSE_HASH)
}

/// Returns the value that an annotation of a workload has after the manifest is applied.
fn annotation<'a>(live: &'a Value, manifest: Option<&'a Value>, name: &str) -> Option<&'a str> {
    if let Some(manifest) = manifest {
        let stated = at(manifest, "metadata.annotations").get(name).and_then(Value::as_str);
        if stated.is_some() || snapshot::is_removed_if_omitted(live, "f:metadata.f:annotations", name) {
            return stated;
        }
    }
    at(live, "metadata.annotations").get(name)?.as_str()
}

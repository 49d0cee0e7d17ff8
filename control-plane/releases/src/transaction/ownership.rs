//! Records the project of applied objects, and decides whether an apply may write an object of another project.
//!
//! People move manifests between files and directories, so a new project is only reported. A name in Compose that
//! another project uses, or a directory's Service that would lead to other pods, is usually a collision, and requires
//! `force`.

use std::{collections::BTreeSet, path::Path};

use copepod_api::{
    Key, Object, Status, StatusResult,
    compose::PROJECT_LABEL,
    json::{at, text_at},
    projects::{APPLIED_BY, ApplySetName, ObjectOwner},
    releases::{APPLY_SET, NOT_RECORDED, VARIABLES_PREFIX},
    resource::{NAMESPACES, SERVICES},
    stops::STOP_ORDER_FINALIZER,
};
use serde_json::{Value, json};

use super::apply_sets;
use crate::{has_template, holds_data};

/// Marks a manifest from a backup, which returns to the project that it states. Other manifests cannot choose their
/// project, because people copy the output of `get` to create new objects. For the same reason, the value is
/// the `NAMESPACE/NAME` that the object had. The annotation is not stored.
pub const FROM_BACKUP_ANNOTATION: &str = "copepod.io/from-backup";

/// Describes the owner of an object that records no project.
const NO_PROJECT: &str = "a separate manifest";

/// The effect of a manifest on an object that may be another project's.
pub enum ForeignWrite {
    Refused(Status),
    /// The object joins the applied project, or is not pruned. The warning always applies.
    Reported(String),
    /// The object stays in its project. The warning applies if the manifest changes it.
    Edited(String),
}

/// What a transaction says about the origin of its manifests.
pub struct ApplyOrigin<'a> {
    pub set: Option<&'a str>,
    /// The paths that the members of the set record, so that `delete -f` recognises them.
    pub set_source: Option<&'a str>,
    /// The project that objects without an apply set join.
    pub project: Option<&'a str>,
    /// The paths of the files, separated by commas.
    pub source: &'a str,
    pub force: bool,
}

impl ApplyOrigin<'_> {
    /// Records the object's project in its manifest. An object leaves its apply set only for another one.
    pub fn mark(&self, key: &Key, manifest: &mut Value, live: Option<&Object>) {
        let keeps_owner = self.set.is_none() && owner_in_backup(manifest).is_some();
        annotate(manifest, FROM_BACKUP_ANNOTATION, None);
        if keeps_owner {
            return;
        }

        // Variables are not in the files, so whoever prunes by those would delete them.
        let is_variables = key.name().starts_with(VARIABLES_PREFIX);
        let set = self.set.filter(|_| !is_variables).or_else(|| apply_sets::set_of(live?));
        annotate(manifest, APPLY_SET, set);

        let is_of_compose = is_variables || at(manifest, "metadata.labels").get(PROJECT_LABEL).is_some();
        if is_of_compose || key.resource == NAMESPACES {
            annotate(manifest, APPLIED_BY, None);
        } else if let Some((set, source)) = self.set.zip(self.set_source) {
            annotate(manifest, APPLIED_BY, Some(&format!("{}:{source}", ApplySetName::parse(set).project())));
        } else if set.is_some() {
            let member = live.filter(|live| live.meta.annotations.get(APPLY_SET) == set);
            annotate(manifest, APPLIED_BY, member.and_then(|live| live.meta.annotations.get(APPLIED_BY)));
        } else if let Some(project) = self.project {
            annotate(manifest, APPLIED_BY, Some(&format!("{project}:{}", self.source)));
        } else {
            annotate(manifest, APPLIED_BY, live.and_then(|live| live.meta.annotations.get(APPLIED_BY)));
        }
    }

    /// Judges a manifest that is marked. Returns `None` if it affects no other project.
    pub fn judge(&self, live: &Object, manifest: &Value) -> Option<ForeignWrite> {
        // The apply would succeed, and the object would disappear afterwards.
        if live.meta.is_terminating() && live.meta.finalizers().iter().any(|name| name == STOP_ORDER_FINALIZER) {
            return Some(ForeignWrite::Refused(Status::new(409, "BeingDeleted", "its project is still being deleted")));
        }

        // Projects often share their Namespace.
        if live.key.resource == NAMESPACES {
            return None;
        }

        let live_set = apply_sets::set_of(live);
        let previous =
            ObjectOwner::new(live.meta.labels.get(PROJECT_LABEL), live_set, live.meta.annotations.get(APPLIED_BY));
        let next = ObjectOwner::of_manifest(manifest);
        let object = format!("{}/{}", text_at(manifest, "kind").to_lowercase(), live.key.name());

        let is_same_set = self.set.zip(live_set).is_some_and(|(own, live)| set_path(own) == set_path(live));
        let is_redirected =
            live.key.resource == SERVICES && at(live.value(), "spec.selector") != at(manifest, "spec.selector");

        let is_collision = match (&previous, &next) {
            (Some(ObjectOwner::Compose(previous)), Some(ObjectOwner::Compose(next))) if previous == next => {
                return None;
            }
            // Compose projects may share a volume by giving it the same name.
            (Some(ObjectOwner::Compose(_)), Some(ObjectOwner::Compose(_))) => !holds_data(&live.key.resource),
            _ if is_same_set => return None,
            (Some(ObjectOwner::Compose(_)), _) => !holds_data(&live.key.resource),
            (Some(owner), Some(next)) if owner == next => {
                if self.is_within(owner) || self.continues_from_clone(owner) {
                    return None;
                }
                return Some(ForeignWrite::Edited(format!("this changes {object}, which belongs to {owner}")));
            }
            (Some(ObjectOwner::Set(_)), _) => is_redirected,
            (_, Some(ObjectOwner::Compose(_))) if is_redirected => true,
            (Some(previous), Some(next)) if previous.project() != next.project() => false,
            _ => return None,
        };

        let previous = previous.map_or(NO_PROJECT.to_owned(), |owner| owner.to_string());
        if is_collision && !self.force {
            return Some(ForeignWrite::Refused(Status::new(409, "OtherProject", format!("it belongs to {previous}"))));
        }

        let next = next.map_or(NO_PROJECT.to_owned(), |owner| owner.to_string());
        Some(ForeignWrite::Reported(format!("{object} moves from {previous} to {next}")))
    }

    /// Returns whether this is a release of the owner's project, from the same directory of another checkout.
    fn continues_from_clone(&self, owner: &ObjectOwner) -> bool {
        let ObjectOwner::Set(set) = owner else { return false };
        let directory = without_checkout(set_path(set));
        self.project == Some(owner.project().as_str())
            && self
                .source
                .split(',')
                .all(|path| Path::new(path).is_relative() && without_checkout(Path::new(path)).starts_with(directory))
    }

    /// Returns whether the files are where the owner's files were.
    fn is_within(&self, owner: &ObjectOwner) -> bool {
        match owner {
            ObjectOwner::Set(set) => self.source.split(',').any(|path| Path::new(path).starts_with(set_path(set))),
            ObjectOwner::Files { source, .. } => source == self.source,
            ObjectOwner::Compose(_) => false,
        }
    }
}

/// Returns the project that manifests from a backup return to. Fails if they include another application, because a
/// rollback of their release would change both. The client then applies them without a release.
pub fn restored_project<'a>(manifests: impl Iterator<Item = (Key, &'a Value)>) -> StatusResult<Option<String>> {
    let mut projects = BTreeSet::new();
    for (key, manifest) in manifests {
        let project = owner_in_backup(manifest).map(|owner| owner.project());
        if project.is_some() || has_template(&key.resource) {
            projects.insert(project);
        }
    }

    if projects.len() > 1 {
        let why = "the objects return to several projects, whose next applies record their releases";
        return Err(Status::new(403, NOT_RECORDED, why));
    }
    Ok(projects.pop_first().flatten())
}

fn owner_in_backup(manifest: &Value) -> Option<ObjectOwner> {
    let place = format!("{}/{}", text_at(manifest, "metadata.namespace"), text_at(manifest, "metadata.name"));
    ObjectOwner::of_manifest(manifest).filter(|_| at(manifest, "metadata.annotations")[FROM_BACKUP_ANNOTATION] == place)
}

/// Removes the folder of the checkout, with which a relative path begins.
fn without_checkout(path: &Path) -> &Path {
    let mut components = path.components();
    if path.is_relative() {
        components.next();
    }
    components.as_path()
}

fn set_path(set: &str) -> &Path {
    ApplySetName::parse(set).path()
}

/// Sets or removes an annotation. Malformed metadata stays as it is, so that validation reports it.
fn annotate(manifest: &mut Value, name: &str, value: Option<&str>) {
    let Some(Value::Object(metadata)) = manifest.get_mut("metadata") else { return };
    if value.is_some() && metadata.get("annotations").is_none_or(Value::is_null) {
        metadata.insert("annotations".to_owned(), json!({}));
    }

    let Some(Value::Object(annotations)) = metadata.get_mut("annotations") else { return };
    match value {
        Some(value) => annotations.insert(name.to_owned(), value.into()),
        None => annotations.remove(name),
    };
}

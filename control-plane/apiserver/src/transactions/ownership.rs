//! Decides whether an apply may write an object of another project, and how that is reported.
//!
//! An object belongs to the Compose project of its label, or else to its apply set. People move manifests between
//! directories, so a new apply set is only reported. A name in Compose that another project uses, or a Service that
//! would lead to other pods, is usually a collision, and requires `force`.

use std::{fmt, path::Path};

use copepod_api::{
    Object, Status,
    compose::PROJECT_LABEL,
    json::text_at,
    resource::{NAMESPACES, SERVICES},
};
use copepod_history::APPLY_SET;
use copepod_releases::holds_data;
use serde_json::Value;

use super::apply_sets;

/// The effect of a manifest on an object that may be another project's.
pub enum ForeignWrite {
    Refused(Status),
    /// The object joins the applied project, with this warning.
    Moved(String),
    /// The object stays in its project. The warning applies if the manifest changes it.
    Edited(String),
}

/// What a transaction says about the origin of its manifests.
pub struct ApplyOrigin<'a> {
    pub set: Option<&'a str>,
    /// The paths of the files, separated by commas.
    pub source: &'a str,
    pub force: bool,
}

impl ApplyOrigin<'_> {
    /// Returns `None` if the manifest affects no other project.
    pub fn judge(&self, live: &Object, manifest: &Value) -> Option<ForeignWrite> {
        let live_label = live.meta.labels.get(PROJECT_LABEL);
        let label = manifest["metadata"]["labels"][PROJECT_LABEL].as_str();
        let is_same_project = match (live_label, label) {
            (Some(live_label), Some(label)) => live_label == label,
            _ => self.set.is_some() && self.set.map(set_name) == live.meta.annotations.get(APPLY_SET).map(set_name),
        };
        // Projects often share their Namespace.
        if is_same_project || live.key.resource == NAMESPACES {
            return None;
        }

        let previous = ObjectOwner::of(live_label, apply_sets::set_of(live));
        let next = ObjectOwner::of(label, self.set);
        let is_redirected =
            live.key.resource == SERVICES && live.value()["spec"]["selector"] != manifest["spec"]["selector"];
        let object = format!("{}/{}", text_at(manifest, "kind").to_lowercase(), live.key.name());

        let is_collision = match (previous, next) {
            // Compose projects may share a volume by giving it the same name.
            (ObjectOwner::Compose(_), _) => !holds_data(&live.key.resource),
            (ObjectOwner::Set(set), ObjectOwner::Unknown) => {
                if self.source.split(',').any(|path| Path::new(path).starts_with(set)) {
                    return None;
                }
                return Some(ForeignWrite::Edited(format!("this changes {object}, which belongs to {previous}")));
            }
            (ObjectOwner::Set(_), _) => is_redirected,
            (ObjectOwner::Unknown, ObjectOwner::Compose(_)) if is_redirected => true,
            (ObjectOwner::Unknown, _) => return None,
        };

        if is_collision && !self.force {
            return Some(ForeignWrite::Refused(Status::new(409, "OtherProject", format!("it belongs to {previous}"))));
        }
        Some(ForeignWrite::Moved(format!("{object} moves from {previous} to {next}")))
    }
}

#[derive(Clone, Copy)]
enum ObjectOwner<'a> {
    Compose(&'a str),
    Set(&'a str),
    Unknown,
}

impl<'a> ObjectOwner<'a> {
    fn of(label: Option<&'a str>, set: Option<&'a str>) -> Self {
        match (label, set) {
            (Some(project), _) => ObjectOwner::Compose(project),
            (None, Some(set)) => ObjectOwner::Set(set_name(set)),
            (None, None) => ObjectOwner::Unknown,
        }
    }
}

impl fmt::Display for ObjectOwner<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObjectOwner::Compose(project) => write!(formatter, "the Compose project {project}"),
            ObjectOwner::Set(name) => write!(formatter, "the project {name}"),
            ObjectOwner::Unknown => write!(formatter, "a separate manifest"),
        }
    }
}

/// Returns the part of an apply set that identifies its project, without the namespace and the mark for `-R`.
fn set_name(set: &str) -> &str {
    set.split_once(':').map_or(set, |(_, name)| name).trim_end_matches("/**")
}

//! Projects: which one an object belongs to, and how apply sets are named.
//!
//! An object belongs to the Compose project of its label, or else to the project of its apply set. An object that was
//! applied from a single file or standard input is in no apply set, so that nothing prunes it. `APPLIED_BY` records its
//! project instead.

use std::{fmt, path::Path};

use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{Object, compose::PROJECT_LABEL, hex, json::at, releases::APPLY_SET, validation::names};

/// The annotation `PROJECT:SOURCE` of an object without an apply set. The source lists the files, separated by commas.
/// A member of an apply set has it too if the name of the set does not show the source.
pub const APPLIED_BY: &str = "copepod.io/applied-by";

/// The annotations that record an object's project. They differ between checkouts, and are no change of the object.
pub const OWNER_ANNOTATIONS: [&str; 2] = [APPLY_SET, APPLIED_BY];

/// Ends the name of the set of a directory that is read with its subdirectories.
pub const RECURSIVE_SUFFIX: &str = "/**";

/// How much of a file's or directory's name the name of its project has.
const NAME_LETTERS_MAX: usize = 40;

/// The name of an apply set without its namespace: a path, or the value of `--set`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplySetName<'a>(pub &'a str);

impl<'a> ApplySetName<'a> {
    /// Parses `NAMESPACE:NAME`.
    pub fn parse(set: &'a str) -> Self {
        ApplySetName(set.split_once(':').map_or(set, |(_, name)| name))
    }

    pub fn is_recursive(self) -> bool {
        self.0.ends_with(RECURSIVE_SUFFIX)
    }

    pub fn path(self) -> &'a Path {
        Path::new(self.stem())
    }

    /// Returns the name of the set's project. A path that is no valid name gets a hash, so that two paths stay apart.
    pub fn project(self) -> String {
        if let Some(project) = self.plain_project() {
            return project;
        }

        let name = self.stem();
        let last = name.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        let letters: String = last.chars().filter(char::is_ascii_alphanumeric).take(NAME_LETTERS_MAX).collect();
        format!("{letters}-{}", hex(&Sha256::digest(name)[..3])).trim_start_matches('-').to_owned()
    }

    /// Returns the name of the set's project if it needs no hash.
    pub fn plain_project(self) -> Option<String> {
        let joined = self.stem().replacen('/', "-", 1);
        names::dns_label(&joined).is_ok().then_some(joined)
    }

    fn stem(self) -> &'a str {
        self.0.trim_end_matches(RECURSIVE_SUFFIX)
    }
}

/// What an object records about its project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectOwner {
    Compose(String),
    /// The apply set, as `NAMESPACE:NAME`.
    Set(String),
    Files {
        project: String,
        source: String,
    },
}

impl ObjectOwner {
    pub fn new(label: Option<&str>, set: Option<&str>, applied_by: Option<&str>) -> Option<ObjectOwner> {
        if let Some(project) = label {
            return Some(ObjectOwner::Compose(project.to_owned()));
        }
        if let Some(set) = set {
            return Some(ObjectOwner::Set(set.to_owned()));
        }

        let (project, source) = applied_by?.split_once(':')?;
        Some(ObjectOwner::Files { project: project.to_owned(), source: source.to_owned() })
    }

    pub fn of(object: &Object) -> Option<ObjectOwner> {
        let annotations = &object.meta.annotations;
        ObjectOwner::new(object.meta.labels.get(PROJECT_LABEL), annotations.get(APPLY_SET), annotations.get(APPLIED_BY))
    }

    pub fn of_manifest(manifest: &Value) -> Option<ObjectOwner> {
        let label = at(manifest, "metadata.labels")[PROJECT_LABEL].as_str();
        let annotations = at(manifest, "metadata.annotations");
        ObjectOwner::new(label, annotations[APPLY_SET].as_str(), annotations[APPLIED_BY].as_str())
    }

    /// Returns the name under which the project's releases are listed.
    pub fn project(&self) -> String {
        match self {
            ObjectOwner::Compose(project) | ObjectOwner::Files { project, .. } => project.clone(),
            ObjectOwner::Set(set) => ApplySetName::parse(set).project(),
        }
    }
}

impl fmt::Display for ObjectOwner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObjectOwner::Compose(project) => write!(formatter, "the Compose project {project}"),
            ObjectOwner::Set(set) => write!(formatter, "the project {}", ApplySetName::parse(set).stem()),
            // The name of such a project has a hash, so its first file says more. Standard input has no file.
            ObjectOwner::Files { project, source } => match source.split(',').next() {
                None | Some("" | "-") => write!(formatter, "the project {project}"),
                Some(file) => write!(formatter, "the project of {file}"),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_apply_set_has_a_project_of_its_own() {
        let project = |set| ApplySetName::parse(set).project();
        assert_eq!(["a:shop", "a:shop/k8s/**"].map(project), ["shop", "shop-k8s"]);

        let projects = ["a:/srv/one/app", "a:/srv/two/app", "a:Café", "a:/"].map(project);
        assert!(projects.iter().all(|project| names::dns_label(project).is_ok()), "{projects:?}");
        assert!(projects[0].starts_with("app-") && projects[0] != projects[1]);
    }
}

//! What a command has read of the user's machine.

use crate::{compose::ProjectInput, manifest::ObjectManifest, paths::SourcePaths};

#[derive(Clone, Default)]
pub struct ProjectCheckout {
    /// The values of `-f`, or the working directory for a command without that flag.
    pub paths: SourcePaths,
    pub compose: Vec<ProjectInput>,
    /// The objects of all files other than Compose files.
    pub manifests: Vec<ObjectManifest>,
}

impl ProjectCheckout {
    /// Returns a checkout that consists of one Compose project, and has no paths.
    pub fn of_compose(project: ProjectInput) -> ProjectCheckout {
        ProjectCheckout { compose: vec![project], ..ProjectCheckout::default() }
    }
}

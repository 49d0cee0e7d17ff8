//! Decides which project a command means.
//!
//! Every command calls [`identify`], which tries one list of rules in order. Commands differ only in their clues: those
//! with `-f` have manifests, and the others have a name or the working directory.

mod clones;
pub(crate) mod evidence;
mod files;
mod previews;
mod residents;
pub(crate) mod sets;

use copepod_api::projects::{ApplySetName, ObjectOwner};
use copepod_compose::project_label;
pub use residents::moved_projects;

use self::sets::ContinuedSet;
use crate::{
    Decided, checkout::ProjectCheckout, compose::ProjectInput, facts::ProjectFacts, manifest::ObjectManifest,
    paths::SourcePaths,
};

type IdentityRule = fn(&ProjectClues<'_>, &ProjectFacts) -> Decided<Option<ProjectIdentity>>;

/// The first rule with a result decides.
const RULES: [IdentityRule; 9] = [
    // The user has named a project, or one of its workloads.
    residents::of_name,
    // A Compose file is named after its folder, and a clone in another folder has applied it.
    clones::of_clone,
    // The same in a preview, which has the data of that clone's project, but none of its releases.
    previews::of_parent,
    // A Compose file states its project.
    of_compose_file,
    // The set of another path owns these manifests as a whole.
    of_owning_set,
    // `--set` or the directory of the manifests states an apply set.
    of_stated_set,
    // Single files continue the project of their objects or of their directory, or else start one.
    files::of_single_files,
    // Objects record a path in the working directory.
    residents::of_working_directory,
    // The namespace has only one project.
    residents::of_namespace,
];

/// What a command knows about its project.
#[derive(Clone, Copy)]
pub struct ProjectClues<'a> {
    pub usage: ProjectUse,
    pub namespace: &'a str,
    /// The operand or `--project-name` of a command without `-f`.
    pub name: Option<&'a str>,
    /// The value of `--set`.
    pub set: Option<&'a str>,
    pub paths: &'a SourcePaths,
    pub compose: Option<&'a ProjectInput>,
    pub manifests: &'a [ObjectManifest],
}

/// What a command does with its project.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProjectUse {
    Apply {
        prunes: bool,
    },
    /// It lists or restores releases, which a project without workloads has too.
    Releases,
    /// It stores variables, which it may do before the first apply.
    SetVariables,
    /// It reads or removes variables, or reads logs.
    Existing,
    /// It lists, stops or starts workloads. Only a name or the working directory selects their project.
    Services,
}

pub struct ProjectIdentity {
    /// The name under which the project's releases are stored.
    pub project: String,
    pub basis: ProjectBasis,
    /// Reports that variables are stored for a new project, although another one has a workload of that name.
    doubt: Option<String>,
}

/// Why a project was chosen.
pub enum ProjectBasis {
    /// A name, a Compose file or a path gives its name. It may not exist yet.
    Stated,
    /// It was applied from another checkout of the repository, under this Compose name.
    Clone(String),
    /// Its objects record these files.
    RecordedPath,
    /// Only the names of the objects suggest it.
    Objects(ObjectOwner),
    /// The names of the objects and the shape of the path suggest this apply set.
    Set(ContinuedSet),
    /// Nothing matches, and it is the only project of its kind in the namespace.
    Only,
}

/// Returns `None` if the command has no project, and can do without one.
pub fn identify(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    if clues.compose.is_some() {
        // Asked now, this costs no round trip of its own.
        let _ = facts.preview_host(clues.namespace);
    }

    for rule in RULES {
        if let Some(identity) = rule(clues, facts)? {
            return Ok(Some(identity));
        }
    }
    Ok(None)
}

impl<'a> ProjectClues<'a> {
    pub fn new(usage: ProjectUse, namespace: &'a str, checkout: &'a ProjectCheckout) -> ProjectClues<'a> {
        let ProjectCheckout { paths, compose, manifests } = checkout;
        ProjectClues { usage, namespace, name: None, set: None, paths, compose: compose.first(), manifests }
    }

    /// Returns the apply set that the command line of an apply states.
    fn stated_set(&self) -> Option<String> {
        let ProjectUse::Apply { prunes } = self.usage else { return None };
        self.paths.apply_set(self.set, prunes, self.namespace)
    }
}

impl ProjectIdentity {
    fn new(project: String, basis: ProjectBasis) -> ProjectIdentity {
        ProjectIdentity { project, basis, doubt: None }
    }

    /// Returns the line that reports a choice which the user may not expect.
    pub fn notice(&self) -> Option<String> {
        let project = &self.project;
        let owner = match &self.basis {
            ProjectBasis::Stated | ProjectBasis::RecordedPath | ProjectBasis::Only => {
                return self.doubt.as_ref().map(|doubt| format!("warning: {doubt}"));
            }
            ProjectBasis::Clone(_) => {
                return Some(format!(
                    "continuing the Compose project {project}, which was applied from another checkout of this \
                     repository; `name:` in the Compose file selects another project"
                ));
            }
            ProjectBasis::Objects(owner) => owner.clone(),
            ProjectBasis::Set(continued) => ObjectOwner::Set(continued.set.clone()),
        };
        Some(format!("continuing {owner}, which owns these objects; --set NAME selects another project"))
    }
}

fn of_compose_file(clues: &ProjectClues<'_>, _: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    Ok(clues.compose.map(|here| ProjectIdentity::new(project_label(&here.recording.name), ProjectBasis::Stated)))
}

fn of_owning_set(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    let Some(derived) = clues.stated_set().filter(|_| clues.set.is_none() && facts.limits.is_some()) else {
        return Ok(None);
    };

    let continued = ContinuedSet::find(clues, &derived, facts)?;
    Ok(continued.map(|it| ProjectIdentity::new(ApplySetName::parse(&it.set).project(), ProjectBasis::Set(it))))
}

fn of_stated_set(clues: &ProjectClues<'_>, _: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    Ok(clues.stated_set().map(|set| ProjectIdentity::new(ApplySetName::parse(&set).project(), ProjectBasis::Stated)))
}

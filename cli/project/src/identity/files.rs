//! Chooses the project for manifests without an apply set: single files, several sources, URLs and standard input.
//!
//! They continue the project of their objects, or else that of their directory. Otherwise they start a project that is
//! named after their path. They never join an apply set, so a Secret that was applied once from an uncommitted file
//! survives the `--prune` of a checkout without that file.

use std::path::Path;

use copepod_api::{
    projects::{ApplySetName, ObjectOwner},
    releases::ReleaseHistory,
};

use super::{
    ProjectBasis, ProjectClues, ProjectIdentity,
    evidence::{PathEvidence, RepositoryEvidence, covers, identifying},
};
use crate::{
    Decided,
    facts::{LiveOwner, ProjectFacts, ProjectHistories},
    manifest,
    paths::{applied_paths, in_repository, includes, is_pipe, project_of_source, split_source},
};

/// How many objects are asked for their project. Each costs a request, and the server reports all that move.
const EXAMINED_MAX: usize = 64;

/// Returns `None` if these manifests cannot be a release, which is all that such a project consists of.
pub(super) fn of_single_files(clues: &ProjectClues<'_>, facts: &ProjectFacts) -> Decided<Option<ProjectIdentity>> {
    let manifests = clues.manifests;
    let Some(histories) = manifest::histories(manifests, facts)? else { return Ok(None) };
    if let Some(project) = manifests.iter().find_map(|manifest| manifest.compose_project.as_ref()) {
        return Ok(Some(ProjectIdentity::new(ApplySetName(project).project(), ProjectBasis::Stated)));
    }

    let mut examined = identifying(manifests, |it| &it.kind.plural);
    examined.truncate(EXAMINED_MAX);
    let live: Vec<LiveOwner> =
        facts.owners.get_all(examined.iter().map(|it| it.address()))?.into_iter().cloned().collect();
    let is_covered = |project: &str| {
        histories.get(project).and_then(ReleaseHistory::live).is_some_and(|live| covers(manifests, live))
    };

    // A pipe has no path, so an object gives the name. One that exists may have given it to another application.
    let source = &clues.paths.name();
    let first_new = live.iter().position(|owner| *owner == LiveOwner::Absent).unwrap_or(0);
    let derived = match examined.get(first_new) {
        Some(object) if split_source(source).iter().any(|path| is_pipe(path)) => {
            ApplySetName(&format!("stdin/{}", object.name)).project()
        }
        _ => project_of_source(source),
    };

    if let Some(owner) = continued_owner(&live, source, &is_covered) {
        let is_guessed = owner.project() != derived && !is_source_of(owner, source);
        let basis = if is_guessed { ProjectBasis::Objects(owner.clone()) } else { ProjectBasis::RecordedPath };
        return Ok(Some(ProjectIdentity::new(owner.project(), basis)));
    }
    Ok(Some(match of_directory(source, clues.paths.directory.as_deref(), histories, facts)? {
        Some(project) => ProjectIdentity::new(project, ProjectBasis::RecordedPath),
        None => ProjectIdentity::new(derived, ProjectBasis::Stated),
    }))
}

/// Returns the owner whose project continues: the one that was applied from these files, or the only one, if the
/// manifests are a part of its project or an extension of it. Two applications that merely both have a `db` are neither.
fn continued_owner<'a>(
    live: &'a [LiveOwner],
    source: &str,
    is_covered: &dyn Fn(&str) -> bool,
) -> Option<&'a ObjectOwner> {
    let mut owners = live.iter().filter_map(LiveOwner::owner).filter(|it| !matches!(it, ObjectOwner::Compose(_)));
    if let Some(owner) = owners.clone().find(|owner| is_source_of(owner, source)) {
        return Some(owner);
    }

    let first = owners.next()?;
    let project = first.project();
    let mut existing = live.iter().filter(|it| **it != LiveOwner::Absent);
    let is_only_owner = existing.all(|it| it.owner().is_some_and(|owner| owner.project() == project));
    let is_part = !live.contains(&LiveOwner::Absent);
    (is_only_owner && (is_part || is_covered(&project))).then_some(first)
}

/// Returns whether an owner was applied from all files of `source`.
fn is_source_of(owner: &ObjectOwner, source: &str) -> bool {
    let applied = applied_paths(owner);
    split_source(source)
        .iter()
        .all(|path| !is_pipe(path) && applied.iter().any(|outer| includes(ApplySetName(outer), ApplySetName(path))))
}

/// Returns the project of a directory whose apply would read these files, in this checkout or in a clone.
fn of_directory(
    source: &str,
    directory: Option<&Path>,
    histories: &ProjectHistories,
    facts: &ProjectFacts,
) -> Decided<Option<String>> {
    let first = split_source(source).into_iter().next().unwrap_or_default();
    let ancestors = Path::new(&first).ancestors().skip(1).filter_map(Path::to_str);
    let by_path: Vec<String> = ancestors.map(|ancestor| ApplySetName(ancestor).project()).collect();

    let evidence = RepositoryEvidence::read(directory, Some(histories), facts)?;
    for (project, history) in histories.iter().filter(|(_, history)| !history.is_of_single_files()) {
        let is_clone = evidence.of(project) == PathEvidence::SameRepository;
        let Some(live) = history.live().filter(|_| is_clone || by_path.contains(project)) else { continue };

        // Only the manifests show the directory, and whether it was applied with -R.
        let manifests = facts.content(live)?.into_iter().flat_map(|content| &content.manifests);
        let mut own = manifests.filter_map(ObjectOwner::of_manifest).filter(|it| it.project() == *project);
        if own.any(|owner| is_source_of(&owner, source) || is_clone && is_source_in_clone(&owner, source)) {
            return Ok(Some(project.clone()));
        }
    }
    Ok(None)
}

/// Does the same as `is_source_of`, but ignores the names of the checkouts.
fn is_source_in_clone(owner: &ObjectOwner, source: &str) -> bool {
    let applied: Vec<String> = applied_paths(owner).iter().filter_map(|path| in_repository(path)).collect();
    split_source(source).iter().map(|path| in_repository(path)).all(|path| {
        path.is_some_and(|path| applied.iter().any(|outer| includes(ApplySetName(outer), ApplySetName(&path))))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `new`, `unowned`, `PROJECT:SOURCE` or the path of a set.
    fn owner(word: &str) -> LiveOwner {
        match word {
            "new" => LiveOwner::Absent,
            "unowned" => LiveOwner::Nobody,
            _ => LiveOwner::Project(
                ObjectOwner::new(None, None, Some(word)).unwrap_or(ObjectOwner::Set(format!("prod:{word}"))),
            ),
        }
    }

    #[test]
    fn files_continue_the_project_that_they_are_a_part_or_an_extension_of() {
        for (case, source, workloads, is_covered, expected) in [
            ("a file of a directory", "shop/k8s/web.yaml", "new shop/k8s", false, Some("shop-k8s")),
            ("a directory with a comma", r"/a\,b/web.yaml", r"new web:/a\,b", false, Some("web")),
            ("a file of a clone", "copy/k8s/web.yaml", "shop/k8s", false, Some("shop-k8s")),
            ("one of two files", "/a.yaml", "both:/a.yaml,/b.yaml new", false, Some("both")),
            ("a pipe with a new workload", "-", "new blog:-", true, Some("blog")),
            ("another piped application with a db", "-", "new blog:-", false, None),
            ("another application with a db", "/wiki.yaml", "new blog:/blog.yaml", false, None),
            ("the files of two projects", "/a.yaml,/b.yaml", "a:/a.yaml b:/b.yaml", true, None),
            ("a workload that no release could restore", "-", "blog:- unowned", true, None),
        ] {
            let live: Vec<LiveOwner> = workloads.split(' ').map(owner).collect();
            let project = continued_owner(&live, source, &|_| is_covered).map(ObjectOwner::project);
            assert_eq!(project.as_deref(), expected, "{case}");
        }
    }
}

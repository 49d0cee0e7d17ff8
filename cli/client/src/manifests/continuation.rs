//! Decides whether manifests are the files of an existing project that has another name.
//!
//! An apply set is named after a path, which differs in a clone, or by `--set`, which a teammate may omit. Following
//! whichever set owns one of the objects would be wrong: two applications may both have a `db`, and a manifest may have
//! moved to a new directory. So the manifests must match the project as a whole.

use std::path::Path;

use copepod_api::projects::ApplySetName;

/// Paths are listed up to this length, which is what the server accepts as the name of a source.
pub const SOURCE_BYTES_MAX: usize = 400;

/// How the objects of some manifests relate to the members of an apply set.
#[derive(Clone, Copy, Default)]
pub struct MemberCounts {
    pub shared: usize,
    /// Members that the manifests do not have.
    pub missing: usize,
    /// Objects that only the manifests have.
    pub added: usize,
}

/// What this machine shows about the path from which a project was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathEvidence {
    /// This checkout has a commit that the project has released.
    SameRepository,
    /// This checkout has its complete history, and that commit is not in it.
    OtherRepository,
    /// The project's directory does not exist here, so it was renamed or is on another machine.
    Gone,
    Unknown,
}

/// How manifests relate to the project that owns their objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProjectMatch {
    Separate,
    /// They may be only a part of it, so they must not prune it.
    Part,
    /// They are its directory under another path.
    Complete,
}

#[derive(Default)]
pub struct SetOverlap {
    pub objects: MemberCounts,
    pub workloads: MemberCounts,
}

impl SetOverlap {
    /// Decides whether manifests whose path gives the set `derived` continue the set `owner`.
    pub fn judge(&self, derived: ApplySetName, owner: ApplySetName, evidence: PathEvidence) -> ProjectMatch {
        if is_same_checkout(derived, owner) {
            return ProjectMatch::Separate;
        }

        let is_same_place = in_repository(derived.0).is_some() && in_repository(derived.0) == in_repository(owner.0);
        if is_same_place && evidence == PathEvidence::SameRepository {
            return ProjectMatch::Complete;
        }

        let MemberCounts { shared, missing, added } = self.significant();
        let is_renamed = evidence == PathEvidence::Gone && derived.path().is_absolute();
        let is_similar =
            is_same_place || is_renamed || is_path(owner) && derived.path().file_name() == owner.path().file_name();
        let continues = if is_similar {
            shared > missing && (missing == 0 || added == 0)
        } else {
            shared > 0 && missing == 0 && self.objects.shared > self.objects.missing
        };

        // Outside Git, nothing distinguishes a moved directory from another application with the same workloads.
        let may_be_clone = in_repository(owner.0).is_some()
            && matches!(evidence, PathEvidence::SameRepository | PathEvidence::Unknown);
        if !continues {
            ProjectMatch::Separate
        } else if is_similar && derived.is_recursive() == owner.is_recursive() && may_be_clone {
            ProjectMatch::Complete
        } else {
            ProjectMatch::Part
        }
    }

    /// Decides whether manifests are those of a set that records no path, so that `delete -f` may delete them.
    pub fn matches_without_path(&self, evidence: PathEvidence) -> bool {
        let MemberCounts { shared, missing, added } = self.significant();
        let is_part = shared > 0 && added == 0;
        match evidence {
            PathEvidence::SameRepository => is_part,
            PathEvidence::OtherRepository => false,
            PathEvidence::Gone | PathEvidence::Unknown => is_part && missing == 0,
        }
    }

    /// Workloads identify a project best, because the names of ConfigMaps and Jobs often change with each version.
    fn significant(&self) -> MemberCounts {
        let MemberCounts { shared, missing, added } = self.workloads;
        if shared + missing + added > 0 { self.workloads } else { self.objects }
    }
}

/// Returns whether applying the path `outer` also reads the path `inner`.
pub fn includes(outer: ApplySetName, inner: ApplySetName) -> bool {
    let inner = inner.path();
    if outer.is_recursive() {
        return inner.starts_with(outer.path());
    }

    inner == outer.path() || is_manifest(inner) && inner.parent() == Some(outer.path())
}

/// Returns whether two paths have a file in common.
pub fn overlaps(one: ApplySetName, other: ApplySetName) -> bool {
    includes(one, other) || includes(other, one)
}

pub fn is_manifest(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "yaml" || end == "yml" || end == "json")
}

/// Returns the name of a source with these paths. Commas separate them, so a comma within a path is escaped.
pub fn join_source(paths: &[String]) -> String {
    let escaped: Vec<String> = paths.iter().map(|path| path.replace('\\', r"\\").replace(',', r"\,")).collect();
    escaped.join(",")
}

/// Returns the paths that `join_source` has joined.
pub fn split_source(source: &str) -> Vec<String> {
    let mut paths = Vec::new();
    let mut path = String::new();
    let mut characters = source.chars();
    while let Some(character) = characters.next() {
        match character {
            ',' => paths.push(std::mem::take(&mut path)),
            '\\' => path.extend(characters.next()),
            _ => path.push(character),
        }
    }

    paths.push(path);
    paths
}

/// Returns the project that is named after a source. For a directory, that is the project of its apply set.
pub fn project_of_source(source: &str) -> String {
    ApplySetName(&split_source(source).join(",")).project()
}

/// Returns whether the name of a source lists all of its files. Standard input and pipes have no path.
pub fn lists_paths(source: &str) -> bool {
    let may_be_cut = source.len() + size_of::<char>() > SOURCE_BYTES_MAX;
    !may_be_cut && !split_source(source).iter().any(|path| is_pipe(path))
}

pub fn is_pipe(path: &str) -> bool {
    ["-", "/dev/stdin"].contains(&path) || path.starts_with("/dev/fd/") || path.starts_with("/proc/")
}

/// Returns a path as it is in every clone. A path in a repository is relative, and starts with the checkout's name.
pub fn in_repository(path: &str) -> Option<String> {
    let (checkout, within) = path.split_at(path.find('/').unwrap_or(path.len()));
    let is_absolute = checkout.is_empty() || checkout.ends_with(':');
    (!is_absolute && !is_pipe(path)).then(|| format!("checkout{within}"))
}

/// Returns whether a set's name is a path, unlike a name from `--set` or that of a repository's top directory.
pub fn is_path(set: ApplySetName) -> bool {
    set.path().components().count() > 1
}

/// Two paths of one checkout are two projects, between which manifests can move.
fn is_same_checkout(derived: ApplySetName, owner: ApplySetName) -> bool {
    let (own, other) = (derived.path(), owner.path());
    overlaps(derived, owner) || is_path(owner) && other.is_relative() && other.iter().next() == own.iter().next()
}

#[cfg(test)]
mod tests {
    use super::{PathEvidence::*, ProjectMatch::*, *};

    #[test]
    fn only_the_files_of_a_project_continue_it() {
        for (case, derived, owner, [shared, missing, added], evidence, expected) in [
            ("a copy", "copy/deploy", "shop/deploy", [2, 0, 0], Unknown, Complete),
            ("a copy with a new workload", "copy/deploy", "shop/deploy", [1, 0, 1], Unknown, Complete),
            ("a copy without one workload", "copy/deploy", "shop/deploy", [2, 1, 0], Unknown, Complete),
            ("a copy without -R", "copy/deploy", "shop/deploy/**", [2, 1, 0], SameRepository, Part),
            ("a clone with a renamed workload", "copy/deploy", "shop/deploy", [1, 1, 1], SameRepository, Complete),
            ("another directory of a clone", "copy/wiki", "shop/deploy", [1, 1, 1], SameRepository, Separate),
            ("a renamed directory", "/srv/store", "/srv/shop", [2, 1, 0], Gone, Part),
            ("a directory on another machine", "wiki/deploy", "/srv/blog/deploy", [2, 1, 0], Gone, Part),
            ("the same name outside Git", "/srv/wiki/deploy", "/srv/blog/deploy", [2, 1, 0], Unknown, Part),
            ("manifests that moved out", "/srv/workers", "/srv/shop", [2, 1, 0], Unknown, Separate),
            ("no --set", "shop/deploy", "shop", [1, 0, 0], SameRepository, Part),
            ("another repository", "wiki/deploy", "blog/deploy", [2, 1, 0], OtherRepository, Part),
            ("another application with a db and a cache", "wiki/deploy", "blog/deploy", [2, 1, 1], Unknown, Separate),
            ("another application with only a db", "wiki/deploy", "blog/deploy", [1, 1, 0], Unknown, Separate),
            ("a part of a named project", "shop/workers", "shop", [2, 1, 0], Unknown, Separate),
            ("another directory of the repository", "shop/web", "shop/deploy", [1, 0, 0], Unknown, Separate),
            ("a forgotten -R", "/srv/shop", "/srv/shop/**", [1, 0, 0], Unknown, Separate),
            ("one file of a directory", "/srv/shop/web.yaml", "/srv/shop", [1, 0, 0], Unknown, Separate),
        ] {
            let counts = MemberCounts { shared, missing, added };
            let overlap = SetOverlap { objects: counts, workloads: counts };
            assert_eq!(overlap.judge(ApplySetName(derived), ApplySetName(owner), evidence), expected, "{case}");
        }
    }

    #[test]
    fn a_set_without_a_path_is_recognised_by_its_workloads() {
        for (case, [shared, missing, added], evidence, expected) in [
            ("the same workloads", [2, 0, 0], Unknown, true),
            ("a file of its repository", [1, 1, 0], SameRepository, true),
            ("the same names in another repository", [2, 0, 0], OtherRepository, false),
            ("another application with only a db", [1, 1, 0], Unknown, false),
            ("another application of the repository with a db", [1, 0, 1], SameRepository, false),
            ("only a shared ConfigMap", [0, 1, 0], SameRepository, false),
        ] {
            let counts = MemberCounts { shared, missing, added };
            let overlap = SetOverlap { objects: counts, workloads: counts };
            assert_eq!(overlap.matches_without_path(evidence), expected, "{case}");
        }
    }

    #[test]
    fn an_application_does_not_continue_the_project_of_a_shared_config_map() {
        let objects = MemberCounts { shared: 1, missing: 0, added: 1 };
        let overlap = SetOverlap { objects, workloads: MemberCounts { shared: 0, ..objects } };
        assert_eq!(overlap.judge(ApplySetName("wiki/deploy"), ApplySetName("common"), Unknown), Separate);
    }

    #[test]
    fn a_directory_includes_its_subdirectories_only_when_recursive() {
        let includes = |outer, inner| includes(ApplySetName(outer), ApplySetName(inner));
        assert!(includes("shop/**", "shop/db/db.yaml"));
        assert!(includes("shop", "shop/db.yaml"));
        assert!(!includes("shop", "shop/db"));
        assert!(!includes("shop/**", "shop2/db.yaml"));
    }

    #[test]
    fn a_comma_in_a_path_does_not_split_it() {
        let paths = ["/srv/a,b/web.yaml", r"/srv/c\", "/srv/d,-"].map(str::to_owned);
        assert_eq!(split_source(&join_source(&paths)), paths);
        assert!(lists_paths(&join_source(&paths)));
        assert_eq!(project_of_source(&join_source(&paths[2..])), ApplySetName("/srv/d,-").project());
    }
}

//! Decides whether manifests are the files of an existing project that has another name.
//!
//! An apply set is named after a path, which differs in a clone, or by `--set`, which a teammate may omit. Following
//! whichever set owns one of the objects would be wrong: two applications may both have a `db`, and a manifest may have
//! moved to a new directory. So the manifests must match the project as a whole.

use std::path::Path;

/// How the objects of some manifests relate to the members of an apply set.
#[derive(Clone, Copy, Default)]
pub struct MemberCounts {
    pub shared: usize,
    /// Members that the manifests do not have.
    pub missing: usize,
    /// Objects that only the manifests have.
    pub added: usize,
}

#[derive(Default)]
pub struct SetOverlap {
    pub objects: MemberCounts,
    pub workloads: MemberCounts,
}

impl SetOverlap {
    /// Returns whether manifests whose path gives the set `derived` continue the set `owner`.
    pub fn continues(&self, derived: &str, owner: &str) -> bool {
        if is_same_checkout(derived, owner) {
            return false;
        }

        let MemberCounts { shared, missing, added } = self.significant();
        if path_of(derived).file_name() == path_of(owner).file_name() {
            return shared > missing && (missing == 0 || added == 0);
        }
        shared > 0 && missing == 0 && self.objects.shared > self.objects.missing
    }

    /// Returns whether both have the same workloads. A deletion requires this stronger evidence.
    pub fn is_exact(&self) -> bool {
        let counts = self.significant();
        counts.missing == 0 && counts.added == 0
    }

    /// Workloads identify a project best, because the names of ConfigMaps and Jobs often change with each version.
    fn significant(&self) -> MemberCounts {
        let MemberCounts { shared, missing, added } = self.workloads;
        if shared + missing + added > 0 { self.workloads } else { self.objects }
    }
}

/// Returns the name of a set as `--set` takes it.
pub fn name_of(set: &str) -> &str {
    set.split_once(':').map_or(set, |(_, name)| name)
}

/// Returns whether applying the path of the set `outer` also reads the path of `inner`.
pub fn includes(outer: &str, inner: &str) -> bool {
    let inner = path_of(inner);
    if outer.ends_with("/**") {
        return inner.starts_with(path_of(outer));
    }

    inner == path_of(outer) || super::sources::is_manifest(inner) && inner.parent() == Some(path_of(outer))
}

/// Returns whether a set's name is a path, unlike a name from `--set` or that of a repository's top directory.
pub fn is_path(set: &str) -> bool {
    path_of(set).components().count() > 1
}

fn path_of(set: &str) -> &Path {
    Path::new(name_of(set).trim_end_matches("/**"))
}

/// Two paths of one checkout are two projects, between which manifests can move.
fn is_same_checkout(derived: &str, owner: &str) -> bool {
    if includes(derived, owner) || includes(owner, derived) {
        return true;
    }

    // The path of a directory in a repository is relative, and starts with the repository's name.
    is_path(owner) && path_of(owner).is_relative() && path_of(owner).iter().next() == path_of(derived).iter().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_files_of_a_project_continue_it() {
        for (case, derived, owner, [shared, missing, added], expected) in [
            ("a clone", "copy/deploy", "shop/deploy", [2, 0, 0], true),
            ("a clone with a new workload", "copy/deploy", "shop/deploy", [1, 0, 1], true),
            ("a clone without one workload", "copy/deploy", "shop/deploy", [2, 1, 0], true),
            ("no --set", "shop/deploy", "shop", [1, 0, 0], true),
            ("another application with a db and a cache", "wiki/deploy", "blog/deploy", [2, 1, 1], false),
            ("another application with only a db", "wiki/deploy", "blog/deploy", [1, 1, 0], false),
            ("a part of a named project", "shop/workers", "shop", [2, 1, 0], false),
            ("another directory of the repository", "shop/web", "shop/deploy", [1, 0, 0], false),
            ("a forgotten -R", "/srv/shop", "/srv/shop/**", [1, 0, 0], false),
            ("one file of a directory", "/srv/shop/web.yaml", "/srv/shop", [1, 0, 0], false),
        ] {
            let counts = MemberCounts { shared, missing, added };
            let overlap = SetOverlap { objects: counts, workloads: counts };
            assert_eq!(overlap.continues(&format!("prod:{derived}"), &format!("prod:{owner}")), expected, "{case}");
        }
    }

    #[test]
    fn an_application_does_not_continue_the_project_of_a_shared_config_map() {
        let objects = MemberCounts { shared: 1, missing: 0, added: 1 };
        let overlap = SetOverlap { objects, workloads: MemberCounts { shared: 0, ..objects } };
        assert!(!overlap.continues("prod:wiki/deploy", "prod:common"));
    }

    #[test]
    fn a_directory_includes_its_subdirectories_only_when_recursive() {
        assert!(includes("prod:shop/**", "prod:shop/db/db.yaml"));
        assert!(includes("prod:shop", "prod:shop/db.yaml"));
        assert!(!includes("prod:shop", "prod:shop/db"));
        assert!(!includes("prod:shop/**", "prod:shop2/db.yaml"));
    }
}

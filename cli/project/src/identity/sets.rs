//! Decides whether manifests are the files of an existing project that has another name.
//!
//! An apply set is named after a path, which differs in a clone, or by `--set`, which a teammate may omit. Following
//! whichever set owns one of the objects would be wrong: two applications may both have a `db`, and a manifest may have
//! moved to a new directory. So the manifests must match the project as a whole.

use std::collections::BTreeMap;

use copepod_api::projects::ApplySetName;

use super::{
    ProjectClues,
    evidence::{PathEvidence, RepositoryEvidence, WORKLOADS},
};
use crate::{
    Decided,
    facts::{LiveOwner, PathKind, ProjectFacts},
    manifest::{self, ObjectManifest},
    paths::{in_repository, includes, is_path, overlaps},
};

/// An unchanged directory is recognised by any of its objects, so they are read in growing batches.
const BATCH_ENDS: [usize; 3] = [16, 256, usize::MAX];

/// An existing apply set that manifests from another path are the files of.
pub struct ContinuedSet {
    pub set: String,
    pub may_prune: bool,
    has_other_members: bool,
}

/// How the objects of some manifests relate to the members of an apply set.
#[derive(Clone, Copy, Default)]
struct MemberCounts {
    shared: usize,
    /// Members that the manifests do not have.
    missing: usize,
    /// Objects that only the manifests have.
    added: usize,
}

/// How manifests relate to the project that owns their objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProjectMatch {
    Separate,
    /// They may be only a part of it, so they must not prune it.
    Part,
    /// They are its directory under another path.
    Complete,
}

#[derive(Default)]
pub struct SetOverlap {
    objects: MemberCounts,
    workloads: MemberCounts,
}

impl ContinuedSet {
    /// Returns `None` if the manifests are the project of `derived`, the set that their path gives.
    pub(super) fn find(clues: &ProjectClues<'_>, derived: &str, facts: &ProjectFacts) -> Decided<Option<Self>> {
        let derived = ApplySetName::parse(derived);
        let mut owners = Vec::new();
        for end in BATCH_ENDS {
            owners = facts.owners.get_all(clues.manifests.iter().take(end).map(ObjectManifest::address))?;
            if owners.iter().filter_map(|owner| owner.set()).any(|set| includes(derived, ApplySetName::parse(set))) {
                return Ok(None);
            }
        }

        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for set in owners.iter().filter_map(|owner| owner.set()) {
            *sizes.entry(set).or_default() += 1;
        }
        let Some((set, _)) = sizes.into_iter().max_by_key(|(_, size)| *size) else { return Ok(None) };
        let Some(overlap) = SetOverlap::of(clues.manifests, &owners, set, facts)? else { return Ok(None) };

        let owner = ApplySetName::parse(set);
        let histories = manifest::histories(clues.manifests, facts)?;
        let mut evidence =
            RepositoryEvidence::read(clues.paths.directory.as_deref(), histories, facts)?.of(&owner.project());
        if owner.path().is_absolute() && facts.path(owner.path())? == PathKind::Missing {
            evidence = PathEvidence::Gone;
        }

        let may_prune = match overlap.judge(derived, owner, evidence) {
            ProjectMatch::Separate => return Ok(None),
            ProjectMatch::Part => false,
            ProjectMatch::Complete => true,
        };
        Ok(Some(ContinuedSet { set: set.to_owned(), may_prune, has_other_members: overlap.objects.missing > 0 }))
    }

    /// Returns the warning for a `--prune` that cannot be followed.
    pub fn pruning_warning(&self) -> Option<String> {
        if self.may_prune || !self.has_other_members {
            return None;
        }

        let ApplySetName(name) = ApplySetName::parse(&self.set);
        Some(format!(
            "nothing is pruned, because these manifests may be only a part of {name}; to delete its objects that they \
             do not have, pass --set '{name}'"
        ))
    }
}

impl SetOverlap {
    /// Compares manifests with the members of a set. Returns `None` if the user may not find those out.
    pub fn of(
        manifests: &[ObjectManifest],
        owners: &[&LiveOwner],
        set: &str,
        facts: &ProjectFacts,
    ) -> Decided<Option<SetOverlap>> {
        let kept = manifests.iter().map(ObjectManifest::place).collect();
        let Some(pruned) = facts.pruned_members.get((set.to_owned(), kept))? else { return Ok(None) };

        let count = |is_counted: fn(&str) -> bool| {
            let own = manifests.iter().zip(owners).filter(|(manifest, _)| is_counted(&manifest.kind.plural));
            let shared = own.clone().filter(|(_, owner)| owner.set() == Some(set)).count();
            let missing = pruned.iter().filter(|member| is_counted(&member.plural)).count();
            MemberCounts { shared, missing, added: own.count() - shared }
        };

        // Projects often share their Namespace.
        let objects = count(|plural| plural != "namespaces");
        Ok(Some(SetOverlap { objects, workloads: count(|plural| WORKLOADS.contains(&plural)) }))
    }

    /// Decides whether manifests whose path gives the set `derived` continue the set `owner`.
    fn judge(&self, derived: ApplySetName, owner: ApplySetName, evidence: PathEvidence) -> ProjectMatch {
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
}

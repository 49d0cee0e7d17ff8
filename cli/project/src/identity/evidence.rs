//! The evidence that the rules of identity share: Git's history, and the objects that identify a project.

use std::{collections::BTreeMap, path::Path};

use copepod_api::{CollectMap, releases::Release};

use crate::{
    Decided,
    facts::{ProjectFacts, ProjectHistories},
    manifest::ObjectManifest,
};

pub const WORKLOADS: [&str; 4] = ["deployments", "statefulsets", "daemonsets", "cronjobs"];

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

/// What Git says about each project of a namespace, for one checkout.
pub struct RepositoryEvidence(BTreeMap<String, PathEvidence>);

impl RepositoryEvidence {
    /// Looks for each project's commit in the checkout at `directory`. It takes the oldest one, because a newer release
    /// may come from another repository that was mistaken for a clone.
    pub fn read(directory: Option<&Path>, histories: Option<&ProjectHistories>, facts: &ProjectFacts) -> Decided<Self> {
        let mut projects = Vec::new();
        let mut questions = Vec::new();
        for (project, history) in histories.into_iter().flatten() {
            let oldest = history.all().iter().rfind(|release| !release.spec.commit.is_empty());
            if let Some((directory, oldest)) = directory.zip(oldest) {
                projects.push(project.clone());
                questions.push((directory.to_owned(), oldest.spec.commit.clone()));
            }
        }

        let evidence = facts.commits.get_all(questions)?.into_iter().map(|has_commit| match has_commit {
            Some(true) => PathEvidence::SameRepository,
            Some(false) => PathEvidence::OtherRepository,
            None => PathEvidence::Unknown,
        });
        Ok(RepositoryEvidence(projects.into_iter().zip(evidence).collect_map()))
    }

    pub fn of(&self, project: &str) -> PathEvidence {
        self.0.get(project).copied().unwrap_or(PathEvidence::Unknown)
    }
}

/// Returns the items that identify a project: its workloads, or without any, everything but Namespaces.
pub fn identifying<T>(items: &[T], plural: impl Fn(&T) -> &str) -> Vec<&T> {
    let workloads: Vec<&T> = items.iter().filter(|item| WORKLOADS.contains(&plural(item))).collect();
    if workloads.is_empty() {
        return items.iter().filter(|item| plural(item) != "namespaces").collect();
    }
    workloads
}

/// Returns whether the manifests have every object that identifies a release.
pub fn covers(manifests: &[ObjectManifest], release: &Release) -> bool {
    let members = identifying(&release.spec.objects, |member| &member.plural);
    members.iter().all(|member| manifests.iter().any(|it| it.name == member.name && it.kind.plural == member.plural))
}

//! Keeps an older commit from replacing a newer one that was deployed at the same time.
//!
//! A build can take minutes, and the shallow clone of a CI job knows no ancestors. So a command remembers which commits
//! had been released when it began, and a release records the date of its commit. A server refuses a plan if the live
//! release has changed since, and the command then plans again.

use std::{cmp::Ordering, collections::BTreeSet, path::Path};

use copepod_api::releases::Release;
use serde::Deserialize;

use crate::{
    Decided,
    compose::{ProjectInput, recording::ProjectRecording},
    error::reading,
    facts::ProjectFacts,
};

/// How a command has found its checkout and its project, before any build or wait.
#[derive(Clone)]
pub struct DeployStart {
    /// The checkout may move to another commit during the build.
    pub commit: String,
    pub(super) commit_time: Option<i64>,
    released_commits: BTreeSet<String>,
}

impl DeployStart {
    /// Returns `None` outside a Git repository, and if no release can be made.
    pub(super) fn of(project: &ProjectInput, facts: &ProjectFacts) -> Decided<Option<DeployStart>> {
        let (Some(directory), Some(history)) = (project.directory(), &project.stored.history) else { return Ok(None) };

        let commit = facts.heads.get(directory.to_owned())?.clone();
        if commit.is_empty() {
            return Ok(None);
        }

        let commit_time = *facts.commit_times.get((directory.to_owned(), commit.clone()))?;
        let released_commits = history.all().iter().map(|release| release.spec.commit.clone()).collect();
        Ok(Some(DeployStart { commit, commit_time, released_commits }))
    }

    /// Returns whether a release's commit was first released after this command began.
    pub(super) fn is_followed_by(&self, release: &Release) -> bool {
        !self.released_commits.contains(&release.spec.commit)
    }

    /// Returns whether a release has a commit that is newer than this command's, or may be and came in between.
    pub(super) fn is_overtaken_by(&self, release: &Release, directory: &Path, facts: &ProjectFacts) -> Decided<bool> {
        let other = &release.spec.commit;
        if other.is_empty() || *facts.known_ancestors.get((directory.to_owned(), other.clone(), self.commit.clone()))? {
            return Ok(false);
        }

        let came_in_between = self.is_followed_by(release);
        let other_time = commit_time_of(release, facts)?;
        Ok(match other_time.zip(self.commit_time).map(|(other, own)| other.cmp(&own)) {
            Some(Ordering::Less) => false,
            Some(Ordering::Equal) | None => came_in_between,
            // A complete clone can tell whether it has returned to an older commit on purpose.
            Some(Ordering::Greater) => {
                came_in_between || !*facts.missing_ancestors.get((directory.to_owned(), other.clone()))?
            }
        })
    }
}

fn commit_time_of(release: &Release, facts: &ProjectFacts) -> Decided<Option<i64>> {
    let Some(content) = facts.content(release)? else { return Ok(None) };
    let source =
        Option::<ProjectRecording>::deserialize(&content.source).map_err(reading("the source of a release"))?;
    Ok(source.and_then(|source| source.commit_time))
}

//! Guards the code and the services that a checkout is missing only because it is behind the live release.
//!
//! A checkout without the commit of the live release may never have had them. An amend, a rebase or a squash merge also
//! loses that commit. The checkout has then been at it, or has a newer shared commit, and may replace the code. If it
//! also has the release's Compose files in its history, a service that is missing was removed on purpose.
//!
//! A preview follows one branch, whose history may be rewritten at will. Only a job that was overtaken is refused there.

use std::collections::BTreeSet;

use copepod_api::{
    Timestamp,
    compose::SERVICE_LABEL,
    hazards::{Hazard, HazardKind},
    json::{at, text, text_at},
    releases::Release,
};
use serde_json::Value;

use super::overtaken::DeployStart;
use crate::{Decided, compose::ProjectInput, facts::ProjectFacts, manifest::ObjectManifest};

/// Returns a hazard if the checkout would replace a live or migrating release whose commit is ahead of it.
pub(super) fn revert_hazard(
    project: &ProjectInput,
    start: &DeployStart,
    facts: &ProjectFacts,
) -> Decided<Option<Hazard>> {
    let (Some(directory), Some(history)) = (project.directory(), &project.stored.history) else { return Ok(None) };

    for release in history.migrating().into_iter().chain(history.live()) {
        let is_behind = if project.stored.is_preview() {
            start.is_followed_by(release) && start.is_overtaken_by(release, directory, facts)?
        } else {
            is_unseen(project, release, facts)? || start.is_overtaken_by(release, directory, facts)?
        };
        if is_behind {
            let subject = format!("{}/{}", project.stored.namespace, release.spec.project);
            let effect = format!("revert release {}, whose commit this checkout does not contain", release.spec.number);
            let fix = format!("to keep its changes, pull or merge commit {:.8}, and apply again", release.spec.commit);
            return Ok(Some(Hazard::new(HazardKind::Reverts, subject, effect).with_fix(fix)));
        }
    }
    Ok(None)
}

/// Returns a hazard for each service of the live release that a stale checkout deletes with the `obsolete` objects.
pub(super) fn deletion_hazards(
    project: &ProjectInput,
    obsolete: &[Value],
    manifests: &[ObjectManifest],
    facts: &ProjectFacts,
) -> Decided<Vec<Hazard>> {
    let Some(live) = project.stored.live().filter(|_| !project.stored.is_preview()) else { return Ok(Vec::new()) };

    let is_workload = |kind: &str| ["Deployment", "DaemonSet", "CronJob", "Job"].contains(&kind);
    let service_of = |object: &Value| text(&at(object, "metadata.labels")[SERVICE_LABEL]).to_owned();
    let is_released = |object: &Value| live.spec.objects.iter().any(|it| it.name == text_at(object, "metadata.name"));

    let workloads = obsolete.iter().filter(|it| is_workload(text_at(it, "kind")) && is_released(it));
    let mut deleted: BTreeSet<String> = workloads.map(service_of).collect();
    if !deleted.is_empty() {
        // A service may only change its kind, or the name of its Job.
        for kept in manifests.iter().filter(|it| is_workload(&it.kind.name)) {
            deleted.remove(&service_of(&kept.value()));
        }
    }
    if deleted.is_empty() || !is_stale(project, facts)? {
        return Ok(Vec::new());
    }

    let hazard = |service: &String| {
        let effect = format!(
            "delete the service {service}, which release {} has from a commit that this checkout does not contain",
            live.spec.number
        );
        Hazard::new(HazardKind::Downtime, format!("{}/{service}", project.stored.namespace), effect)
            .with_fix(format!("to keep it, pull or merge commit {:.8}, and apply again", live.spec.commit))
    };
    Ok(deleted.iter().map(hazard).collect())
}

/// Returns whether the checkout is certainly missing a release's commit, and has never seen it.
fn is_unseen(project: &ProjectInput, release: &Release, facts: &ProjectFacts) -> Decided<bool> {
    let (Some(directory), Some(since)) = (project.directory(), first_deployed(project, release)) else {
        return Ok(false);
    };

    let commit = &release.spec.commit;
    Ok(*facts.missing_ancestors.get((directory.to_owned(), commit.clone()))?
        && *facts.unseen_commits.get((directory.to_owned(), commit.clone(), since))?)
}

/// Returns whether the checkout is certainly missing the live release's commit, and has not merged its files.
fn is_stale(project: &ProjectInput, facts: &ProjectFacts) -> Decided<bool> {
    let (Some(directory), Some(live)) = (project.directory(), project.stored.live()) else { return Ok(false) };
    if !*facts.missing_ancestors.get((directory.to_owned(), live.spec.commit.clone()))? {
        return Ok(false);
    }

    let (Some(source), Some(since)) = (&project.stored.recording, first_deployed(project, live)) else {
        return Ok(true);
    };

    let names = source.input_names().files;
    let files = names.iter().zip(source.files.iter().map(|(_, text)| text));
    let included = source.texts.iter().filter(|(_, text)| copepod_compose::is_compose(text));
    let questions = files.chain(included).map(|(name, text)| (directory.join(name), text.clone(), since));
    Ok(!facts.merged_files.get_all(questions)?.into_iter().all(|is_merged| *is_merged))
}

/// Returns when a release's commit was first deployed. A change of variables repeats that commit.
fn first_deployed(project: &ProjectInput, release: &Release) -> Option<Timestamp> {
    let of_commit = project.stored.history.as_ref()?.all().iter().filter(|it| it.spec.commit == release.spec.commit);
    of_commit.filter_map(|release| release.metadata.creation_timestamp).min()
}

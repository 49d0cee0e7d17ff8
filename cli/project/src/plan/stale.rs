//! Guards the services that a checkout is missing only because it is behind the live release.
//!
//! A checkout without the commit of the live release may never have had them. A squash merge or a rebase also loses
//! that commit, but brings its Compose files into the history, so a service that is missing after that was removed on
//! purpose.

use std::collections::BTreeSet;

use copepod_api::{
    compose::SERVICE_LABEL,
    hazards::{Hazard, HazardKind},
    json::{at, text, text_at},
};
use serde_json::Value;

use crate::{Decided, compose::ProjectInput, facts::ProjectFacts, manifest::ObjectManifest};

/// Returns a hazard for each service of the live release that a stale checkout deletes with the `obsolete` objects.
pub(super) fn deletion_hazards(
    project: &ProjectInput,
    obsolete: &[Value],
    manifests: &[ObjectManifest],
    facts: &ProjectFacts,
) -> Decided<Vec<Hazard>> {
    let Some(live) = project.stored.live() else { return Ok(Vec::new()) };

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

/// Returns whether the checkout is certainly missing the live release's commit, and has not merged its files.
fn is_stale(project: &ProjectInput, facts: &ProjectFacts) -> Decided<bool> {
    let (Some(directory), Some(history), Some(live)) =
        (project.directory(), &project.stored.history, project.stored.live())
    else {
        return Ok(false);
    };
    if !*facts.missing_ancestors.get((directory.to_owned(), live.spec.commit.clone()))? {
        return Ok(false);
    }

    // A change of variables repeats the commit of the release before it.
    let of_commit = history.all().iter().filter(|release| release.spec.commit == live.spec.commit);
    let since = of_commit.filter_map(|release| release.metadata.creation_timestamp).min();
    let (Some(source), Some(since)) = (&project.stored.recording, since) else { return Ok(true) };

    let names = source.input_names().files;
    let files = names.iter().zip(source.files.iter().map(|(_, text)| text));
    let included = source.texts.iter().filter(|(_, text)| copepod_compose::is_compose(text));
    let questions = files.chain(included).map(|(name, text)| (directory.join(name), text.clone(), since));
    Ok(!facts.merged_files.get_all(questions)?.into_iter().all(|is_merged| *is_merged))
}

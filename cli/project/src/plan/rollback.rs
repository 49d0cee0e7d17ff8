//! Compares an earlier release with the current variables, and plans a rollback that keeps them.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    compose::{pod_template, tracked_files::TRACKED_ANNOTATION_PREFIX},
    json::map_at,
    pulled_images::{self, TagRefresh},
    pushed_images::complete_name,
    releases::Release,
};
use copepod_compose::VariablesByService;
use serde::Deserialize;

use super::{DeployIntent, DeployPlan, plan};
use crate::{
    Decided, ProjectError,
    checkout::ProjectCheckout,
    compose::{
        ProjectInput,
        recording::ProjectRecording,
        released_services,
        stored::StoredProject,
        variables::{
            judgement::{RunningVariables, image_variables, judge},
            kept::{ReleaseSource, VariableMerge},
            tracked::TrackedSources,
        },
    },
    error::reading,
    facts::ProjectFacts,
    images::pushes,
};

/// Plans a rollback to the files and images of `target`, with the current variables.
pub fn keeping_variables(target: &Release, facts: &ProjectFacts) -> Decided<DeployPlan> {
    let refusal = |why: String| ProjectError::new(format!("cannot keep the variables, because {why}"));
    let title = target.title();
    let Some(replay) = ReleaseReplay::read(target, facts)? else {
        let why = format!("{title} or the live release has no recorded Compose file that you may read");
        return Err(refusal(why).hint("roll back without --keep-variables, or apply the earlier files").into());
    };

    let [before, after] = [&replay.before, &replay.after].map(image_variables);
    if let Some(name) = before.keys().chain(after.keys()).find(|name| before.get(*name) != after.get(*name)) {
        let hint = format!("to change only the image, run {}", replay.kept.command(&format!("set {name}=VALUE")));
        return Err(refusal(format!("{name} selects another image than in {title}")).hint(hint).into());
    }

    if let Some(name) = replay.ambiguous.first() {
        let why = format!("services now have different values of {name}, but shared one in {title}");
        return Err(refusal(why).hint("apply the earlier files with the values that they need").into());
    }

    let intent = DeployIntent {
        namespace: target.metadata.namespace.clone(),
        fixed_images: pushes::pins(target.spec.images()),
        fixed_digests: digests(target),
        refresh: TagRefresh::Nothing,
        ..DeployIntent::default()
    };
    let input = ProjectInput::replayed(replay.source.clone(), replay.kept.clone());
    let mut plan = plan(&intent, &ProjectCheckout::of_compose(input), facts)?;

    // The server decides what a rollback deletes.
    plan.request.objects.clear();
    let order = plan.request.release.as_mut().ok_or_else(|| refusal("no release can be recorded".to_owned()))?;
    order.rollback_to = Some(target.spec.number);
    order.digests = intent.fixed_digests;

    let read = ProjectRecording::deserialize(&order.source).map_err(reading("the source of the rollback"))?;
    if let Some(name) = read.unset.difference(&replay.source.unset).next() {
        let hint = format!("first run {}", replay.kept.command(&format!("set {name}=VALUE")));
        return Err(refusal(format!("{title} needs {name}, which has no value now")).hint(hint).into());
    }
    Ok(plan)
}

/// Returns the names of the variables that a plain rollback to `target` changes, if it also changes the code.
pub fn reverted_variables(target: &Release, facts: &ProjectFacts) -> Decided<Vec<String>> {
    let Some(replay) = ReleaseReplay::read(target, facts)?.filter(|it| it.changes_code) else { return Ok(Vec::new()) };
    let current = &replay.kept.variables;
    let restored = &replay.restored.released_variables;

    let mut names = current.differing_from(restored);
    names.extend(restored.differing_from(current));

    // Only the services show the values that came from a shell or a local file.
    let running = RunningVariables { released: replay.before, ..RunningVariables::default() };
    let changes = judge(&running, &replay.after, current, &TrackedSources::default(), &|_| None).changes;
    names.extend(changes.into_values().flat_map(BTreeMap::into_keys));

    Ok(names.difference(&replay.selectors).cloned().collect())
}

/// Returns the tracked files that differ between the live release and `target`, but that a rollback leaves as they are.
pub fn unreverted_files(target: &Release, facts: &ProjectFacts) -> Decided<Vec<String>> {
    let current = StoredProject::read(&target.metadata.namespace, &target.spec.project, facts)?;
    let Some(content) = facts.content(target)? else { return Ok(Vec::new()) };
    let mut annotations = content.manifests.iter().flat_map(|it| map_at(pod_template(it), "metadata.annotations"));
    let is_delivered = annotations.any(|(name, _)| name.starts_with(TRACKED_ANNOTATION_PREFIX));

    let mut restored = current.clone();
    restored.set_released(content)?;
    let (Some(newer), Some(older)) = (current.recording, restored.recording) else { return Ok(Vec::new()) };

    let mut paths = Vec::new();
    for (mount, old) in &older.tracked_files {
        let Some(new) = newer.tracked_files.get(mount) else { continue };
        let changed = old.0.iter().filter(|file| new.get(&file.path).is_none_or(|it| it.version != file.version));
        let added = new.0.iter().filter(|file| !is_delivered && old.get(&file.path).is_none());
        let left = changed.filter(|file| !is_delivered || file.content.is_none()).chain(added);
        paths.extend(left.map(|file| format!("{mount}/{}", file.path).trim_matches('/').to_owned()));
    }
    Ok(paths)
}

/// The source of an earlier release, with its own variables and with the current ones.
struct ReleaseReplay {
    /// The project as that release had it, and its services.
    restored: StoredProject,
    before: VariablesByService,
    /// The project with that release's files and the current variables, and its services.
    kept: StoredProject,
    after: VariablesByService,
    /// The recording of `kept`.
    source: ProjectRecording,
    /// The variables that services shared in that release, and that now differ between them.
    ambiguous: BTreeSet<String>,
    /// The variables that select images, and so belong to the code.
    selectors: BTreeSet<String>,
    /// Whether the live release has other images or files.
    changes_code: bool,
}

impl ReleaseReplay {
    /// Returns `None` unless both `target` and the live release have a source.
    fn read(target: &Release, facts: &ProjectFacts) -> Decided<Option<ReleaseReplay>> {
        let current = StoredProject::read(&target.metadata.namespace, &target.spec.project, facts)?;
        let Some(content) = facts.content(target)? else { return Ok(None) };
        let mut restored = current.clone();
        restored.set_released(content)?;

        let (Some(live), Some(newer), Some(older)) = (current.live(), &current.recording, &restored.recording) else {
            return Ok(None);
        };
        let changes_code = !live.has_same_images(target) || !newer.has_same_files(older);

        let before = released_services(&restored, false);
        let running = released_services(&current, false);
        let selectors = [&before, &running].into_iter().flat_map(|services| image_variables(services).into_keys());
        let selectors: BTreeSet<String> = selectors.map(str::to_owned).collect();

        let older = ReleaseSource { recording: older, stored: &restored.released_variables, services: &before };
        let newer = ReleaseSource { recording: newer, stored: &current.released_variables, services: &running };
        let (source, ambiguous) = VariableMerge { older, newer, selectors: &selectors }.run();

        // The result counts as released, because the variables that only newer code uses are not lost by mistake.
        let mut kept = restored.clone();
        kept.recording = Some(source.clone());
        kept.released_variables = kept.variables.clone();
        let after = released_services(&kept, false);

        Ok(Some(ReleaseReplay { restored, before, kept, after, source, ambiguous, selectors, changes_code }))
    }
}

/// Returns the digests of a release's pulled images, by complete name.
fn digests(release: &Release) -> BTreeMap<String, String> {
    let observed = release.status.digests.iter().map(|(image, digest)| (image.as_str(), digest.as_str()));

    let mut digests = BTreeMap::new();
    for (image, digest) in release.spec.images().filter_map(pulled_images::unpinned).chain(observed) {
        if let Some(name) = complete_name(image) {
            digests.entry(name).or_insert_with(|| digest.to_owned());
        }
    }
    digests
}

//! Reverts a failed release: only the objects that it changed, to their state just before it.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Status, StatusResult, Timestamp, group_version,
    json::{self, at, text_at},
    releases::{
        Release, ReleaseCause, ReleaseHistory, ReleasePhase, ReleaseSpec, ReleasedObject, content::ReleaseContent,
    },
};
use copepod_store::View;
use serde_json::Value;

use crate::{
    CachedHistory, ReleaseDraft, ReleaseStart,
    draft::member,
    is_restorable,
    ownership::ProjectMarks,
    previous_states, rollback, snapshot,
    steps::Member,
    writes::{ReleaseWriter, target},
};

/// Reverts the steps that a release applied before its migration failed. Objects that these steps created stay. The
/// result has only writes and warnings.
pub fn revert_steps(view: &View, failed: &Release, live: &Release) -> StatusResult<ReleaseStart> {
    let mut content = crate::content(view, failed)?;
    content.options = rollback::options(content.options, live);

    let applied = previous_states::applied_keys(failed);
    let mut restored =
        Reversal::of(view, failed, &content, previous_states::read(view, failed, &content, live)?).restored;
    restored.retain(|key, _| applied.contains(key) && view.object(key).is_some());

    let spec = ReleaseSpec { cause: ReleaseCause::AutomaticRollback, ..failed.spec.clone() };
    let history = CachedHistory::new(crate::history(view, &failed.metadata.namespace, &spec.project));
    let writer = ReleaseWriter {
        view,
        namespace: &failed.metadata.namespace,
        history: &history,
        spec: &spec,
        content: &content,
    };
    let mut writes = restored.values().map(|(object, manifest)| writer.apply(object, manifest)).collect();
    let warnings = writer.keep_protection(&mut writes);
    Ok(ReleaseStart { writes: writer.with_restarts(writes), warnings, ..ReleaseStart::default() })
}

/// Starts the automatic rollback of a release that was rolled out. The releases between it and `previous` never had an
/// outcome, and are reverted with it.
pub fn revert_rollout(
    view: &View,
    history: &ReleaseHistory,
    failed: &Release,
    previous: &Release,
    now: Timestamp,
) -> StatusResult<ReleaseStart> {
    // Going back further would revert what this release never touched, such as the upgrade of a database.
    if matches!(previous.status.phase, ReleasePhase::Failed | ReleasePhase::RolledBack) {
        return Err(Status::new(409, "Conflict", format!("release {} before it also failed", previous.spec.number)));
    }

    let namespace = &failed.metadata.namespace;
    let content = crate::content(view, failed)?;

    let numbers = previous.spec.number..=failed.spec.number;
    let chain = history.all().iter().filter(|it| numbers.contains(&it.spec.number));
    let chain = chain.filter(|it| it.status.rolled_out_at.is_some() && !it.is_undone());
    let changes = previous_states::read_chain(view, &Vec::from_iter(chain))?;

    let Reversal { restored, created } = Reversal::of(view, failed, &content, changes);
    if restored.is_empty() && created.is_empty() {
        return Err(Status::new(409, "Conflict", "it changed nothing that a rollback restores"));
    }

    // The new record describes the project after the reversal, so that a later rollback to it restores just that.
    let mut record = crate::content(view, previous)?;
    let marks = ProjectMarks::new(&failed.spec.project, &content.manifests);
    let keys = failed.spec.objects.iter().map(|object| object.key(namespace));
    let mut unchanged: BTreeMap<Key, Member> =
        keys.zip(failed.spec.objects.iter().cloned().zip(content.manifests)).collect_map();
    unchanged.retain(|key, _| is_restorable(&key.resource) && !restored.contains_key(key) && !created.contains(key));
    unchanged.retain(|key, _| !marks.is_taken(view, key));

    // An object that the release only carried along may have been edited since its manifest was applied.
    for (key, (object, manifest)) in &mut unchanged {
        if let Some(current) = view.object(key).filter(|_| object.step.is_none()) {
            *manifest = snapshot::take(current, manifest);
            object.images = restoring_member(key.clone(), manifest.clone()).0.images;
        }
    }

    let mut members = Vec::new();
    for (object, released) in previous.spec.objects.iter().zip(std::mem::take(&mut record.manifests)) {
        let key = object.key(namespace);
        if !is_restorable(&key.resource) {
            members.push((ReleasedObject { step: None, ..object.clone() }, released));
        } else if let Some((restored, mut manifest)) = restored.get(&key).cloned() {
            if let Some(spec) = manifest.get_mut("spec") {
                json::copy_field(spec, "replicas", at(&released, "spec"));
            }
            members.push((ReleasedObject { predates: object.predates, step: Some(0), ..restored }, manifest));
        } else {
            members.extend(unchanged.remove(&key));
        }
    }
    members.extend(unchanged.into_values());

    // An object that existed before it joined the project is in no earlier release. Its rollout is watched too.
    let listed: BTreeSet<Key> = members.iter().map(|(object, _)| object.key(namespace)).collect();
    for (_, (object, manifest)) in restored.iter().filter(|(key, _)| !listed.contains(key)) {
        members.push((ReleasedObject { predates: true, step: Some(0), ..object.clone() }, manifest.clone()));
    }

    // Only the writes of this reversal restore the field managers.
    for metadata in members.iter_mut().filter_map(|(_, manifest)| manifest.get_mut("metadata")) {
        json::remove(metadata, "managedFields");
    }

    record.user = content.user;
    let cause = ReleaseCause::AutomaticRollback;
    let mut draft =
        ReleaseDraft::restoring(view, CachedHistory::new(history.clone()), previous, cause, record, members, &created)?;
    draft.spec.partial = failed.spec.partial;

    let writer = draft.writer(view);
    let applies = restored.values().map(|(object, manifest)| writer.apply(object, manifest));
    let mut writes = applies.chain(writer.deletions()).collect();
    let warnings = writer.keep_protection(&mut writes);
    let writes = writer.with_restarts(writes);
    Ok(ReleaseStart { writes, warnings, ..draft.start(view, &BTreeSet::from([failed.key()]), now)? })
}

/// The changes of a release to objects that its project still owns.
#[derive(Default)]
struct Reversal {
    restored: BTreeMap<Key, Member>,
    created: BTreeSet<Key>,
}

impl Reversal {
    fn of(view: &View, failed: &Release, content: &ReleaseContent, changes: BTreeMap<Key, Option<Value>>) -> Reversal {
        let marks = ProjectMarks::new(&failed.spec.project, &content.manifests);

        let mut reversal = Reversal::default();
        for (key, before) in changes {
            if marks.is_taken(view, &key) {
                continue;
            }

            let Some(manifest) = before else {
                reversal.created.insert(key);
                continue;
            };
            if is_restorable(&key.resource) {
                reversal.restored.insert(key.clone(), restoring_member(key, manifest));
            }
        }
        reversal
    }
}

fn restoring_member(key: Key, mut manifest: Value) -> Member {
    rollback::remove_precondition(&mut manifest);
    let target = target(key, &group_version(text_at(&manifest, "apiVersion")).version);
    member(&target, manifest)
}

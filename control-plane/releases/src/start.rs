//! The first transaction of a release: whether one is needed, whether it has to wait, and how far it gets at once.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Patch, PodPhase, Request, RequestAction, Status, StatusResult, Timestamp, json,
    projects::{OWNER_ANNOTATIONS, ObjectOwner},
    releases::{NOT_RECORDED, RELEASE_CONFLICT, Release, ReleasePhase, ReleaseStatus, ReleasedObject},
    request::TxnPurpose,
    resource::PODS,
    rollouts::verdict::PodDelay,
};
use copepod_store::View;
use serde_json::Value;

use crate::{
    CachedHistory, ConfigRestart, ReleaseDraft, adoption, changes, drift, images, move_tags, observed,
    pushed_tags::mark_tags, records, writes,
};

/// For so long a release keeps the next one out although none of its migrations runs. After that it may be stuck, and
/// the next one its cure.
const TURN_SECONDS: i64 = 30;

/// What the message of a cancelled release says if its migration was not over.
pub const STOPPED_MIGRATION: &str = "its migration was stopped, and may be half done";

#[derive(Default)]
pub struct ReleaseStart {
    /// For the objects, in the user's name.
    pub writes: Vec<Request>,
    /// To be committed behind them, in the same transaction.
    pub records: Vec<Request>,
    /// `None` if the apply needs no release and writes nothing.
    pub number: Option<u64>,
    /// As `ReleaseSpec::title`.
    pub title: String,
    /// Otherwise `number` is of a release that has these manifests already.
    pub is_new: bool,
    /// The objects that the release controller will apply or delete.
    pub deferred: BTreeSet<Key>,
    /// The workloads that restart for new configuration.
    pub restarts: BTreeMap<Key, ConfigRestart>,
    pub warnings: Vec<String>,
}

impl ReleaseDraft {
    /// `changed` are the objects that the `trial` would change, and the Jobs that run again.
    pub fn start(mut self, view: &View, changed: &BTreeSet<Key>, now: Timestamp) -> StatusResult<ReleaseStart> {
        // A repeated apply changes no configuration, and so restarts nothing.
        self.content.changes = Some(Vec::new());
        if let Some(start) = self.as_earlier_release(view, changed, now) {
            return Ok(start);
        }
        if self.is_redundant(view, changed) {
            return Ok(ReleaseStart::default());
        }

        let mut records = Vec::new();
        let mut stops = Vec::new();
        if let Some(migrating) = self.history.migrating() {
            self.check_partial(view, migrating)?;
            records.extend(records::set_status(view, migrating, &self.last_status_of(view, migrating, now)?));
            stops = writes::unfinished_migrations(view, &self.namespace, &migrating.spec);
        }
        self.spec.number = self.history.next_number();
        self.spec.title = crate::title::choose(view, &self);
        self.spec.image_commit = images::inherited_commit(view, &self.namespace, &self.history, &self.spec);
        let mut recorder = records::Recorder::new(view, &self.namespace, &self.history);
        if !changed.is_empty()
            && self.history.newest().is_none()
            && let Some((spec, status, content)) = adoption::adopt(view, &self, now)
        {
            recorder.add(spec, &status, &content)?;
            self.spec.number += 1;
        }
        self.content.changes = Some(changes::record(view, &self, changed));

        let writer = self.writer(view);
        let restarts = writer.restarts(&writer.steps_without_restarts(0..=u32::MAX));
        for object in &mut self.spec.objects {
            object.reconfigured = restarts.contains_key(&object.key(&self.namespace));
        }

        let step = self.first_step_to_await(view, changed);
        let writer = self.writer(view);
        let mut writes = writer.steps(0..=step.unwrap_or(u32::MAX));
        // The migration of the release before goes on only if this one has it too.
        let applied = self.spec.objects.iter().filter(|it| it.step.is_some()).map(|it| it.key(&self.namespace));
        let own: BTreeSet<Key> = applied.chain(writes.iter().map(|request| request.target.key())).collect();
        writes.extend(stops.iter().filter(|job| !own.contains(&job.key)).map(|job| writer.delete(job)));
        let status = ReleaseStatus {
            phase: if step.is_some() { ReleasePhase::Migrating } else { ReleasePhase::Progressing },
            since: Some(now),
            step,
            rolled_out_at: step.is_none().then_some(now),
            ..ReleaseStatus::default()
        };
        let number = Some(self.spec.number);
        let deferred = self.deferred(step);

        recorder.add(self.spec.clone(), &status, &self.content)?;
        let (created, warnings) = recorder.finish(self.is_rollback())?;
        records.extend(created);
        records.extend(mark_tags(view, &self.namespace, &self.spec));
        if step.is_none() {
            records.extend(move_tags(view, &self.namespace, &self.history, &self.spec));
        }
        Ok(ReleaseStart { writes, records, number, title: self.spec.title, is_new: true, restarts, warnings, deferred })
    }

    pub fn project(&self) -> &str {
        &self.spec.project
    }

    fn is_rollback(&self) -> bool {
        self.spec.restores.is_some()
    }

    /// A partial release builds on the live one, so it must not replace a complete release that is still migrating.
    ///
    /// If that release has yet to write one of the objects, the client has to wait, or its change would be overwritten.
    /// Other objects may be applied without a release, because a stuck migration may need them.
    fn check_partial(&self, view: &View, migrating: &Release) -> StatusResult<()> {
        if !self.spec.partial || self.is_rollback() || migrating.spec.partial {
            return Ok(());
        }

        let deletions = crate::content(view, migrating).map(|content| content.deletions).unwrap_or_default();
        let held_back = migrating.spec.objects.iter().filter(|object| migrating.holds_back(object));
        let mut pending =
            held_back.map(|object| object.key(&self.namespace)).chain(deletions.iter().map(|(target, _)| target.key()));

        let targets = self.targets();
        let conflict = migration_conflict(migrating);
        if pending.any(|key| targets.contains_key(&key)) {
            return Err(conflict);
        }
        Err(Status::new(403, NOT_RECORDED, conflict.message()))
    }

    /// The release under way or the live one, if this would only repeat it.
    fn as_earlier_release(&self, view: &View, changed: &BTreeSet<Key>, now: Timestamp) -> Option<ReleaseStart> {
        let start = |release: &Release, writes| ReleaseStart {
            writes,
            records: mark_tags(view, &self.namespace, &self.spec),
            number: Some(release.spec.number),
            title: release.spec.title.clone(),
            is_new: false,
            restarts: BTreeMap::new(),
            warnings: Vec::new(),
            deferred: self.deferred(release.status.step),
        };
        if let Some(migrating) = self.history.migrating() {
            let joins =
                !self.is_rollback() && self.repeats(view, migrating) && may_finish(view, &self.history, migrating, now);
            return joins.then(|| start(migrating, Vec::new()));
        }
        let live = self.history.live()?;
        let ends_problem = self.ends_problem(view, live);
        // The verdict of the live release may be old. A new one looks at the pods that run now.
        let needs_new_verdict = self.is_rollback() && !self.works_as_released(view, live, now);
        let is_same = changed.is_empty() && !ends_problem && !needs_new_verdict && self.repeats(view, live);
        if !is_same {
            return None;
        }

        // The objects may still join another apply set, and a build of the live image replaces an unreleased push.
        let mut repeated = start(live, self.all_steps(view));
        if !self.spec.builds.is_empty() {
            repeated.records.extend(move_tags(view, &self.namespace, &self.history, &self.spec));
        }
        Some(repeated)
    }

    /// Returns whether a partial apply has nothing to change or to record, however its manifests are written. A release
    /// would take objects from their projects, and the next rollback would revert nothing.
    fn is_redundant(&self, view: &View, changed: &BTreeSet<Key>) -> bool {
        if !self.spec.partial || self.is_rollback() || !changed.is_empty() || self.history.migrating().is_some() {
            return false;
        }

        // If none of the objects has a project, the release adopts them.
        let keys: BTreeSet<Key> = self.targets().into_keys().collect();
        if keys.iter().filter_map(|key| view.object(key)).all(|object| ObjectOwner::of(object).is_none()) {
            return false;
        }

        // A manual edit that the manifests confirm is recorded, or the rollback of a later release would revert it.
        self.history
            .live()
            .is_none_or(|live| !self.ends_problem(view, live) && !drift::is_any_edited(view, live, &keys))
    }

    /// Returns whether this follows up a failed release. A return to the live release does. So does an apply after an
    /// edit of the failed one, whose verdict is about pods that are gone.
    fn ends_problem(&self, view: &View, live: &Release) -> bool {
        self.history.problem().is_some_and(|failed| {
            self.is_rollback() || failed.spec.number != live.spec.number || !drift::changed(view, live).is_empty()
        })
    }

    fn works_as_released(&self, view: &View, live: &Release, now: Timestamp) -> bool {
        let (phase, _) = observed::outcome(view, &self.namespace, &live.spec.objects, now);
        phase == ReleasePhase::Succeeded && drift::changed(view, live).is_empty()
    }

    fn repeats(&self, view: &View, release: &Release) -> bool {
        let Some(content) = self.history.content(view, release) else { return false };
        let comparable = |manifests: &[Value]| manifests.iter().map(without_apply_set).collect::<BTreeSet<_>>();
        !is_new_source(&content.source, &self.content.source)
            && comparable(&content.manifests) == comparable(&self.content.manifests)
    }

    /// How the release under way ends when this one begins.
    fn last_status_of(&self, view: &View, migrating: &Release, now: Timestamp) -> StatusResult<ReleaseStatus> {
        let number = self.history.next_number();
        let (phase, message) = match self.is_rollback() {
            true => (ReleasePhase::Cancelled, format!("{} rolled back before its rollout", self.spec.user)),
            false => {
                check_has_had_its_turn(view, migrating, now)?;
                (ReleasePhase::Superseded, format!("{} applied release {number} before its rollout", self.spec.user))
            }
        };
        let is_stopped =
            self.is_rollback() && !writes::unfinished_migrations(view, &self.namespace, &migrating.spec).is_empty();
        let message = if is_stopped { format!("{message}; {STOPPED_MIGRATION}") } else { message };
        Ok(ReleaseStatus { phase, message, since: Some(now), ..migrating.status.clone() })
    }

    /// `None` if no migration has to run, so that everything is applied at once.
    fn first_step_to_await(&self, view: &View, changed: &BTreeSet<Key>) -> Option<u32> {
        let is_pending = |object: &&ReleasedObject| {
            let key = object.key(&self.namespace);
            match object.migration {
                true => view.object(&key).is_none_or(|job| writes::job_outlook(job).is_some()),
                false => images::has_template(&key.resource) && changed.contains(&key),
            }
        };
        let pending = || self.spec.objects.iter().filter(|object| object.step.is_some()).filter(is_pending);
        pending().find(|object| object.migration)?;
        pending().filter_map(|object| object.step).min()
    }

    fn deferred(&self, applied: Option<u32>) -> BTreeSet<Key> {
        let later = self.spec.objects.iter().filter(|it| it.step > applied).map(|it| it.key(&self.namespace));
        let deleted = self.content.deletions.iter().map(|(target, _)| target.key());
        later.chain(deleted).filter(|_| applied.is_some()).collect()
    }
}

/// Returns whether the user of a migrating release may still apply its remaining steps. Otherwise the release will fail.
fn may_finish(view: &View, history: &CachedHistory, migrating: &Release, now: Timestamp) -> bool {
    let Some(content) = history.content(view, migrating) else { return false };
    let Release { spec, metadata, status } = migrating;
    let writer = writes::ReleaseWriter { view, namespace: &metadata.namespace, history, spec, content };

    let next_step = status.step.map_or(0, |step| step.saturating_add(1)).min(spec.last_step());
    writes::authorize(view, &mut writer.steps(next_step..=spec.last_step()), now).is_ok()
}

/// Returns whether the Compose text or the choice of inputs differs. Paths and line endings are ignored, because they
/// differ between checkouts. A client of 0.5.0 does not count the changes of inputs.
fn is_new_source(stored: &Value, sent: &Value) -> bool {
    let [before, now] = [stored, sent].map(|source| json::find_number(source, "inputs.revision"));
    let has_new_inputs = now.is_some_and(|now| now != before.unwrap_or(0));
    !sent.is_null() && (stored.is_null() || has_new_inputs || source_lines(stored) != source_lines(sent))
}

/// Returns the lines of the Compose files, and of the files that they include.
fn source_lines(source: &Value) -> Vec<Vec<&str>> {
    let files = json::list_at(source, "files").iter().filter_map(|name_and_text| name_and_text.get(1));
    let included = json::map_at(source, "texts").map(|(_, text)| text);
    files.chain(included).map(|text| json::text(text).lines().collect()).collect()
}

/// An apply set is named after a directory, which differs between the machines of a team.
fn without_apply_set(manifest: &Value) -> String {
    let mut manifest = manifest.clone();
    let mut annotations = json::take(&mut manifest, "metadata.annotations");
    for name in OWNER_ANNOTATIONS {
        json::remove(&mut annotations, name);
    }
    json::set_field(
        &mut manifest,
        ["metadata", "annotations"],
        annotations.as_object().cloned().unwrap_or_default().into(),
    );
    manifest.to_string()
}

fn check_has_had_its_turn(view: &View, migrating: &Release, now: Timestamp) -> StatusResult<()> {
    let jobs = writes::unfinished_migrations(view, &migrating.metadata.namespace, &migrating.spec);
    let mut pods = jobs.iter().flat_map(|job| view.dependents(&job.meta.uid)).filter(|it| it.key.resource == PODS);
    let is_running = pods.any(|pod| {
        let is_stuck = || pod.typed().is_ok_and(|pod| PodDelay::of(pod).is_some_and(|delay| delay.needs_a_change()));
        pod.facts().phase == PodPhase::Running && !is_stuck()
    });
    let age = migrating.status.since.map_or(TURN_SECONDS, |since| now.duration_since(since).as_secs());
    if !is_running && !(0..TURN_SECONDS).contains(&age) {
        return Ok(());
    }
    Err(migration_conflict(migrating))
}

fn migration_conflict(migrating: &Release) -> Status {
    let Release { spec, metadata, .. } = migrating;
    let why = format!(
        "release {} of {} by {} is running its migrations; `copepod rollback {} -n {}` cancels it",
        spec.number,
        spec.shown_name(),
        spec.user,
        spec.project,
        metadata.namespace
    );
    Status::new(409, RELEASE_CONFLICT, why)
}

/// Checks an apply without a release, such as one of plain manifests. It must not write what a release is about to write.
pub fn check_not_migrating(view: &View, requests: &[Request], now: Timestamp) -> StatusResult<()> {
    let applied = requests.iter().filter(|it| matches!(it.options.purpose, Some(TxnPurpose::Apply(_))));
    let applied = applied.filter(|it| matches!(it.action, RequestAction::Patch { patch: Patch::Apply(_) }));
    let keys: BTreeSet<Key> = applied.map(|request| request.target.key()).collect();
    for namespace in keys.iter().map(Key::namespace).collect::<BTreeSet<_>>() {
        for history in crate::histories(view, Some(namespace)) {
            let is_touched = |it: &&Release| it.spec.objects.iter().any(|object| keys.contains(&object.key(namespace)));
            history.migrating().filter(is_touched).map_or(Ok(()), |it| check_has_had_its_turn(view, it, now))?;
        }
    }
    Ok(())
}

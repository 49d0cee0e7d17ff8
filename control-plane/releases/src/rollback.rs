//! A rollback: a release that applies the manifests of an earlier one in one transaction, and deletes what came since.
//!
//! It runs no Job, and neither changes nor deletes what holds data.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object, RequestTarget, Status, StatusResult, User, WriteOptions,
    json::{self, find_mut},
    pushed_images,
    releases::{Release, ReleaseCause, ReleaseHistory, ReleaseSpec, ReleasedObject, content::ReleaseContent},
    request::TxnPurpose,
    resource::{CRON_JOBS, JOBS, PODS},
};
use copepod_store::View;

use crate::{ReleaseDraft, holds_data, images, writes};

impl ReleaseDraft {
    /// `cause` is `Rollback` or `AutomaticRollback`.
    pub fn of_rollback(
        view: &View,
        history: ReleaseHistory,
        number: u64,
        user: &User,
        cause: ReleaseCause,
    ) -> StatusResult<ReleaseDraft> {
        let target = history.get(number).ok_or_else(|| {
            Status::new(404, "NotFound", format!("there is no release {number}; `copepod releases` lists those kept"))
        })?;
        if target.status.rolled_out_at.is_none() {
            let why = format!("release {number} never ran, and a rollback runs no migration; apply it again instead");
            return Err(Status::new(409, "Conflict", why));
        }
        let namespace = target.metadata.namespace.clone();
        let earlier = crate::content(view, target)?;
        let purpose = TxnPurpose::Rollback(format!("{} to release {number}", target.spec.project).into());
        let content = ReleaseContent {
            user: user.clone(),
            options: WriteOptions { force: true, purpose: Some(purpose), ..earlier.options },
            manifests: Vec::new(),
            deletions: leftovers(view, &history, target),
            source: earlier.source,
        };
        let restored = |(object, mut manifest): (&ReleasedObject, serde_json::Value)| {
            let key = object.key(&namespace);
            let is_left =
                [JOBS, PODS].contains(&key.resource) || holds_data(&key.resource) && view.object(&key).is_some();
            if let Some(metadata) = find_mut(&mut manifest, "metadata") {
                // It was a precondition of that apply.
                json::remove(metadata, "resourceVersion");
            }
            (ReleasedObject { step: (!is_left).then_some(0), migration: false, ..object.clone() }, manifest)
        };
        let members = target.spec.objects.iter().zip(earlier.manifests).map(restored).collect();
        let spec = ReleaseSpec {
            project: target.spec.project.clone(),
            cause,
            restores: Some(target.origin()),
            commit: target.spec.commit.clone(),
            withdrawn_images: withdrawn_images(&history, target, cause),
            ..ReleaseSpec::default()
        };
        let draft = ReleaseDraft::new(namespace, history, spec, content, members);
        match draft.lost_image(view) {
            None => Ok(draft),
            Some(lost) => Err(Status::new(410, "Gone", format!("the image {lost} of release {number} was deleted"))),
        }
    }
}

/// The live release, and those after it, which may have applied their first steps.
fn left_releases(history: &ReleaseHistory) -> impl Iterator<Item = &Release> {
    history.after_live().chain(history.live())
}

/// After an automatic rollback, the next apply tries the same images again.
fn withdrawn_images(history: &ReleaseHistory, target: &Release, cause: ReleaseCause) -> Vec<String> {
    let mut withdrawn = history.withdrawn_images();
    if cause == ReleaseCause::Rollback {
        let left = history.all().iter().take_while(|release| release.spec.number > target.origin());
        withdrawn.extend(left.flat_map(|release| release.spec.images()));
    }
    target.spec.images().for_each(|image| _ = withdrawn.remove(image));
    let pinned = withdrawn.into_iter().filter(|image| pushed_images::unpinned(image).is_some());
    pinned.map(str::to_owned).collect()
}

/// What the target does not have. A Job goes only while it runs, also one that a CronJob started with other code.
fn leftovers(view: &View, history: &ReleaseHistory, target: &Release) -> Vec<(RequestTarget, String)> {
    let namespace = &target.metadata.namespace;
    let kept: BTreeMap<Key, &ReleasedObject> = target.spec.objects.iter().map(|it| (it.key(namespace), it)).collect();
    let added = left_releases(history).flat_map(|it| it.spec.objects.iter().filter(|object| !it.holds_back(object)));
    let added: BTreeSet<Key> = added.filter(|it| !it.predates).map(|object| object.key(namespace)).collect();
    let added = added.iter().filter(|key| !kept.contains_key(key) && !holds_data(&key.resource));
    let mut left: Vec<&Object> = added.filter_map(|key| view.object(key)).map(|it| &**it).collect();
    for (key, restored) in kept.iter().filter(|(key, _)| key.resource == CRON_JOBS) {
        let jobs = view.object(key).into_iter().flat_map(|cron_job| view.dependents(&cron_job.meta.uid));
        let jobs = jobs.filter(|it| it.key.resource == JOBS && it.key.namespace() == namespace);
        left.extend(jobs.filter(|job| images::of(job.value()) != restored.images).map(|it| &**it));
    }
    left.retain(|it| !it.meta.is_terminating() && (it.key.resource != JOBS || writes::is_unfinished(it)));
    left.iter().map(|object| (writes::target(object.key.clone(), ""), object.meta.uid.clone())).collect()
}

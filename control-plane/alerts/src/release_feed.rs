//! Decides which messages about finished releases each receiver is owed.
//!
//! A number for each receiver and project would not do, because a project keeps only ten releases, and those of a
//! receiver's outage may be gone when it returns. So the feed has a cursor for each project, and copies each release
//! that ends into one bounded queue. It has a ConfigMap of its own, and takes no room from the ledger of alerts.
//!
//! A failure is normally reported by the alert `ReleaseFailed`. Its notice waits in the queue, and is sent only to
//! receivers that have missed that alert. The later releases of its project wait behind it.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Object, Revision, Timestamp,
    k8s_openapi::api::core::v1::ConfigMap,
    releases::{RELEASE_OF, RELEASES, Release, ReleaseCause, ReleaseHistory, ReleasePhase},
    resource::{CONFIG_MAPS, NAMESPACES, SECRETS},
};
use copepod_problems::{ALERTS_NAMESPACE, AlertReceiver, AlertRule, AlertSilence, LEDGER_CONFIG_MAP, ReleaseNotice};
use copepod_store::View;
use serde::{Deserialize, Serialize};

use crate::{
    ledger::{AlertLedger, note_failure},
    receiver_health::receiver_subject,
    settings::{self, namespace_of},
};

const DATA_KEY: &str = "v1.json";

/// About 400 notices. The whole feed is written after each message.
const QUEUE_BYTES_MAX: usize = 128 << 10;

/// A ConfigMap has at most 1 MiB.
const STORED_BYTES_MAX: usize = 900 << 10;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseFeed {
    /// By namespace and project. It has each namespace that some receiver hears of.
    cursors: BTreeMap<String, BTreeMap<String, ProjectCursor>>,
    /// The oldest first.
    queue: Vec<QueuedNotice>,
    /// By receiver: how many releases were pruned or dropped from the queue. Its next message reports the number.
    missed: BTreeMap<String, u64>,
    /// By receiver: the UID of its Secret.
    uids: BTreeMap<String, String>,
    /// Why the last message to a receiver failed.
    pub errors: BTreeMap<String, String>,
    /// The revision of this leader's previous observation.
    #[serde(skip)]
    observed: Option<Revision>,
}

/// The next message for a receiver.
#[derive(Clone, Debug, PartialEq)]
pub struct DueNotice {
    pub notice: ReleaseNotice,
    pub n_missed: u64,
}

/// The last release of a project that was queued or skipped.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct ProjectCursor {
    number: u64,
    /// With `created`, this tells a recreated project from the deleted one, whose numbers it reuses.
    uid: String,
    /// The latest creation time of the releases up to this one.
    created: Option<Timestamp>,
    /// The live release, if it has failed. It can still succeed, for example when its missing image is pushed.
    #[serde(skip_serializing_if = "Option::is_none")]
    failing: Option<u64>,
}

#[derive(Clone, Serialize, Deserialize)]
struct QueuedNotice {
    notice: ReleaseNotice,
    /// The stored name of the project.
    project: String,
    /// The receivers that have yet to accept it.
    owed: BTreeSet<String>,
    /// Whether an alert may still report this failure.
    #[serde(skip)]
    awaits_alert: bool,
}

/// A decoded release, and its stored form.
type StoredRelease<'a> = (Release, &'a Arc<Object>);

impl ReleaseFeed {
    pub const CONFIG_MAP: &str = "copepod-release-messages";

    /// Returns the stored feed. Call `observe` before `next`.
    pub fn load(view: &View) -> ReleaseFeed {
        let map = view.get::<ConfigMap>(ALERTS_NAMESPACE, Self::CONFIG_MAP);
        let stored = map.and_then(|map| serde_json::from_str(map.data.as_ref()?.get(DATA_KEY)?).ok());
        stored.unwrap_or_default()
    }

    /// Returns the data of the ConfigMap. If there are too many projects for it, a new leader gets only the queue, and
    /// continues with the releases that end from then on.
    pub fn to_data(&self) -> BTreeMap<String, String> {
        if self.cursors.is_empty() && self.queue.is_empty() {
            return BTreeMap::new();
        }

        let mut text = serde_json::to_string(self).unwrap_or_default();
        if text.len() > STORED_BYTES_MAX {
            let reduced = ReleaseFeed { cursors: BTreeMap::new(), missed: BTreeMap::new(), ..self.clone() };
            text = serde_json::to_string(&reduced).unwrap_or_default();
        }
        BTreeMap::from([(DATA_KEY.to_owned(), text)])
    }

    /// Returns whether a change of this object can change what `observe` does.
    pub fn depends_on(key: &Key) -> bool {
        key.resource == RELEASES
            || key.resource == NAMESPACES
            || key.resource == SECRETS && key.name().starts_with(AlertReceiver::SECRET_PREFIX)
            || key.resource == CONFIG_MAPS && [LEDGER_CONFIG_MAP, AlertSilence::CONFIG_MAP].contains(&key.name())
    }

    /// Queues the releases that have ended, and returns the receivers that hear of releases.
    pub fn observe(&mut self, view: &View, now: Timestamp) -> BTreeMap<String, AlertReceiver> {
        let valid = settings::receivers(view).into_iter().filter_map(|(id, receiver)| Some((id, receiver.ok()?)));
        let receivers: BTreeMap<String, AlertReceiver> = valid.filter(|(_, receiver)| receiver.releases).collect();
        self.forget_removed_receivers(view, &receivers);

        let mut previous = std::mem::take(&mut self.cursors);
        for namespace in view.objects(&NAMESPACES, None).map(|namespace| namespace.key.name()) {
            let hears = |id: &&String| namespace_of(id).is_none_or(|own| own == namespace);
            let audience: Vec<&String> = receivers.keys().filter(hears).collect();
            if !audience.is_empty() && view.preview(namespace).is_none() {
                let cursors = self.follow(view, namespace, previous.remove(namespace), &audience);
                self.cursors.insert(namespace.to_owned(), cursors);
            }
        }
        self.observed = Some(view.revision());

        self.leave_failures_to_alerts(view, now);
        self.queue.retain(|queued| !queued.owed.is_empty());
        self.limit_queue();
        self.errors.retain(|id, _| self.queue.iter().any(|queued| queued.owed.contains(id)));
        receivers
    }

    /// Returns the oldest notice that a receiver can be sent now.
    pub fn next(&self, receiver: &str) -> Option<DueNotice> {
        let mut waiting = BTreeSet::new();
        for queued in self.queue.iter().filter(|queued| queued.owed.contains(receiver)) {
            let project = (&queued.notice.namespace, &queued.project);
            if queued.awaits_alert {
                waiting.insert(project);
            } else if !waiting.contains(&project) {
                let n_missed = self.missed.get(receiver).copied().unwrap_or(0);
                return Some(DueNotice { notice: queued.notice.clone(), n_missed });
            }
        }
        None
    }

    /// Records that a receiver has accepted a message.
    pub fn delivered(&mut self, receiver: &str, sent: &DueNotice) {
        if let Some(queued) = self.queue.iter_mut().find(|it| it.notice == sent.notice && it.owed.contains(receiver)) {
            queued.owed.remove(receiver);
        }
        if let Some(n_missed) = self.missed.get_mut(receiver) {
            *n_missed = n_missed.saturating_sub(sent.n_missed);
        }
        self.missed.retain(|_, n_missed| *n_missed > 0);
        self.errors.remove(receiver);
    }

    pub fn note_failure(&mut self, receiver: String, error: &str) {
        note_failure(&mut self.errors, receiver, error);
    }

    /// A new Secret of the same name is another receiver. It can belong to the new owner of a recreated namespace.
    fn forget_removed_receivers(&mut self, view: &View, receivers: &BTreeMap<String, AlertReceiver>) {
        let with_uid = |id: &String| Some((id.clone(), view.object(&receiver_subject(id).key())?.meta.uid.clone()));
        let previous = std::mem::replace(&mut self.uids, receivers.keys().filter_map(with_uid).collect());

        let remains = |id: &String| self.uids.get(id).is_some_and(|uid| previous.get(id) == Some(uid));
        self.queue.iter_mut().for_each(|queued| queued.owed.retain(remains));
        self.missed.retain(|id, _| remains(id));
        self.errors.retain(|id, _| remains(id));
    }

    /// Returns the new cursors of a namespace. If it had none, its earlier releases are skipped.
    fn follow(
        &mut self,
        view: &View,
        namespace: &str,
        previous: Option<BTreeMap<String, ProjectCursor>>,
        audience: &[&String],
    ) -> BTreeMap<String, ProjectCursor> {
        let skipped = if previous.is_none() { self.observed.unwrap_or(view.revision()) } else { Revision(0) };
        let mut previous = previous.unwrap_or_default();

        let mut cursors = BTreeMap::new();
        for (project, objects) in projects(view, namespace) {
            let known = previous.remove(project);
            let has_news = known.is_none() || objects.iter().any(|object| Some(object.revision) > self.observed);
            let mut cursor = known.unwrap_or_default();
            if has_news {
                for (stored, n_pruned) in cursor.advance(decode(&objects)) {
                    if stored.1.revision > skipped {
                        self.enqueue(view, &stored, n_pruned, audience);
                    }
                }
            }
            cursors.insert(project.to_owned(), cursor);
        }
        cursors
    }

    fn enqueue(&mut self, view: &View, (release, object): &StoredRelease, n_pruned: u64, audience: &[&String]) {
        // It only records what ran before the first release.
        if release.spec.cause == ReleaseCause::Adopted {
            return;
        }

        // One observation can include both the end of a release and a receiver that was added afterwards.
        let is_added_later = |id: &str| {
            let secret = view.object(&receiver_subject(id).key());
            let revision = secret.map(|secret| secret.revision);
            revision > self.observed && revision > Some(object.revision)
        };
        let owed: BTreeSet<String> = audience.iter().filter(|id| !is_added_later(id)).map(|id| (*id).clone()).collect();

        self.count_missed(&owed, n_pruned);
        let project = release.spec.project.clone();
        self.queue.push(QueuedNotice { notice: ReleaseNotice::of(release), project, owed, awaits_alert: false });
    }

    fn count_missed(&mut self, receivers: &BTreeSet<String>, n_releases: u64) {
        for id in receivers.iter().filter(|_| n_releases > 0) {
            let n_missed = self.missed.entry(id.clone()).or_default();
            *n_missed = n_missed.saturating_add(n_releases);
        }
    }

    /// Cancels the notice of a failure for the receivers that got its alert, and for all if the alert is silenced.
    fn leave_failures_to_alerts(&mut self, view: &View, now: Timestamp) {
        if !self.queue.iter().any(|queued| queued.notice.is_failure()) {
            return;
        }

        let mut alerts = AlertLedger::load(view, now).alerts;
        alerts.retain(|alert| alert.name == AlertRule::RELEASE_FAILED.name);
        let silences = settings::silences(view, now);
        let mut problems = BTreeMap::new();
        for queued in self.queue.iter_mut().filter(|queued| queued.notice.is_failure()) {
            let ReleaseNotice { namespace, name, number, .. } = &queued.notice;
            let alert = alerts.iter().find(|it| it.object.namespace == *namespace && it.object.name == *name);
            if let Some(alert) = alert {
                let is_silenced = silences.values().any(|silence| alert.is_silenced_by(silence));
                queued.owed.retain(|id| !is_silenced && !alert.told.contains(id));
            }

            let project = (namespace.clone(), queued.project.clone());
            let problem = *problems.entry(project).or_insert_with(|| failed_release(view, namespace, &queued.project));
            queued.awaits_alert = problem == Some(*number) || alert.is_some_and(|alert| alert.ended.is_none());
        }
    }

    /// Drops the oldest notices of the namespace that takes the most room, so that it cannot push out another's.
    fn limit_queue(&mut self) {
        let size = |queued: &QueuedNotice| serde_json::to_string(queued).map_or(0, |text| text.len());
        let mut sizes = BTreeMap::<String, usize>::new();
        for queued in &self.queue {
            *sizes.entry(queued.notice.namespace.clone()).or_default() += size(queued);
        }

        while sizes.values().sum::<usize>() > QUEUE_BYTES_MAX
            && let Some((namespace, n_bytes)) = sizes.iter_mut().max_by_key(|(_, n_bytes)| **n_bytes)
            && let Some(oldest) = self.queue.iter().position(|queued| queued.notice.namespace == *namespace)
        {
            let dropped = self.queue.remove(oldest);
            *n_bytes -= size(&dropped);
            self.count_missed(&dropped.owed, 1);
        }
    }
}

impl ProjectCursor {
    /// Moves up to the first release that is in progress. Returns those that have ended since the previous call, each
    /// with the number of releases just before it that are already pruned. `releases` has the oldest first.
    fn advance<'a>(&mut self, releases: Vec<StoredRelease<'a>>) -> Vec<(StoredRelease<'a>, u64)> {
        if let Some((first, _)) = releases.iter().find(|stored| self.is_number_reused(stored)) {
            *self = ProjectCursor { number: first.spec.number.saturating_sub(1), ..ProjectCursor::default() };
        }

        let mut ended = Vec::new();
        for (release, object) in releases {
            let number = release.spec.number;
            if self.failing == Some(number) && release.status.phase == ReleasePhase::Succeeded {
                self.failing = None;
                ended.push(((release, object), 0));
                continue;
            }
            if number <= self.number {
                continue;
            }
            if release.is_under_way() {
                break;
            }

            let n_pruned = number - self.number - 1;
            self.number = number;
            self.uid.clone_from(&object.meta.uid);
            self.created = self.created.max(object.meta.creation_timestamp);
            if release.status.rolled_out_at.is_some() {
                self.failing = (release.status.phase == ReleasePhase::Failed).then_some(number);
            }
            ended.push(((release, object), n_pruned));
        }
        ended
    }

    /// Returns whether the cursor has passed the number of this release, but with another release.
    fn is_number_reused(&self, (release, object): &StoredRelease) -> bool {
        if self.uid.is_empty() || release.spec.number > self.number {
            return false;
        }
        object.meta.creation_timestamp > self.created
            || release.spec.number == self.number && object.meta.uid != self.uid
    }
}

/// Groups the releases of a namespace by project, without decoding them.
fn projects<'a>(view: &'a View, namespace: &'a str) -> BTreeMap<&'a str, Vec<&'a Arc<Object>>> {
    let mut projects = BTreeMap::<&str, Vec<_>>::new();
    for object in view.objects(&RELEASES, Some(namespace)) {
        if let Some(project) = object.meta.labels.get(RELEASE_OF) {
            projects.entry(project).or_default().push(object);
        }
    }
    projects
}

/// Returns the oldest first.
fn decode<'a>(objects: &[&'a Arc<Object>]) -> Vec<StoredRelease<'a>> {
    let mut releases: Vec<_> = objects.iter().filter_map(|object| Some((Release::of(object)?, *object))).collect();
    releases.sort_by_key(|(release, _)| release.spec.number);
    releases
}

/// Returns the number of the release for which a project has the symptom `ReleaseFailed`.
fn failed_release(view: &View, namespace: &str, project: &str) -> Option<u64> {
    let releases = decode(projects(view, namespace).get(project)?);
    let history = ReleaseHistory::new(releases.into_iter().map(|(release, _)| release).collect());
    history.problem().map(|release| release.spec.number)
}

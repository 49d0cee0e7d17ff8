//! The leader's loop over all local volumes.
//!
//! A node is asked for its copies when it returns, when one of its PVs or PVCs changes, when a backup reads from it, and
//! every ten minutes. The kept answers only say which volumes need something. These are reserved, and judged again from
//! fresh answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use copepod_api::{
    NodeReadiness, Request, StatusResult, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::{Node, PersistentVolume},
    persistent_volumes::{self, HELD_ANNOTATION, MISSING_ON_ANNOTATION},
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    volume_copies::{CopyOrder, CopyState, HAS_VOLUMES_ANNOTATION, UNUSED_COPIES_ANNOTATION, VolumeRecord},
};
use copepod_base::task;
use copepod_forecast::standby_node;
use copepod_store::View;
use futures::{StreamExt, stream};
use serde_json::json;
use tokio::time::Instant;

use super::{
    inventory::{CopyInventory, CopyUsers},
    treatment::{VolumeTreatment, drop_standby, is_of_deleted_volume, node_key, switch_patch},
};
use crate::volume_moves::{VolumeMoves, delete_pod, mover, patch_volume};

/// Between two rounds, and after a node has not answered or a volume was treated.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_secs(2);

/// How long an answer counts; and how long if somebody may be working on that node's disk.
const ANSWER_LIFETIME: Duration = Duration::from_secs(600);
const TROUBLED_ANSWER_LIFETIME: Duration = Duration::from_secs(10);

const VOLUMES_PER_ROUND: usize = 256;
const VOLUMES_AT_ONCE: usize = 16;

/// So many unused copies of a node are named in its annotation.
const NAMED_MAX: usize = 5;

#[derive(Default)]
struct CopySurvey {
    inventory: CopyInventory,
    /// By node: when it was asked, and a hash of its objects then.
    asked: BTreeMap<String, (Instant, u64)>,
    /// When PVs were last treated.
    treated: BTreeMap<String, Instant>,
}

/// What the state says about a node that is to be asked.
#[derive(Default)]
struct SurveyedNode {
    objects: DefaultHasher,
    is_troubled: bool,
}

pub(super) async fn run(moves: &VolumeMoves) {
    let (mut survey, store) = (CopySurvey::default(), moves.store());
    loop {
        let view = store.view();
        let [mut volumes, mut claims, mut nodes] =
            [PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS, NODES].map(|it| store.watch(Some(it), view.revision()));
        let round = task::contain_async("volume survey", &"all volumes", survey.round(moves, view)).await;
        tokio::time::sleep(ROUND_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(round.unwrap_or(TROUBLED_ANSWER_LIFETIME)) => (),
            _ = volumes.next() => (),
            _ = claims.next() => (),
            _ = nodes.next() => (),
            () = moves.backups.reads.noted.notified() => (),
        }
    }
}

impl CopySurvey {
    /// Returns how long the next round may wait if nothing changes.
    async fn round(&mut self, moves: &VolumeMoves, view: View) -> Duration {
        let users = CopyUsers::of(&view);
        let is_troubled = self.ask_due_nodes(moves, &view, &users).await;
        self.treated.retain(|_, at| at.elapsed() < RETRY);
        let by_volume = self.inventory.by_volume();
        let mut due = Vec::new();
        let mut nodes = BTreeSet::new();
        for (handle, volume) in &users.volumes {
            let name = volume.key().name();
            if due.len() < VOLUMES_PER_ROUND
                && !self.treated.contains_key(name)
                && !VolumeTreatment::of(&view, volume, &by_volume).is_nothing()
            {
                due.push(name.to_owned());
                nodes.extend(VolumeRecord::of(volume).map(|record| record.node.to_owned()));
                nodes.extend(by_volume.of(handle).iter().map(|copy| copy.node.clone()));
            }
        }
        if let Err(status) = self.treat(moves, due, nodes).await {
            tracing::debug!(error = status.message(), "failed to check the copies of volumes; it is tried again");
        }
        self.drop_standbys_of_deleted(moves).await;
        let has_told_all = self.tell_of_unused(moves).await;
        match () {
            () if !self.treated.is_empty() || !has_told_all => Duration::ZERO,
            () if is_troubled => RETRY,
            () => ANSWER_LIFETIME,
        }
    }

    /// Returns whether a node has to be asked again soon.
    async fn ask_due_nodes(&mut self, moves: &VolumeMoves, view: &View, users: &CopyUsers) -> bool {
        let nodes = self.surveyed_nodes(view, users);
        self.inventory.0.retain(|node, _| nodes.contains_key(node));
        let read = moves.backups.reads.take();
        self.asked.retain(|node, _| nodes.contains_key(node) && !read.contains(node));
        let (mut due, mut is_troubled) = (BTreeSet::new(), false);
        for (name, node) in nodes {
            let objects = node.objects.finish();
            let is_up =
                view.object(&node_key(&name)).is_some_and(|it| it.node_facts().health != NodeReadiness::Unknown);
            let lifetime = match self.inventory.0.get(&name) {
                Some(Err(_)) | None if is_up => RETRY,
                _ if node.is_troubled => TROUBLED_ANSWER_LIFETIME,
                _ => ANSWER_LIFETIME,
            };
            is_troubled |= lifetime < ANSWER_LIFETIME;
            if self.asked.get(&name).is_none_or(|(at, then)| *then != objects || at.elapsed() >= lifetime) {
                self.asked.insert(name.clone(), (Instant::now(), objects));
                due.insert(name);
            }
        }
        let has_asked = !due.is_empty();
        self.inventory.ask(moves, view, due, false).await;
        is_troubled || has_asked
    }

    /// Those that may have a copy. After a restore of the state, any node may.
    fn surveyed_nodes(&self, view: &View, users: &CopyUsers) -> BTreeMap<String, SurveyedNode> {
        let (mut nodes, mut asks_all) = (BTreeMap::<String, SurveyedNode>::new(), false);
        let by_volume = self.inventory.by_volume();
        for volume in users.volumes.values() {
            let Some(record) = VolumeRecord::of(volume) else { continue };
            asks_all |= record.unverified_since.is_some();
            let claim = persistent_volumes::claim_of_volume(volume).and_then(|key| view.object(&key));
            let holders = by_volume.of(record.handle).iter().map(|copy| copy.node.as_str());
            for name in holders.chain([record.node]).chain(standby_node(volume)).collect::<BTreeSet<_>>() {
                let node = nodes.entry(name.to_owned()).or_default();
                (volume.object().revision.0, claim.map(|claim| claim.revision.0)).hash(&mut node.objects);
                node.is_troubled |= [HELD_ANNOTATION, MISSING_ON_ANNOTATION]
                    .iter()
                    .any(|it| volume.meta().annotations.contains_key(it));
            }
        }
        nodes.retain(|name, _| view.object(&node_key(name)).is_some());
        for object in view.objects(&NODES, None) {
            let (name, annotations) = (object.key.name(), &object.meta.annotations);
            let has_unused = annotations.contains_key(UNUSED_COPIES_ANNOTATION);
            if asks_all || has_unused || annotations.contains_key(HAS_VOLUMES_ANNOTATION) || nodes.contains_key(name) {
                let node = nodes.entry(name.to_owned()).or_default();
                (&object.meta.uid, object.node_facts().health == NodeReadiness::Unknown).hash(&mut node.objects);
                node.is_troubled |= has_unused;
            }
        }
        nodes
    }

    async fn treat(&mut self, moves: &VolumeMoves, names: Vec<String>, nodes: BTreeSet<String>) -> StatusResult<()> {
        self.treated.extend(names.iter().map(|name| (name.clone(), Instant::now())));
        let reserve = |name: String| Some((moves.reserve(std::slice::from_ref(&name))?, name));
        let reserved: Vec<_> = names.into_iter().filter_map(reserve).collect();
        if reserved.is_empty() {
            return Ok(());
        }
        let view = moves.store().linearizable_view().await?;
        self.inventory.ask(moves, &view, nodes.clone(), false).await;
        let by_volume = self.inventory.by_volume();
        let mut treatments = Vec::new();
        for volume in reserved.iter().filter_map(|(_, name)| view.get::<PersistentVolume>("", name)) {
            // A move may have ended since the nodes were chosen.
            if VolumeRecord::of(&volume).is_some_and(|record| nodes.contains(record.node)) {
                let treatment = VolumeTreatment::of(&view, &volume, &by_volume);
                treatments.push(carry_out(moves, volume, treatment));
            }
        }
        let outcomes: Vec<_> = stream::iter(treatments).buffer_unordered(VOLUMES_AT_ONCE).collect().await;
        self.asked.retain(|node, _| !nodes.contains(node));
        outcomes.into_iter().collect()
    }

    async fn drop_standbys_of_deleted(&mut self, moves: &VolumeMoves) {
        let users = CopyUsers::of(&moves.store().view());
        let by_volume = self.inventory.by_volume();
        let orphans = self.inventory.copies().filter(|copy| !users.volumes.contains_key(&copy.handle));
        let left = orphans.filter(|copy| is_of_deleted_volume(copy, by_volume.of(&copy.handle)));
        for (node, order) in left.take(VOLUMES_AT_ONCE).map(drop_standby).collect::<Vec<_>>() {
            if let Err(error) = moves.order::<()>(&node, order).await {
                tracing::debug!(node, %error, "failed to set the standby of a deleted volume aside; it is tried again");
            }
            self.asked.remove(&node);
        }
    }

    /// Names on each node the copies that only a person can decide on. Returns whether that was up to date.
    async fn tell_of_unused(&mut self, moves: &VolumeMoves) -> bool {
        let view = moves.store().view();
        let changed: BTreeSet<String> = self.unused_changes(&view).into_keys().collect();
        if changed.is_empty() {
            return true;
        }
        self.inventory.ask(moves, &view, changed.clone(), false).await;
        let changes = self.unused_changes(&moves.store().view());
        for (node, text) in changes.into_iter().filter(|(node, _)| changed.contains(node)) {
            let patch = json!({"metadata": {"annotations": {UNUSED_COPIES_ANNOTATION: text}}});
            if let Err(status) = moves.store().submit(vec![Request::merge::<Node>(&mover(), "", &node, patch)]).await {
                tracing::debug!(node, error = status.message(), "failed to record the unused copies of a node");
            }
        }
        false
    }

    fn unused_changes(&self, view: &View) -> BTreeMap<String, Option<String>> {
        let users = CopyUsers::of(view);
        let changes = self.inventory.0.iter().filter_map(|(node, answer)| {
            let unused =
                answer.as_ref().ok()?.iter().filter(|it| users.state_of(it) == CopyState::Unused && !it.is_empty);
            let named = unused.map(|copy| match users.describe(copy).claim {
                Some(claim) => format!("{} (PV {}, PVC {claim})", copy.id, copy.handle),
                None => format!("{} (PV {})", copy.id, copy.handle),
            });
            let mut named: Vec<String> = named.collect();
            named.sort();
            let n_more = named.len().saturating_sub(NAMED_MAX);
            named.truncate(NAMED_MAX);
            named.extend((n_more > 0).then(|| format!("and {n_more} more")));
            let text = (!named.is_empty()).then(|| named.join(", "));
            let stored = view.object(&node_key(node))?.meta.annotations.get(UNUSED_COPIES_ANNOTATION);
            (stored != text.as_deref()).then(|| (node.clone(), text))
        });
        changes.collect()
    }
}

async fn carry_out(
    moves: &VolumeMoves,
    volume: TypedObject<PersistentVolume>,
    treatment: VolumeTreatment,
) -> StatusResult<()> {
    let (name, mut requests) = (volume.key().name(), Vec::new());
    if let Some(((copy, claim), record)) = treatment.switch_to.zip(VolumeRecord::of(&volume)) {
        let (handle, generation) = (record.handle.to_owned(), record.next_generation(Timestamp::now()));
        let order = CopyOrder::Adopt { id: copy.id, handle, generation, claim };
        let generation = moves.order::<u64>(&copy.node, order).await?;
        tracing::info!(volume = name, from = record.node, to = copy.node, "a PV is pointed to its newest copy");
        requests.push(patch_volume(volume.object(), switch_patch(&copy.node, generation)));
    }
    if !treatment.annotations.is_empty() {
        if let Some(Some(why)) = treatment.annotations.get(HELD_ANNOTATION) {
            tracing::warn!(volume = name, why, "no pod gets a volume");
        }
        requests.push(patch_volume(volume.object(), json!({"metadata": {"annotations": treatment.annotations}})));
    }
    requests.extend(treatment.misplaced.iter().map(|pod| delete_pod(pod)));
    // Markers come first, as they outlast the state. One that cannot be written does not keep pods waiting.
    let mut outcome = Ok(());
    for (node, order) in treatment.orders {
        outcome = outcome.and(moves.order::<serde_json::Value>(&node, order).await.map(drop));
    }
    if !requests.is_empty() {
        moves.store().submit(requests).await?;
    }
    Ok(outcome?)
}

//! Has nodes make and remove clones and snapshots of local volumes, while this server leads. What is to be done follows
//! from the view (`copepod_controllers`' `LocalTask`); here is only the way to the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use copepod_api::{Backoff, Key, Timestamp, resource::PERSISTENT_VOLUMES};
use copepod_archive::{NodeGreeting, VolumeOperation, VolumePlace, VolumeTransfer};
use copepod_controllers::storage::local::{
    snapshots::{SNAPSHOT_CONTENTS, SNAPSHOTS},
    tasks::LocalTask,
};
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{sync::Semaphore, time::Instant};

use crate::backups::ClusterBackups;

/// Each takes a thread, which only waits.
const COPIES_AT_ONCE: usize = 32;

/// So many of them may be of one namespace, whose other tasks wait outside the common queue.
const COPIES_PER_NAMESPACE: usize = 4;

/// After a task has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(120));

/// Gives tasks their turns.
struct CopyQueue {
    all: Arc<Semaphore>,
    namespaces: BTreeMap<String, Weak<Semaphore>>,
}

impl Default for CopyQueue {
    fn default() -> CopyQueue {
        CopyQueue { all: Arc::new(Semaphore::new(COPIES_AT_ONCE)), namespaces: BTreeMap::new() }
    }
}

impl CopyQueue {
    /// The turn lasts until what the future returns is dropped.
    fn turn(&mut self, namespace: &str) -> impl Future<Output = impl Send + use<>> + use<> {
        let share = self.namespaces.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let share = Arc::new(Semaphore::new(COPIES_PER_NAMESPACE));
            self.namespaces.retain(|_, share| share.strong_count() > 0);
            self.namespaces.insert(namespace.to_owned(), Arc::downgrade(&share));
            share
        });
        let all = self.all.clone();
        async move { (share.acquire_owned().await, all.acquire_owned().await) }
    }
}

/// Runs until dropped.
pub fn run(backups: Arc<ClusterBackups>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut under_way, mut busy) = (FuturesUnordered::new(), BTreeSet::<Key>::new());
        let (mut queue, mut backoffs) = (CopyQueue::default(), BTreeMap::<String, Duration>::new());
        loop {
            let view = backups.store.view();
            let [mut volumes, mut contents, mut snapshots] = [PERSISTENT_VOLUMES, SNAPSHOT_CONTENTS, SNAPSHOTS]
                .map(|resource| backups.store.watch(Some(resource), view.revision()));
            let tasks = LocalTask::all(&view);
            let ids: BTreeSet<String> = tasks.iter().map(id_of).collect();
            backoffs.retain(|id, _| ids.contains(id));
            for task in tasks.into_iter().filter(|task| busy.insert(task.object.key.clone())) {
                let backoff = backoffs.entry(id_of(&task)).and_modify(|it| *it = BACKOFF.after(*it));
                let (backoff, turn) = (*backoff.or_insert(BACKOFF.first), queue.turn(&namespace_of(&task)));
                under_way.push(carry_out(backups.clone(), turn, task, backoff));
            }
            drop(view);
            tokio::select! {
                Some(key) = under_way.next(), if !under_way.is_empty() => drop(busy.take(&key)),
                _ = volumes.next() => (),
                _ = contents.next() => (),
                _ = snapshots.next() => (),
            }
        }
    })
}

/// Tells the removal of a snapshot from its copy.
fn id_of(task: &LocalTask) -> String {
    format!("{} {}", task.object.meta.uid, task.source.is_some())
}

/// That of the claim or the VolumeSnapshot that the task is for.
fn namespace_of(task: &LocalTask) -> String {
    let owner = if task.makes_volume() { "claimRef" } else { "volumeSnapshotRef" };
    task.object.value()["spec"][owner]["namespace"].as_str().unwrap_or_default().to_owned()
}

async fn carry_out(backups: Arc<ClusterBackups>, turn: impl Future, task: LocalTask, backoff: Duration) -> Key {
    let turn = turn.await;
    let asked = copepod_base::task::contain_async("volume copy", &task.object.key, ask_node(&backups, &task)).await;
    let failure = match asked {
        Ok(answer) => answer.err().map(|error| error.to_string()),
        Err(_) => Some("the leader panicked on this copy; its log has the details".to_owned()),
    };
    drop(turn);
    let is_recorded = match task.finish(&backups.store.view(), failure.as_deref(), Timestamp::now()) {
        Some(request) => backups.store.submit(vec![request]).await.is_ok(),
        None => true,
    };
    if failure.is_some() || !is_recorded {
        // The object's deletion ends the wait, since its files are to be removed.
        let (until, key) = (Instant::now() + backoff, &task.object.key);
        let is_live = || backups.store.view().object(key).is_some_and(|object| !object.meta.is_terminating());
        let was_live = !task.object.meta.is_terminating();
        tokio::time::sleep(BACKOFF.first).await;
        while Instant::now() < until && is_live() == was_live {
            tokio::time::sleep(BACKOFF.first).await;
        }
    }
    task.object.key.clone()
}

async fn ask_node(backups: &ClusterBackups, task: &LocalTask) -> io::Result<()> {
    let (namespace, claim) =
        task.claim.as_ref().map(|key| (key.namespace().to_owned(), key.name().to_owned())).unwrap_or_default();
    let operation = match task.source.clone() {
        Some(from) => VolumeOperation::Copy { from, is_volume: task.makes_volume() },
        None => VolumeOperation::Remove,
    };
    let place = VolumePlace::Local { handle: task.handle.clone() };
    let transfer = VolumeTransfer { namespace, claim, place, operation, companions: Vec::new(), size: None };
    backups.ask_node::<NodeGreeting>(&task.node, transfer).await.map(drop)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_namespace_with_many_copies_keeps_no_other_waiting() {
        let mut queue = CopyQueue::default();
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(queue.turn("busy"))).collect();
        let mut turns: Vec<_> = waiting.iter_mut().filter_map(|turn| turn.now_or_never()).collect();
        assert_eq!(turns.len(), COPIES_PER_NAMESPACE);
        assert!(queue.turn("other").now_or_never().is_some());
        turns.pop();
        assert!(waiting[COPIES_PER_NAMESPACE].as_mut().now_or_never().is_some());
    }
}

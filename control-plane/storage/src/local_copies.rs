//! Has nodes make and remove clones and snapshots of local volumes, while this server leads. What is to be done follows
//! from the view (`copepod_controllers`' `LocalTask`); here is only the way to the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use copepod_api::{Backoff, Key, Timestamp, persistent_volumes::COPY_ERROR_ANNOTATION, resource::PERSISTENT_VOLUMES};
use copepod_archive::{DirectoryCopy, NodeGreeting, VolumeOperation, VolumePlace, VolumeTransfer};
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
        let mut under_way = FuturesUnordered::<BoxFuture<'_, Vec<Key>>>::new();
        let mut busy = BTreeSet::<Key>::new();
        let (mut queue, mut backoffs) = (CopyQueue::default(), BTreeMap::<String, Duration>::new());
        loop {
            let view = backups.store.view();
            let [mut volumes, mut contents, mut snapshots] = [PERSISTENT_VOLUMES, SNAPSHOT_CONTENTS, SNAPSHOTS]
                .map(|resource| backups.store.watch(Some(resource), view.revision()));
            let groups = LocalTask::groups(&view);
            let ids: BTreeSet<String> = groups.iter().map(|group| id_of(&group[0])).collect();
            backoffs.retain(|id, _| ids.contains(id));
            for group in groups {
                if group.iter().any(|task| busy.contains(&task.object.key)) {
                    continue;
                }
                busy.extend(group.iter().map(|task| task.object.key.clone()));

                let backoff = backoffs.entry(id_of(&group[0])).and_modify(|it| *it = BACKOFF.after(*it));
                let (backoff, turn) = (*backoff.or_insert(BACKOFF.first), queue.turn(group[0].namespace()));
                under_way.push(Box::pin(carry_out(backups.clone(), turn, group, backoff)));
            }
            drop(view);
            tokio::select! {
                Some(keys) = under_way.next(), if !under_way.is_empty() => busy.retain(|key| !keys.contains(key)),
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

/// Does a group of tasks, which is not empty, and returns their keys.
async fn carry_out(
    backups: Arc<ClusterBackups>,
    turn: impl Future,
    group: Vec<LocalTask>,
    backoff: Duration,
) -> Vec<Key> {
    let (task, others) = (&group[0], &group[1..]);
    let key = &task.object.key;
    let turn = turn.await;
    let failure = match copepod_base::task::contain_async("volume copy", key, ask_node(&backups, task, others)).await {
        Ok(answer) => answer.err().map(|error| error.to_string()),
        Err(_) => Some("the leader panicked on this copy; its log has the details".to_owned()),
    };
    drop(turn);

    let requests: Vec<_> = {
        let view = backups.store.view();
        group.iter().filter_map(|task| task.finish(&view, failure.as_deref(), Timestamp::now())).collect()
    };
    let is_recorded = requests.is_empty() || backups.store.submit(requests).await.is_ok();
    if failure.is_some() || !is_recorded {
        // The object's deletion ends the wait, since its files are to be removed. So does a request for a new attempt,
        // which removes the error of a volume.
        let until = Instant::now() + backoff;
        let was_live = !task.object.meta.is_terminating();
        let is_unchanged = || {
            let view = backups.store.view();
            let live = view.object(key).filter(|object| !object.meta.is_terminating());
            let is_retried = live.is_some_and(|it| !it.meta.annotations.contains_key(COPY_ERROR_ANNOTATION));
            live.is_some() == was_live && !(task.makes_volume() && is_recorded && is_retried)
        };
        tokio::time::sleep(BACKOFF.first).await;
        while Instant::now() < until && is_unchanged() {
            tokio::time::sleep(BACKOFF.first).await;
        }
    }
    group.iter().map(|task| task.object.key.clone()).collect()
}

async fn ask_node(backups: &ClusterBackups, task: &LocalTask, others: &[LocalTask]) -> io::Result<()> {
    let (namespace, claim) =
        task.claim.as_ref().map(|key| (key.namespace().to_owned(), key.name().to_owned())).unwrap_or_default();
    let others = others.iter().filter_map(|other| {
        let claim = other.claim.as_ref()?.name().to_owned();
        Some(DirectoryCopy { claim, from: other.source.clone()?, to: other.handle.clone() })
    });
    let operation = match task.source.clone() {
        Some(from) => VolumeOperation::Copy {
            from,
            is_volume: task.makes_volume(),
            others: others.collect(),
            is_for_preview: task.is_of_parent(),
        },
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

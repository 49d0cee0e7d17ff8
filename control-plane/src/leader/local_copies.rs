//! Has nodes make and remove clones and snapshots of local volumes, while this server leads. What is to be done follows
//! from the view (`copepod_controllers`' `LocalTask`); here is only the way to the nodes.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use copepod_api::{Key, Timestamp, resource::PERSISTENT_VOLUMES};
use copepod_archive::{NodeGreeting, VolumeLink, VolumeOperation, VolumePlace, VolumeTransfer};
use copepod_controllers::storage::local::{
    snapshots::{SNAPSHOT_CONTENTS, SNAPSHOTS},
    tasks::LocalTask,
};
use copepod_store::ClusterStore;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{runtime::Handle, sync::Semaphore};
use tokio_util::sync::CancellationToken;

use crate::backups::ClusterBackups;

/// Each takes a thread, which only waits.
const COPIES_AT_ONCE: usize = 32;

/// The pause after a task has failed.
const RETRY: Duration = Duration::from_secs(5);

/// Runs until dropped.
pub async fn run(backups: Arc<ClusterBackups>) {
    let (mut under_way, mut busy) = (FuturesUnordered::new(), BTreeSet::<Key>::new());
    let turns = Arc::new(Semaphore::new(COPIES_AT_ONCE));
    loop {
        let view = backups.store.view();
        let [mut volumes, mut contents, mut snapshots] = [PERSISTENT_VOLUMES, SNAPSHOT_CONTENTS, SNAPSHOTS]
            .map(|resource| backups.store.watch(Some(resource), view.revision()));
        for task in LocalTask::all(&view).into_iter().filter(|task| busy.insert(task.object.key.clone())) {
            under_way.push(carry_out(backups.clone(), turns.clone(), task));
        }
        drop(view);
        tokio::select! {
            Some(key) = under_way.next(), if !under_way.is_empty() => drop(busy.take(&key)),
            _ = volumes.next() => (),
            _ = contents.next() => (),
            _ = snapshots.next() => (),
        }
    }
}

async fn carry_out(backups: Arc<ClusterBackups>, turns: Arc<Semaphore>, task: LocalTask) -> Key {
    let turn = turns.acquire().await;
    let failure = ask_node(&backups, &task).await.err().map(|error| error.to_string());
    drop(turn);
    let is_recorded = match task.finish(&backups.store.view(), failure.as_deref(), Timestamp::now()) {
        Some(request) => backups.store.submit(vec![request]).await.is_ok(),
        None => true,
    };
    if failure.is_some() || !is_recorded {
        tokio::time::sleep(RETRY).await;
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
    let transfer =
        VolumeTransfer { namespace, claim, place: VolumePlace::Local { handle: task.handle.clone() }, operation };
    let (from_node, to_node) = backups
        .open_tunnel(&task.node, transfer)
        .await
        .map_err(|status| io::Error::other(status.message().to_owned()))?;
    // The thread ends with this task.
    let stop = CancellationToken::new();
    let _leads = stop.clone().drop_guard();
    let mut link = VolumeLink::over_messages(Handle::current(), from_node.take_until(stop.cancelled_owned()), to_node);
    tokio::task::spawn_blocking(move || link.reader.read_document::<NodeGreeting>().map(drop)).await?
}

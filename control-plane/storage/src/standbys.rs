//! Keeps the standbys of local volumes up to date while this server leads.
//!
//! What is to be done follows from the view (`copepod_forecast::StandbyTask`). A task is dropped as soon as the view no
//! longer asks for it, which also ends its round. What a standby holds is always asked of its node, so the next leader
//! needs nothing from this one. The survey removes the standbys that nobody needs (`volume_copies/treatment.rs`).

mod keeper;
mod placement;
mod status;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use copepod_base::{lock, task};
use copepod_forecast::{StandbyTask, StandbyWork};
use futures::{
    StreamExt,
    future::{AbortHandle, abortable},
    stream::FuturesUnordered,
};
use tokio::time::Instant;

use self::{
    keeper::{StandbyKeeper, StandbyResources},
    status::StatusWriter,
};
use crate::volume_moves::VolumeMoves;

/// Between two looks at the view, or so many times as long as the last one took, up to `PODS_INTERVAL`.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
const REST_PER_LOOK: u32 = 20;

/// Pods decide which claims belong together. They change too often to be watched for that.
const PODS_INTERVAL: Duration = Duration::from_secs(2);

/// After a task has panicked.
const PANIC_RETRY: Duration = Duration::from_secs(30);

/// Runs on the leader until dropped.
pub async fn run(moves: Arc<VolumeMoves>) {
    let resources = StandbyResources { queue: Mutex::default(), rests: Mutex::default(), rooms: Mutex::default() };
    let mut under_way = FuturesUnordered::new();
    let mut running = BTreeMap::<StandbyTask, AbortHandle>::new();
    loop {
        let view = moves.store().view();
        let [mut volumes, mut claims, mut nodes] = [PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS, NODES]
            .map(|it| moves.store().watch(Some(it), view.revision()));
        let began = Instant::now();
        let found = task::blocking("standby tasks", move || StandbyTask::all(&view)).await;
        if let Ok(tasks) = found {
            let mut former = std::mem::take(&mut running);
            for task in tasks {
                let handle = former.remove(&task).unwrap_or_else(|| {
                    let (work, handle) = abortable(carry_out(&moves, &resources, task.clone()));
                    under_way.push(work);
                    handle
                });
                running.insert(task, handle);
            }
            former.values().for_each(AbortHandle::abort);
        }
        lock(&resources.rests).retain(|_, until| *until > Instant::now());
        lock(&resources.rooms).retain(|volume, _| running.keys().flat_map(|it| &it.volumes).any(|it| it.0 == *volume));
        let has_tasks = !running.is_empty();
        let rest = LOOK_INTERVAL.max(began.elapsed() * REST_PER_LOOK).min(PODS_INTERVAL);
        let changed = async {
            tokio::time::sleep(rest).await;
            tokio::select! {
                () = tokio::time::sleep(PODS_INTERVAL), if has_tasks => (),
                _ = volumes.next() => (),
                _ = claims.next() => (),
                _ = nodes.next() => (),
            }
        };
        let work = async {
            while under_way.next().await.is_some() {}
            std::future::pending::<()>().await
        };
        tokio::select! {
            () = changed => (),
            () = work => (),
        }
    }
}

/// Runs until it is dropped. Others may change what it has written, so that is checked now and then.
async fn carry_out(moves: &VolumeMoves, resources: &StandbyResources, task: StandbyTask) {
    let subject = format!("{}/{}", task.namespace, task.claims.join(","));
    loop {
        let writer = StatusWriter { moves, task: &task };
        let work = async {
            match &task.work {
                StandbyWork::Keep(duty) => StandbyKeeper::new(writer, resources, duty).run().await,
                StandbyWork::Report { reason, message, interval } => writer.report(*reason, message, *interval).await,
                StandbyWork::Remove => writer.write(None).await,
            }
        };
        let has_ended = task::contain_async("standby", &subject, work).await.is_ok();
        tokio::time::sleep(if has_ended { PODS_INTERVAL } else { PANIC_RETRY }).await;
    }
}

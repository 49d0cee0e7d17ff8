//! Takes the backups of BackupSchedules while this server leads. Each schedule runs on its own, so none waits for the
//! hooks or the store of another. How far it is stands in its status, so the next leader goes on from there.

mod leader_source;
pub(crate) mod proposals;
pub(crate) mod repositories;
mod status;
mod timing;

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::json::set_field;
use copepod_api::{Object, Status, Timestamp, backups::host_data::saves_host_paths, resource::BACKUP_SCHEDULES, time};
use copepod_base::{lock, task};
use futures::{
    StreamExt,
    future::{AbortHandle, BoxFuture, abortable},
    stream::FuturesUnordered,
};
use serde_json::json;

use self::{
    leader_source::{BackupOrder, LeaderSource, TakenBackup},
    status::{COMPLETED, FAILED, INCOMPLETE, SUSPENDED, abridged},
    timing::Step,
};
use crate::backups::ClusterBackups;

/// The longest pause: clocks may be corrected.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// After a status could not be written.
const RETRY: Duration = Duration::from_secs(1);

/// The backoff after a transient failure. Each attempt may pause pods, so there are few.
const BACKOFF: [Duration; 4] =
    [Duration::from_secs(10), Duration::from_secs(60), Duration::from_secs(300), Duration::from_secs(1800)];

/// How often the status is told what a running backup is busy with. Short backups never write that.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until dropped.
pub fn run(backups: Arc<ClusterBackups>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let elected = Instant::now();
        let mut steps = FuturesUnordered::new();
        // The schedules that are in a step, by their uids.
        let mut busy = BTreeMap::<String, AbortHandle>::new();
        loop {
            let view = backups.store.view();
            let mut changes = backups.store.watch(Some(BACKUP_SCHEDULES), view.revision());
            let schedules: Vec<Arc<Object>> = view.objects(&BACKUP_SCHEDULES, None).cloned().collect();
            drop(view);
            let deleted = busy.iter().filter(|(uid, _)| schedules.iter().all(|schedule| schedule.meta.uid != **uid));
            deleted.for_each(|(_, step)| step.abort());
            let mut pause = PAUSE_MAX;
            for schedule in schedules {
                let (uid, now) = (schedule.meta.uid.clone(), Timestamp::now());
                if busy.contains_key(&uid) {
                    continue;
                }
                match task::contain("backup schedule", &schedule.key, || timing::next_step(schedule.value(), now)) {
                    Ok(Step::Wait(Some(until))) => pause = pause.min(until.duration_since(now).unsigned_abs()),
                    Ok(Step::Wait(None)) | Err(_) => (),
                    Ok(step) => {
                        let (work, handle) = abortable(carry_out(&backups, schedule, step, elected));
                        busy.insert(uid.clone(), handle);
                        steps.push(async move { (uid, work.await) });
                    }
                }
            }
            tokio::select! {
                Some((uid, _)) = steps.next() => drop(busy.remove(&uid)),
                _ = tokio::time::timeout(pause, changes.next()) => (),
            }
        }
    })
}

async fn carry_out(backups: &Arc<ClusterBackups>, schedule: Arc<Object>, step: Step, elected: Instant) {
    let written = match step {
        Step::BackUp => back_up(backups, &schedule, elected).await,
        Step::Report { reason, is_repeated } => {
            let message = match reason {
                SUSPENDED if backups.store.view().is_rehearsal() => "this cluster is a rehearsal, and takes no backups",
                SUSPENDED => "no backup is taken while spec.suspend is true",
                _ => "the leader changed during the backup",
            };
            let status = if is_repeated { json!({"observedGeneration": null}) } else { json!({}) };
            status::report(backups, &schedule, status, reason, message, &[]).await
        }
        Step::Wait(_) => Ok(()),
    };
    if let Err(status) = written {
        tracing::warn!(schedule = schedule.key.name(), %status, "failed to update the BackupSchedule status; retrying");
        tokio::time::sleep(RETRY).await;
    }
}

async fn back_up(backups: &Arc<ClusterBackups>, schedule: &Object, elected: Instant) -> Result<(), Status> {
    let (value, now) = (schedule.value(), Timestamp::now());
    let spec = match timing::spec_of(value) {
        Ok(spec) => spec,
        Err(why) => {
            let message = format!("no backup was written: {why}");
            return status::report(backups, schedule, json!({}), FAILED, &message, &[]).await;
        }
    };
    let order = BackupOrder {
        schedule: schedule.key.name().to_owned(),
        spec,
        n_kept: timing::n_kept(value, now),
        has_host_paths: saves_host_paths(value) == Some(true),
        has_repository: timing::has_repository(value),
    };
    let (began, n_retries) = (time::rfc3339(now), timing::retries(value, now));
    let destination = order.spec.destination.clone();
    let status = json!({
        "active": true, "lastScheduleTime": began, "observedGeneration": value["metadata"]["generation"],
        "retryTime": null, "retries": (n_retries > 0).then_some(n_retries),
        "repository": if order.has_repository { &*destination } else { "" },
    });
    status::update(backups, schedule, status).await?;
    let source = LeaderSource::new(backups.clone(), elected);
    let _runs = source.stop.clone().drop_guard();
    let progress = report_progress(backups, schedule, source.saving.clone());
    let work = task::blocking("scheduled backup", move || {
        let mut findings = Vec::new();
        (source.take_backup(&order, &mut findings), findings)
    });
    let (taken, findings) = tokio::select! {
        done = work => done.unwrap_or_else(|error| (Err(io::Error::other(error)), Vec::new())),
        never = progress => match never {},
    };

    let captured = taken.iter().flat_map(|taken| &taken.volumes).filter_map(|volume| volume.taken).max();
    let coverage = taken.as_ref().ok().map(|taken| json!(taken.coverage));
    let (mut status, reason, mut message, may_pass) = match taken {
        Ok(TakenBackup { id, summary, problems, .. }) if problems.is_empty() => {
            let status = json!({"lastBackup": id, "repository": destination, "lastSuccessfulTime": began});
            (status, COMPLETED, format!("backup {id} has {summary}"), false)
        }
        Ok(TakenBackup { id, problems, volumes, has_met_outage, .. }) => {
            status::report_to_claims(backups, &volumes).await;
            let message = format!("backup {id} was written, but {}", abridged(&problems));
            (json!({"lastBackup": id, "repository": destination}), INCOMPLETE, message, has_met_outage)
        }
        Err(error) => (json!({}), FAILED, format!("no backup was written: {error}"), is_transient(&error)),
    };
    if let Some(coverage) = coverage {
        set_field(&mut status, ["coverage"], coverage);
    }
    if let Some(captured) = captured {
        set_field(&mut status, ["lastDataTime"], json!(time::rfc3339(captured)));
    }
    if let Some(backoff) = BACKOFF.get(n_retries).filter(|_| may_pass) {
        let at = time::rfc3339(Timestamp::now() + *backoff);
        message = format!("{message}; retrying by {at}");
        set_field(&mut status, ["retryTime"], json!(at));
    }
    status::report(backups, schedule, status, reason, &message, &findings).await
}

async fn report_progress(
    backups: &ClusterBackups,
    schedule: &Object,
    saving: Arc<Mutex<String>>,
) -> std::convert::Infallible {
    let mut told = String::new();
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let present = lock(&saving).clone();
        if present != told && status::update(backups, schedule, json!({"saving": present})).await.is_ok() {
            told = present;
        }
    }
}

/// Whether an error can pass without anybody changing the schedule, its credentials or the repository.
pub(crate) fn is_transient(error: &io::Error) -> bool {
    use ErrorKind::{InvalidData, InvalidInput, PermissionDenied, StorageFull, Unsupported};
    !matches!(error.kind(), InvalidData | InvalidInput | PermissionDenied | StorageFull | Unsupported)
}

//! Takes the backups of BackupSchedules, one at a time, while this server leads. How far each schedule is stands in its
//! status, so the next leader goes on from there.

use std::{
    io::{self, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    Object, Patch, Request, RequestAction, RequestTarget, Status, Timestamp, User, WriteOptions,
    k8s_openapi::api::core::v1::Event, resource::PERSISTENT_VOLUME_CLAIMS, time,
};
use copepod_archive::{VolumeLink, VolumeOperation};
use copepod_backup::{BackupSource, SavedVolume, size_for_people};
use copepod_store::ClusterStore;
use futures::StreamExt;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{
    admin_api,
    backups::{
        ClusterBackups,
        schedule::{BACKUP_SCHEDULES, BackupScheduleSpec},
        volumes::VolumeRequest,
    },
};

const USER: &str = "system:controller:backup-schedules";

/// The longest pause: clocks may be corrected.
const PAUSE_MAX: Duration = Duration::from_secs(600);

const RETRY: Duration = Duration::from_secs(1);

/// For so long after an election, a node that is not connected is waited for: it is looking for the new leader.
const NODES_RETURN: Duration = Duration::from_secs(20);

/// As many problems as people read in a condition.
const PROBLEMS_MAX: usize = 5;

const INTERRUPTED: &str = "Interrupted";
const SUSPENDED: &str = "Suspended";
const COMPLETED: &str = "Completed";

#[derive(Debug, PartialEq, Eq)]
enum Step {
    BackUp,
    /// Says that no backup was taken, and whether it is taken again at once.
    Report {
        reason: &'static str,
        is_repeated: bool,
    },
    Wait(Option<Timestamp>),
}

fn spec_of(schedule: &Value) -> BackupScheduleSpec {
    serde_json::from_value(schedule["spec"].clone()).unwrap_or_default()
}

/// A new or changed schedule is due at once, so that a wrong password shows now and not at night.
fn next_step(schedule: &Value, now: Timestamp) -> Step {
    let (spec, status) = (spec_of(schedule), &schedule["status"]);
    let reason = &status["conditions"][0]["reason"];
    if spec.suspend {
        return if reason == SUSPENDED {
            Step::Wait(None)
        } else {
            Step::Report { reason: SUSPENDED, is_repeated: true }
        };
    }
    if status["active"] == true {
        // Only once: the backup itself may be what ends servers.
        return Step::Report { reason: INTERRUPTED, is_repeated: reason != INTERRUPTED };
    }
    let last = status["lastScheduleTime"].as_str().and_then(|last| last.parse().ok());
    match last
        .filter(|_| status["observedGeneration"] == schedule["metadata"]["generation"])
        .map(|last| spec.next(last))
    {
        Some(Ok(next)) if next > now => Step::Wait(Some(next)),
        Some(Err(_)) => Step::Wait(None),
        _ => Step::BackUp,
    }
}

/// Runs until dropped.
pub async fn run(backups: Arc<ClusterBackups>) {
    let elected = Instant::now();
    loop {
        let view = backups.store.view();
        let mut changes = backups.store.watch(Some(BACKUP_SCHEDULES), view.revision());
        let keys: Vec<_> = view.objects(&BACKUP_SCHEDULES, None).map(|schedule| schedule.key.clone()).collect();
        drop(view);
        let mut pause = PAUSE_MAX;
        for key in keys {
            let Some(schedule) = backups.store.view().object(&key).cloned() else { continue };
            let now = Timestamp::now();
            let written = match next_step(schedule.value(), now) {
                Step::BackUp => back_up(&backups, &schedule, elected).await,
                Step::Report { reason, is_repeated } => {
                    let message = match reason {
                        SUSPENDED => "no backup is taken while spec.suspend is true",
                        _ => "the server that was taking a backup has stopped leading",
                    };
                    let status = if is_repeated { json!({"observedGeneration": null}) } else { json!({}) };
                    report(&backups, &schedule, status, reason, message).await
                }
                Step::Wait(until) => {
                    pause = until.map_or(pause, |until| pause.min(until.duration_since(now).unsigned_abs()));
                    Ok(())
                }
            };
            if let Err(status) = written {
                tracing::warn!(schedule = key.name(), %status, "the status of a schedule of backups cannot be written");
                pause = RETRY;
            }
        }
        let _ = tokio::time::timeout(pause, changes.next()).await;
    }
}

async fn back_up(backups: &Arc<ClusterBackups>, schedule: &Object, elected: Instant) -> Result<(), Status> {
    let (name, began) = (schedule.key.name().to_owned(), time::rfc3339(Timestamp::now()));
    let generation = &schedule.value()["metadata"]["generation"];
    let status = json!({"active": true, "lastScheduleTime": began, "observedGeneration": generation});
    backups.store.submit(vec![status_patch(schedule, status)]).await?;
    let source =
        LeaderSource { backups: backups.clone(), runtime: Handle::current(), stop: CancellationToken::new(), elected };
    let (_leads, spec) = (source.stop.clone().drop_guard(), spec_of(schedule.value()));
    let taken = tokio::task::spawn_blocking(move || source.take_backup(&name, &spec)).await;
    match taken.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(TakenBackup { id, summary, problems }) if problems.is_empty() => {
            let status = json!({"lastBackup": id, "lastSuccessfulTime": began});
            report(backups, schedule, status, COMPLETED, &format!("backup {id} has {summary}")).await
        }
        Ok(TakenBackup { id, problems, .. }) => {
            let (first, rest) = problems.split_at(problems.len().min(PROBLEMS_MAX));
            let more = if rest.is_empty() { String::new() } else { format!("; and {} more", rest.len()) };
            let message = format!("backup {id} was written, but {}{more}", first.join("; "));
            report(backups, schedule, json!({"lastBackup": id}), "BackupIncomplete", &message).await
        }
        Err(error) => {
            report(backups, schedule, json!({}), "BackupFailed", &format!("no backup was written: {error}")).await
        }
    }
}

/// Sets the condition and the other fields in `status`, and records an event.
async fn report(
    backups: &ClusterBackups,
    schedule: &Object,
    mut status: Value,
    reason: &str,
    message: &str,
) -> Result<(), Status> {
    let (now, name, before) = (Timestamp::now(), schedule.key.name(), &schedule.value()["status"]["conditions"][0]);
    let (holds, kind) = if reason == COMPLETED { ("True", "Normal") } else { ("False", "Warning") };
    match reason {
        COMPLETED => tracing::info!(schedule = name, "{message}"),
        _ => tracing::error!(schedule = name, "{message}"),
    }
    let at = time::rfc3339(now);
    let since = before["lastTransitionTime"].as_str().filter(|_| before["status"] == holds).unwrap_or(&at);
    status["active"] = json!(false);
    status["conditions"] = json!([{
        "type": "BackedUp", "status": holds, "reason": reason, "message": message, "lastTransitionTime": since,
        "observedGeneration": schedule.value()["metadata"]["generation"],
    }]);
    backups.store.submit(vec![status_patch(schedule, status)]).await?;
    let event_name = format!("{name}.{:x}", now.as_nanosecond());
    let object = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": {"name": event_name, "namespace": "default"},
        "involvedObject": {"apiVersion": "copepod.io/v1", "kind": "BackupSchedule", "name": name, "uid": schedule.meta.uid},
        "type": kind, "reason": reason, "message": message, "count": 1, "firstTimestamp": at, "lastTimestamp": at,
        "source": {"component": "backup-schedules"},
    });
    let event = Request::of::<Event>(&User::system(USER), "default", &event_name, "", RequestAction::Create { object });
    backups.store.submit(vec![event]).await.map(drop)
}

fn status_patch(schedule: &Object, status: Value) -> Request {
    let target = RequestTarget {
        resource: BACKUP_SCHEDULES,
        version: "v1".into(),
        namespace: "".into(),
        name: schedule.key.name().into(),
        subresource: "status".into(),
    };
    let patch = Patch::Merge(json!({"metadata": {"uid": schedule.meta.uid}, "status": status}));
    let options = WriteOptions { field_manager: USER.to_owned(), ..WriteOptions::default() };
    Request { user: User::system(USER), target, action: RequestAction::Patch { patch }, options }
}

struct TakenBackup {
    id: String,
    summary: String,
    problems: Vec<String>,
}

/// The cluster as its leader reads it.
struct LeaderSource {
    backups: Arc<ClusterBackups>,
    runtime: Handle,
    /// Cancelled when this server stops leading.
    stop: CancellationToken,
    elected: Instant,
}

impl LeaderSource {
    fn take_backup(&self, name: &str, spec: &BackupScheduleSpec) -> io::Result<TakenBackup> {
        let access = spec.unseal(name, &self.backups.keys)?;
        let selector = spec.selector().map_err(io::Error::other)?;
        let repository = access.open_or_create(&spec.destination, self.runtime.clone())?;
        let (id, report) = repository.save(self, selector.as_ref(), name, false)?;
        let mut problems = report.problems();
        if spec.keep > 0
            && let Err(error) = repository.prune(&id, spec.keep as usize, Timestamp::now())
        {
            problems.push(format!("old backups cannot be removed: {error}"));
        }
        let new = size_for_people(report.volumes.iter().map(|volume| volume.n_new_bytes).sum());
        Ok(TakenBackup {
            id,
            summary: format!("the state and {} volumes, with {new} of new data", report.volumes.len()),
            problems,
        })
    }

    fn wait<T>(&self, work: impl Future<Output = Result<T, Status>>) -> io::Result<T> {
        let done = self.runtime.block_on(self.stop.run_until_cancelled(work)).ok_or_else(has_stopped)?;
        done.map_err(|status| io::Error::other(status.message().to_owned()))
    }
}

fn has_stopped() -> io::Error {
    io::Error::other("this server has stopped leading")
}

impl BackupSource for LeaderSource {
    fn claims(&self) -> io::Result<Vec<Value>> {
        let view = self.wait(self.backups.store.linearizable_view())?;
        view.objects(&PERSISTENT_VOLUME_CLAIMS, None).map(|claim| Ok(serde_json::from_slice(&claim.bytes())?)).collect()
    }

    fn write_state(&self, out: &mut dyn Write) -> io::Result<String> {
        let view = self.wait(self.backups.store.linearizable_view())?;
        out.write_all(&admin_api::backup_beginning(&self.backups)?)?;
        self.backups.replica.save(&view, &mut |piece| out.write_all(piece))?;
        Ok(self.backups.replica.cluster_id())
    }

    fn open(&self, volume: &SavedVolume, deduplicates: bool) -> io::Result<VolumeLink> {
        let request = VolumeRequest::of(volume, None, VolumeOperation::Save { deduplicates });
        let (from_node, to_node) = self.wait(async {
            loop {
                match self.backups.open_volume(request.clone()).await {
                    Err(status) if status.code() == 503 && self.elected.elapsed() < NODES_RETURN => (),
                    opened => return opened,
                }
                tokio::time::sleep(RETRY).await;
            }
        })?;
        Ok(VolumeLink::over_messages(
            self.runtime.clone(),
            from_node.take_until(self.stop.clone().cancelled_owned()),
            to_node,
        ))
    }

    fn has_finished(&self, _: &SavedVolume) -> io::Result<()> {
        if self.stop.is_cancelled() { Err(has_stopped()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_when_its_time_has_come_or_its_spec_is_new() {
        let at = |time: &str| format!("2026-03-01T{time}:00Z").parse::<Timestamp>().unwrap();
        let step = |now: &str, change: &dyn Fn(&mut Value)| {
            let mut schedule = json!({
                "metadata": {"generation": 2}, "spec": {"schedule": "0 3 * * *", "timeZone": "Europe/Berlin"},
                "status": {"observedGeneration": 2, "lastScheduleTime": at("01:00"), "conditions": [{"reason": COMPLETED}]},
            });
            change(&mut schedule);
            next_step(&schedule, at(now))
        };
        assert_eq!(step("01:59", &|_| ()), Step::Wait(Some(at("02:00"))));
        assert_eq!([step("02:00", &|_| ()), step("23:00", &|_| ())], [Step::BackUp, Step::BackUp]);
        assert_eq!(step("01:30", &|it| it["metadata"]["generation"] = json!(3)), Step::BackUp);
        assert_eq!(step("01:30", &|it| it["status"] = Value::Null), Step::BackUp);
        assert_eq!(step("23:00", &|it| it["spec"]["schedule"] = json!("nonsense")), Step::Wait(None));
        let suspended = Step::Report { reason: SUSPENDED, is_repeated: true };
        assert_eq!(step("23:00", &|it| it["spec"]["suspend"] = json!(true)), suspended);
        for (before, is_repeated) in [(COMPLETED, true), (INTERRUPTED, false)] {
            let cut_off = |it: &mut Value| it["status"] = json!({"active": true, "conditions": [{"reason": before}]});
            assert_eq!(step("01:30", &cut_off), Step::Report { reason: INTERRUPTED, is_repeated });
        }
    }
}

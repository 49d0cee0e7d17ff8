//! What a BackupSchedule is to do next, by its spec and its status.

use copepod_api::{Timestamp, backups::BackupScheduleSpec, time};
use serde_json::Value;

use super::status::{FAILED, INTERRUPTED, SUSPENDED};

/// A backup that begins so long after its time is out of turn.
const LATE: time::SignedDuration = time::SignedDuration::from_mins(10);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    BackUp,
    /// Says that no backup was taken, and whether it is taken again at once.
    Report {
        reason: &'static str,
        is_repeated: bool,
    },
    Wait(Option<Timestamp>),
}

pub(super) fn spec_of(schedule: &Value) -> Result<BackupScheduleSpec, String> {
    serde_json::from_value(schedule["spec"].clone()).map_err(|error| format!("its spec is invalid: {error}"))
}

/// A new or changed schedule is due at once, so that a wrong password shows now and not at night. `copepod backup run`
/// relies on this too: it changes only `spec.runRequested`.
pub(super) fn next_step(schedule: &Value, now: Timestamp) -> Step {
    let status = &schedule["status"];
    let reason = &status["conditions"][0]["reason"];
    let Ok(spec) = spec_of(schedule) else {
        // The attempt reports the error.
        let is_reported =
            reason == FAILED && status["conditions"][0]["observedGeneration"] == schedule["metadata"]["generation"];
        return if is_reported { Step::Wait(None) } else { Step::BackUp };
    };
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
    let retry = status["retryTime"].as_str().and_then(|retry| retry.parse::<Timestamp>().ok());
    match next_regular_time(schedule).map(|next| next.map(|next| next.min(retry.unwrap_or(next)))) {
        Some(Ok(next)) if next > now && !has_future_time(schedule, now) => Step::Wait(Some(next)),
        Some(Err(_)) => Step::Wait(None),
        _ => Step::BackUp,
    }
}

/// Nothing if the present spec has had no backup.
fn next_regular_time(schedule: &Value) -> Option<Result<Timestamp, String>> {
    let status = &schedule["status"];
    let last = status["lastScheduleTime"].as_str()?.parse().ok()?;
    (status["observedGeneration"] == schedule["metadata"]["generation"]).then(|| spec_of(schedule)?.next(last))
}

/// Whether a clock was ahead at the last backup. Then nobody knows how old that is.
fn has_future_time(schedule: &Value, now: Timestamp) -> bool {
    let last = schedule["status"]["lastScheduleTime"].as_str().and_then(|last| last.parse().ok());
    last.is_some_and(|last| time::is_future(last, now))
}

/// How many backups stay after one that begins now; zero for all. A wrong clock causes two backups out of
/// turn, one when it steps ahead and one when it is corrected. Neither takes the place of an earlier backup.
pub(super) fn n_kept(schedule: &Value, now: Timestamp) -> usize {
    let keep = spec_of(schedule).map_or(0, |spec| spec.keep as usize);
    if keep == 0 || has_future_time(schedule, now) {
        return 0;
    }
    let due = next_regular_time(schedule).and_then(Result::ok);
    keep + usize::from(due.is_some_and(|due| now.duration_since(due) > LATE))
}

/// How many retries in a row there have been, counting a backup that begins now.
pub(super) fn retries(schedule: &Value, now: Timestamp) -> usize {
    match next_regular_time(schedule) {
        Some(Ok(next)) if next > now && !has_future_time(schedule, now) => {
            schedule["status"]["retries"].as_u64().unwrap_or_default() as usize + 1
        }
        _ => 0,
    }
}

/// Whether the schedule has written a backup to its present destination.
pub(super) fn has_repository(schedule: &Value) -> bool {
    let repository = &schedule["status"]["repository"];
    repository.is_string() && *repository == schedule["spec"]["destination"]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::status::COMPLETED, *};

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
        let failed = |it: &mut Value| it["status"]["retryTime"] = json!(at("01:10"));
        assert_eq!([step("01:05", &failed), step("01:10", &failed)], [Step::Wait(Some(at("01:10"))), Step::BackUp]);
        let late = |it: &mut Value| it["status"]["retryTime"] = json!(at("02:10"));
        assert_eq!(step("01:50", &late), Step::Wait(Some(at("02:00"))));
        let retried = json!({
            "spec": {"schedule": "0 2 * * *", "timeZone": "UTC"}, "status": {"lastScheduleTime": at("01:00"), "retries": 2},
        });
        assert_eq!([retries(&retried, at("01:10")), retries(&retried, at("02:00"))], [3, 0]);
        let suspended = Step::Report { reason: SUSPENDED, is_repeated: true };
        assert_eq!(step("23:00", &|it| it["spec"]["suspend"] = json!(true)), suspended);
        for (before, is_repeated) in [(COMPLETED, true), (INTERRUPTED, false)] {
            let cut_off = |it: &mut Value| it["status"] = json!({"active": true, "conditions": [{"reason": before}]});
            assert_eq!(step("01:30", &cut_off), Step::Report { reason: INTERRUPTED, is_repeated });
        }
    }

    #[test]
    fn a_wrong_clock_neither_stops_backups_nor_deletes_one_early() {
        let at = |time: &str| format!("2026-{time}:00Z").parse::<Timestamp>().unwrap();
        let look = |last: &str, now: &str| {
            let schedule = json!({
                "spec": {"schedule": "0 2 * * *", "timeZone": "UTC", "keep": 3},
                "status": {"lastScheduleTime": at(last)},
            });
            (next_step(&schedule, at(now)), n_kept(&schedule, at(now)))
        };
        assert_eq!(look("03-01T02:00", "03-02T02:00"), (Step::BackUp, 3));
        assert_eq!(look("03-01T02:00", "03-31T12:00"), (Step::BackUp, 4), "the clock has stepped ahead");
        assert_eq!(look("03-31T12:00", "03-01T12:01"), (Step::BackUp, 0), "it is corrected");
    }

    #[test]
    fn only_a_destination_that_has_had_no_backup_gets_a_new_repository() {
        let has = |status: Value| {
            has_repository(&json!({"metadata": {"generation": 2}, "spec": {"destination": "/b"}, "status": status}))
        };
        assert!(!has(Value::Null) && !has(json!({"observedGeneration": 2})));
        assert!(has(json!({"lastBackup": "1", "repository": "/b", "observedGeneration": 1})));
        assert!(!has(json!({"lastBackup": "1", "repository": "/a", "observedGeneration": 2})));
    }
}

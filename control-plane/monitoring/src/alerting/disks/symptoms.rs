//! Decides which machines have an alert about a disk, and what it says.

use copepod_alerts::{Alert, AlertRule, AlertSeverity, DiskConsumer, DiskConsumerKind, MachineDisk, Symptom};
use copepod_api::{Timestamp, shell_word};
use copepod_base::disk::DiskBytes;
use copepod_store::View;

use super::{
    machines::{DiskRecords, DiskSource},
    readings::{MachineReading, MeasuredDisk},
};

/// How many of the largest users of a disk an alert lists.
const N_LISTED: usize = 3;

/// An alert ends, or stops being critical, only when this part of the distance between its marks is free beyond the
/// mark. Otherwise every temporary file would send a message.
const MARGIN_DIVISOR: u64 = 16;

/// There is no advice for what uses less than this part of the disk.
const ADVICE_DIVISOR: u64 = 100;

pub fn is_disk_alert(alert: &Alert) -> bool {
    alert.name == AlertRule::NODE_DISK_FILLING.name
}

/// Returns an alert about a disk for a reader who may not know the volumes of others.
pub fn without_consumers(alert: Alert) -> Alert {
    let message = alert.message.split(';').next().unwrap_or_default().to_owned();
    let cure = "delete what you no longer need from your volumes, whose sizes `copepod get pvc` shows, and tell an \
                administrator";

    Alert { message, cure: cure.to_owned(), ..alert }
}

/// Returns a symptom for the worst disk of each machine that is short of space.
pub(super) fn of_machines(view: &View, records: &DiskRecords, alerts: &[Alert], now: Timestamp) -> Vec<Symptom> {
    let alerts: Vec<&Alert> = alerts.iter().filter(|alert| is_disk_alert(alert) && alert.ended.is_none()).collect();
    let mut symptoms = Vec::new();

    for (machine, disks) in records.machines(view) {
        let subject = machine.subject();
        let firing = alerts.iter().find(|alert| alert.object == subject).map(|alert| alert.severity);
        let short = disks.iter().filter_map(|disk| {
            let forecast = records.forecast(disk.source, &disk.measured, firing.is_some(), now);
            let severity = severity(&disk.measured, forecast.is_some_and(|it| it.is_alarming), firing)?;
            Some((severity, disk, forecast))
        });
        let worst =
            short.min_by_key(|(severity, disk, _)| (*severity != AlertSeverity::Critical, disk.measured.available));
        let Some((severity, disk, forecast)) = worst else { continue };

        let disk = disk.describe(view, forecast);
        let rule = AlertRule { severity, ..AlertRule::NODE_DISK_FILLING };
        symptoms.push(Symptom::new(rule, subject, message(&disk), &cure(&disk)));
    }
    symptoms
}

/// Returns whether a new reading has a disk that needs an alert.
pub(super) fn is_short(
    records: &DiskRecords,
    source: &DiskSource,
    reading: &MachineReading,
    was_short: bool,
    now: Timestamp,
) -> bool {
    reading.disks.iter().any(|disk| {
        let is_filling = records.forecast(source, disk, was_short, now).is_some_and(|it| it.is_alarming);
        severity(disk, is_filling, was_short.then_some(AlertSeverity::Warning)).is_some()
    })
}

fn severity(disk: &MeasuredDisk, is_filling: bool, firing: Option<AlertSeverity>) -> Option<AlertSeverity> {
    let margin = disk.marks.warn.saturating_sub(disk.marks.refuse) / MARGIN_DIVISOR;
    let is_below =
        |mark: u64, was_below: bool| disk.available < mark.saturating_add(if was_below { margin } else { 0 });

    if is_below(disk.marks.refuse, firing == Some(AlertSeverity::Critical)) {
        return Some(AlertSeverity::Critical);
    }
    (is_filling || is_below(disk.marks.warn, firing.is_some())).then_some(AlertSeverity::Warning)
}

/// Describes the disk, and after the first semicolon what uses it.
fn message(disk: &MachineDisk) -> String {
    let mut message = format!(
        "the disk of {} is {} % full, with {} of {} free",
        disk.path,
        disk.used_percent(),
        DiskBytes(disk.available_bytes),
        DiskBytes(disk.capacity_bytes)
    );
    if let Some((growth, time)) = disk.growth_bytes_per_day.zip(disk.time_until_full()) {
        message += &format!(", and at {} a day it will be full in {time}", DiskBytes(growth));
    }

    let listed: Vec<String> =
        largest(disk).map(|(consumer, bytes)| format!("{consumer} ({})", DiskBytes(bytes))).collect();
    let is_complete = disk.consumers.iter().all(|consumer| consumer.bytes.is_some());
    match (listed.is_empty(), is_complete) {
        (true, _) => message + "; what uses it is not known",
        (false, true) => format!("{message}; the largest users are {}", listed.join(", ")),
        (false, false) => format!("{message}; the largest users that are measured so far are {}", listed.join(", ")),
    }
}

fn cure(disk: &MachineDisk) -> String {
    let large = largest(disk).filter(|(_, bytes)| *bytes >= disk.capacity_bytes / ADVICE_DIVISOR);
    let mut steps: Vec<String> = large.filter_map(|(consumer, _)| advice(consumer, &disk.path)).collect();

    steps.push("see `copepod top disks` for all users, or enlarge the disk".to_owned());
    steps.join("; ")
}

fn largest(disk: &MachineDisk) -> impl Iterator<Item = (&DiskConsumer, u64)> {
    let consumers = disk.consumers.iter().filter(|consumer| consumer.kind != DiskConsumerKind::Reserved);
    consumers.filter_map(|consumer| Some((consumer, consumer.bytes.filter(|bytes| *bytes > 0)?))).take(N_LISTED)
}

fn advice(consumer: &DiskConsumer, path: &str) -> Option<String> {
    let DiskConsumer { namespace, name, copy_id, .. } = consumer;

    Some(match consumer.kind {
        DiskConsumerKind::Volume if namespace.is_empty() => format!("delete PV {name} if its data is no longer needed"),
        DiskConsumerKind::Volume => format!("delete data that is no longer needed in PVC {name}"),
        DiskConsumerKind::Standby => format!("set the annotation copepod.io/standby of PVC {name} to off"),
        DiskConsumerKind::OldCopy => format!("permanently delete the old copy with `copepod volume delete {copy_id}`"),
        DiskConsumerKind::Snapshots => "delete VolumeSnapshots that are no longer needed".to_owned(),
        DiskConsumerKind::Images => {
            "delete the pushed images that you no longer need, which `copepod get pushedimages -A` lists".to_owned()
        }
        DiskConsumerKind::Logs => "make the pods log less".to_owned(),
        DiskConsumerKind::Containers if name.is_empty() => "replace pods to discard their own files".to_owned(),
        DiskConsumerKind::Containers => {
            format!("discard the pod's own files with `copepod delete pod {name} -n {namespace}`")
        }
        DiskConsumerKind::Other => {
            format!("find the other files with `du -xh -d 3 \"$(stat -c %m {})\"` on the machine", shell_word(path))
        }
        DiskConsumerKind::ServerData | DiskConsumerKind::Reserved => return None,
    })
}

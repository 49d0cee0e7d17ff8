//! Sends the statuses of pods to the control plane.
//!
//! Only the newest status of a pod matters, so reports are stored by pod and not in a queue. However long the control
//! plane is unreachable, they take no more memory than the pods themselves.
//!
//! Most pods run a moment after they start. A status in between costs the control plane as much as any other, so it
//! waits for that moment, and mostly is replaced before it is sent.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{CollectMap, pod::obstacles::is_obstacle_condition};
use copepod_base::lock;
use copepod_interfaces::PodRef;
use copepod_proto::nodes;
use k8s_openapi::api::core::v1::{PodCondition, PodStatus};
use serde_json::{Value, json};
use tokio::sync::Notify;

/// A status to report. It is encoded only when it is sent, because most reports are replaced before.
#[derive(Clone)]
pub struct PodStatusReport {
    pub pod: PodRef,
    pub status: Arc<PodStatus>,
    pub gone: bool,
}

impl PodStatusReport {
    fn encode(self) -> nodes::PodStatus {
        let is_obstacle = |condition: &PodCondition| is_obstacle_condition(&condition.type_);
        let mut status = self.status;
        let mut obstacle_conditions = Vec::new();
        if status.conditions.iter().flatten().any(is_obstacle) {
            let conditions = Arc::make_mut(&mut status).conditions.get_or_insert_default();
            let obstacles: Vec<PodCondition> = conditions.extract_if(.., |it| is_obstacle(it)).collect();
            obstacle_conditions = json!(obstacles).to_string().into_bytes();
        }
        let PodRef { namespace, name, uid } = self.pod;
        let status = bounded(&status).into();
        nodes::PodStatus {
            namespace,
            name,
            uid,
            status,
            gone: self.gone,
            obstacle_conditions: obstacle_conditions.into(),
        }
    }
}

/// Messages may quote the pod's spec, once for each container. The status must fit into the stored pod.
const STATUS_BYTES_MAX: usize = 512 << 10;

/// The length of each message in a status that is too long.
const SHORT_MESSAGE_BYTES: usize = 256;

/// The JSON of a status. One that is too long loses the ends of its messages, and then the statuses of its containers.
fn bounded(status: &PodStatus) -> Vec<u8> {
    fn shorten(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(shorten),
            Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| match value {
                Value::String(text) if name == "message" => {
                    text.truncate(text.floor_char_boundary(SHORT_MESSAGE_BYTES))
                }
                value => shorten(value),
            }),
            _ => (),
        }
    }
    let whole = serde_json::to_vec(status).expect("a status always encodes");
    if whole.len() <= STATUS_BYTES_MAX {
        return whole;
    }
    let mut status = copepod_api::stored_value(&whole);
    shorten(&mut status);
    if status.to_string().len() > STATUS_BYTES_MAX
        && let Some(fields) = status.as_object_mut()
    {
        fields.retain(|name, _| {
            !["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"].contains(&name.as_str())
        });
        let message = format!("container statuses are omitted because they exceed {} KiB", STATUS_BYTES_MAX >> 10);
        fields.entry("message").or_insert(message.into());
    }
    status.to_string().into_bytes()
}

#[derive(Default)]
pub struct StatusManager {
    inner: Mutex<Inner>,
    changed: Notify,
}

#[derive(Default)]
struct Inner {
    latest: BTreeMap<String, PodStatusReport>,
    /// The uids of pods with an unsent status, and when it may be sent.
    unsaid: BTreeMap<String, Instant>,
    /// The uids under which the control plane knows static pods: those of their mirrors.
    mirrors: BTreeMap<String, String>,
    /// The delay of starting pods, if longer than `MOMENT`.
    moment: Duration,
}

/// How long a status may wait for a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportDelay {
    None,
    /// The pod is starting. That is reported only if it takes long enough to be noticed.
    Moment,
    /// The pod has just started, and a probe that may make it ready is running.
    FirstProbe,
}

/// Longer than most starts take, and too short to be noticed. With thousands of nodes, the session sets a longer delay.
const MOMENT: Duration = Duration::from_millis(200);

/// Pods that arrive together start one after the other, so a status waits this long for each unsent one before it.
const DELAY_PER_QUEUED_POD: Duration = Duration::from_millis(30);
const QUEUE_DELAY_MAX: Duration = Duration::from_secs(2);

/// How long the status `Running` waits for the status `Ready`. It is short, because other pods may wait for the start.
const FIRST_PROBE_DELAY: Duration = Duration::from_millis(30);

impl StatusManager {
    /// Sets how long the statuses of starting pods are delayed.
    pub fn set_start_delay(&self, moment: Duration) {
        lock(&self.inner).moment = moment;
    }

    pub fn put(&self, report: PodStatusReport, patience: ReportDelay, now: Instant) {
        let mut inner = lock(&self.inner);
        let due = match patience {
            ReportDelay::None => now,
            ReportDelay::Moment => {
                let queue = DELAY_PER_QUEUED_POD * inner.unsaid.len() as u32;
                now + inner.moment.max(queue.clamp(MOMENT, QUEUE_DELAY_MAX))
            }
            ReportDelay::FirstProbe => now + FIRST_PROBE_DELAY,
        };
        let first = inner.unsaid.values().min().copied();
        // A newer report does not extend the wait.
        inner.unsaid.entry(report.pod.uid.clone()).and_modify(|before| *before = due.min(*before)).or_insert(due);
        inner.latest.insert(report.pod.uid.clone(), report);
        drop(inner);
        if first.is_none_or(|first| due < first) {
            self.changed.notify_one();
        }
    }

    /// The newest status of a pod, whether or not it has been sent.
    pub fn reported_status(&self, uid: &str) -> Option<Arc<PodStatus>> {
        lock(&self.inner).latest.get(uid).map(|report| report.status.clone())
    }

    /// The newest report of each pod.
    pub fn latest(&self) -> Vec<PodStatusReport> {
        lock(&self.inner).latest.values().cloned().collect()
    }

    /// Whether the newest report says that nothing is left of the pod.
    pub fn is_gone(&self, uid: &str) -> bool {
        lock(&self.inner).latest.get(uid).is_some_and(|report| report.gone)
    }

    /// Removes a pod that the control plane no longer needs to hear of.
    pub fn forget(&self, uid: &str) {
        let mut inner = lock(&self.inner);
        inner.latest.remove(uid);
        inner.unsaid.remove(uid);
        inner.mirrors.remove(uid);
    }

    /// Reports the status of a static pod as that of its mirror from now on.
    pub fn mirror(&self, uid: &str, mirror: &str, now: Instant) {
        if lock(&self.inner).mirrors.insert(uid.to_owned(), mirror.to_owned()).is_none_or(|before| before != mirror) {
            self.resend(uid, now);
        }
    }

    /// The uid under which the control plane knows a pod.
    pub fn reported_uid(&self, uid: String) -> String {
        lock(&self.inner).mirrors.get(&uid).cloned().unwrap_or(uid)
    }

    /// The static pod of a mirror.
    pub fn pod_of_mirror(&self, mirror: &str) -> Option<String> {
        lock(&self.inner).mirrors.iter().find(|(_, own)| *own == mirror).map(|(uid, _)| uid.clone())
    }

    /// Marks everything as unsent, because a new session begins.
    pub fn resend_all(&self, now: Instant) {
        let mut inner = lock(&self.inner);
        inner.unsaid = inner.latest.keys().map(|uid| (uid.clone(), now)).collect_map();
        drop(inner);
        self.changed.notify_one();
    }

    /// Marks the pod's status as unsent, because the control plane has ignored it.
    pub fn resend(&self, uid: &str, now: Instant) {
        let mut inner = lock(&self.inner);
        if inner.latest.contains_key(uid) {
            inner.unsaid.insert(uid.to_owned(), now);
        }
        drop(inner);
        self.changed.notify_one();
    }

    /// Takes unsent reports that are due: as many as fit into `max_bytes`, and at least one.
    pub fn take(&self, max_bytes: usize, now: Instant) -> Vec<nodes::PodStatus> {
        let mut inner = lock(&self.inner);
        let due: Vec<String> = inner.unsaid.iter().filter(|(_, at)| **at <= now).map(|(uid, _)| uid.clone()).collect();
        let (mut taken, mut n_bytes) = (Vec::new(), 0);
        for uid in due {
            let report = inner.latest.get(&uid).cloned().map(|mut report| {
                if let Some(mirror) = inner.mirrors.get(&uid) {
                    report.pod.uid.clone_from(mirror);
                }
                report.encode()
            });
            n_bytes += report.as_ref().map_or(0, |report| report.status.len());
            if n_bytes > max_bytes && !taken.is_empty() {
                break;
            }
            inner.unsaid.remove(&uid);
            taken.extend(report);
        }
        taken
    }

    /// When the first unsent report is due.
    fn due(&self) -> Option<Instant> {
        lock(&self.inner).unsaid.values().min().copied()
    }

    /// Returns when there is a report to take.
    pub async fn changed(&self) {
        loop {
            let changed = self.changed.notified();
            let Some(due) = self.due() else {
                changed.await;
                continue;
            };
            if due <= Instant::now() {
                return;
            }
            tokio::select! {
                () = changed => (),
                () = tokio::time::sleep_until(due.into()) => (),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    fn uids(reports: &StatusManager, now: Instant) -> Vec<String> {
        reports.take(99, now).into_iter().map(|report| report.uid).collect()
    }

    /// A status of this length in bytes, which must be at least 14.
    fn report(uid: &str, length: usize) -> PodStatusReport {
        let status = PodStatus { message: Some("x".repeat(length - 14)), ..PodStatus::default() };
        let pod = PodRef { uid: uid.into(), ..PodRef::default() };
        PodStatusReport { pod, status: status.into(), gone: false }
    }

    #[test]
    fn a_report_is_said_once_and_again_when_it_was_taken_for_nothing() {
        let (reports, now) = (StatusManager::default(), Instant::now());
        for uid in ["a", "b"] {
            reports.put(report(uid, 20), ReportDelay::None, now);
        }
        assert_eq!((uids(&reports, now), uids(&reports, now)), (vec!["a".into(), "b".into()], vec![]));
        reports.resend("b", now);
        reports.resend("nobody", now);
        assert_eq!((uids(&reports, now), uids(&reports, now)), (vec!["b".into()], vec![]));
    }

    #[test]
    fn the_control_plane_hears_of_a_pod_by_the_uid_that_it_knows() {
        let (reports, now) = (StatusManager::default(), Instant::now());
        reports.put(report("own", 20), ReportDelay::None, now);
        assert_eq!(uids(&reports, now), ["own"]);
        reports.mirror("own", "m1", now);
        reports.mirror("own", "m1", now);
        assert_eq!((uids(&reports, now), uids(&reports, now)), (vec!["m1".into()], vec![]));
        assert_eq!((reports.pod_of_mirror("m1"), reports.pod_of_mirror("own")), (Some("own".into()), None));
        assert_eq!((reports.reported_uid("own".into()), reports.reported_uid("x".into())), ("m1".into(), "x".into()));
    }

    #[test]
    fn many_reports_are_said_in_parts() {
        let (reports, now) = (StatusManager::default(), Instant::now());
        for (uid, length) in [("a", 500), ("b", 40), ("c", 40), ("d", 40)] {
            reports.put(report(uid, length), ReportDelay::None, now);
        }
        let parts: Vec<Vec<String>> = (0..4).map(|_| uids(&reports, now)).collect();
        assert_eq!(parts, [vec!["a"], vec!["b", "c"], vec!["d"], vec![]]);
    }

    #[test]
    fn a_status_fits_however_much_its_containers_have_to_say() {
        let sent = |n_containers: usize| {
            let container = serde_json::json!({"name": "c", "state": {"waiting": {"message": "é".repeat(2_000)}}});
            let status = serde_json::json!({"phase": "Pending", "containerStatuses": vec![container; n_containers]});
            let sent = bounded(&serde_json::from_value(status).unwrap());
            assert!(sent.len() <= STATUS_BYTES_MAX);
            let sent: Value = serde_json::from_slice(&sent).unwrap();
            assert_eq!(sent["phase"], "Pending");
            sent["containerStatuses"][n_containers - 1]["state"]["waiting"]["message"].as_str().map(str::len)
        };
        assert_eq!([10, 500, 2_000].map(sent), [Some(4_000), Some(SHORT_MESSAGE_BYTES), None]);
    }

    #[test]
    fn a_beginning_is_said_if_it_lasts() {
        let (reports, now) = (StatusManager::default(), Instant::now());
        reports.put(report("quick", 21), ReportDelay::Moment, now);
        reports.put(report("slow", 21), ReportDelay::Moment, now);
        assert_eq!(uids(&reports, now), [""; 0]);
        reports.put(report("quick", 22), ReportDelay::None, now + MOMENT / 4);
        // Newer reports do not delay it.
        reports.put(report("slow", 22), ReportDelay::Moment, now + MOMENT / 2);
        let (early, late) = (reports.take(99, now + MOMENT / 2), reports.take(99, now + MOMENT));
        let said = |reports: Vec<nodes::PodStatus>| reports.into_iter().map(|report| (report.uid, report.status.len()));
        assert_eq!(said(early).collect::<Vec<_>>(), [("quick".into(), 22)]);
        assert_eq!(said(late).collect::<Vec<_>>(), [("slow".into(), 22)]);
        assert_eq!(reports.due(), None);

        reports.set_start_delay(MOMENT * 9);
        reports.put(report("quick", 21), ReportDelay::Moment, now);
        assert_eq!(reports.due(), Some(now + MOMENT * 9));
        reports.set_start_delay(Duration::ZERO);
        reports.put(report("slow", 21), ReportDelay::Moment, now);
        assert_eq!(reports.due(), Some(now + MOMENT));
    }

    #[test]
    fn the_status_of_a_pod_behind_many_others_waits_longer_up_to_a_limit() {
        let reports = StatusManager::default();
        let now = Instant::now();
        for number in 0..100 {
            reports.put(report(&number.to_string(), 20), ReportDelay::Moment, now);
        }
        assert_eq!(reports.take(usize::MAX, now + MOMENT).len(), 7);

        reports.put(report("99", 21), ReportDelay::None, now + MOMENT);
        assert_eq!(uids(&reports, now + MOMENT), ["99"]);
        assert_eq!(reports.take(usize::MAX, now + QUEUE_DELAY_MAX).len(), 92);
    }

    #[test]
    fn a_pod_that_passes_its_first_probe_is_reported_once() {
        let reports = StatusManager::default();
        let now = Instant::now();
        for uid in ["passes", "fails"] {
            reports.put(report(uid, 20), ReportDelay::Moment, now);
            reports.put(report(uid, 21), ReportDelay::FirstProbe, now);
        }
        reports.put(report("passes", 22), ReportDelay::None, now);

        assert_eq!(uids(&reports, now), ["passes"]);
        assert_eq!(uids(&reports, now + FIRST_PROBE_DELAY), ["fails"]);
    }

    #[tokio::test]
    async fn nobody_waits_for_what_may_be_said() {
        let reports = StatusManager::default();
        reports.put(report("a", 20), ReportDelay::None, Instant::now());
        reports.changed().await;
        reports.resend_all(Instant::now());
        reports.changed().await;
        assert_eq!(uids(&reports, Instant::now()), ["a"]);
        let nothing = std::pin::pin!(reports.changed());
        assert!(nothing.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
}

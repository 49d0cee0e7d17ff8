//! Events about pods, the node and other objects, for people.
//!
//! A repeated event is one object with a count. It is sent at once the first time, and then less and less often. If an
//! event is repeated with messages that always differ, such as failed probes that contain the time, one event stands
//! for all of them after a few.

use std::{sync::Mutex, time::Duration};

use bytes::Bytes;
use copepod_api::{
    Backoff, Timestamp,
    events::UNHEALTHY,
    time::{SignedDuration, rfc3339},
};
use copepod_base::lock;
use copepod_interfaces::{InvolvedObjectRef, ObjectWarning, PodRef};
use serde_json::json;
use tokio::sync::Notify;

/// The most events to remember. Beyond this the newest are dropped: events help people, and nothing depends on them.
const KEPT_MAX: usize = 512;

/// After this time, a repeated event is a new one.
const KEPT_FOR: SignedDuration = SignedDuration::from_mins(10);

/// The pause before a repetition is sent.
const AGAIN: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// How many events with the same object and reason may differ in their message, before one stands for all others.
const WORDINGS_MAX: usize = 10;

/// Longer messages are truncated. They may quote a user's object, and an event must fit into a message to the server.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// The length limit of an event's name, without the dot and the 16 hexadecimal digits at its end.
const NAME_BYTES_MAX: usize = 253 - 17;

pub struct EventRecorder {
    node: String,
    kept: Mutex<Vec<Event>>,
    came: Notify,
}

/// The object that an event is about.
#[derive(Clone, Debug, PartialEq, Eq)]
enum InvolvedObject {
    /// The node itself.
    Node,
    /// A pod, or a part of its spec such as `spec.containers{web}`.
    Pod {
        pod: PodRef,
        part: Option<String>,
    },
    Other(InvolvedObjectRef),
}

/// Identifies an event, to recognize repetitions.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EventKey {
    about: InvolvedObject,
    /// `Normal` or `Warning`.
    kind: &'static str,
    reason: String,
    /// What has failed, for programs, where several things have one reason.
    action: Option<String>,
    /// A second object that the event concerns.
    related: Option<InvolvedObjectRef>,
}

#[derive(Clone, Debug)]
struct Event {
    happening: EventKey,
    message: String,
    first: Timestamp,
    last: Timestamp,
    count: u32,
    /// How often the event was sent, and when it may be sent again if it was repeated.
    n_told: u32,
    due: Timestamp,
    has_news: bool,
}

impl EventRecorder {
    pub fn new(node: &str) -> EventRecorder {
        EventRecorder { node: node.into(), kept: Mutex::default(), came: Notify::new() }
    }

    /// `part` is a field path in the pod's spec, such as `spec.containers{web}`.
    pub fn normal(&self, pod: &PodRef, part: Option<&str>, reason: &str, message: impl Into<String>) {
        self.record("Normal", pod, part, reason, message.into());
    }

    pub fn warning(&self, pod: &PodRef, part: Option<&str>, reason: &str, message: impl Into<String>) {
        self.record("Warning", pod, part, reason, message.into());
    }

    /// Records a Warning event that also identifies the pod's workload, for readers who come after the pod is deleted.
    pub fn warning_with_workload(
        &self,
        pod: &PodRef,
        workload: Option<InvolvedObjectRef>,
        reason: &str,
        message: String,
    ) {
        let about = InvolvedObject::Pod { pod: pod.clone(), part: None };
        self.put(
            EventKey { about, kind: "Warning", reason: reason.to_owned(), action: None, related: workload },
            message,
        );
    }

    /// `probe` is `Liveness`, `Readiness` or `Startup`.
    pub fn failed_probe(&self, pod: &PodRef, part: &str, probe: &str, why: &str) {
        let about = InvolvedObject::Pod { pod: pod.clone(), part: Some(part.to_owned()) };
        let key = EventKey {
            about,
            kind: "Warning",
            reason: UNHEALTHY.to_owned(),
            action: Some(format!("{probe}Probe")),
            related: None,
        };
        self.put(key, format!("{probe} probe failed: {why}"));
    }

    fn record(&self, kind: &'static str, pod: &PodRef, part: Option<&str>, reason: &str, message: String) {
        // Without the message: it may have the output of a probe or a hook, and logs go into bug reports.
        tracing::debug!(pod = pod.name, namespace = pod.namespace, part, reason, "event");
        let about = InvolvedObject::Pod { pod: pod.clone(), part: part.map(str::to_owned) };
        self.put(EventKey { about, kind, reason: reason.to_owned(), action: None, related: None }, message);
    }

    pub fn of_node(&self, kind: &'static str, reason: &str, message: String) {
        tracing::debug!(reason, message, "event");
        self.put(
            EventKey { about: InvolvedObject::Node, kind, reason: reason.to_owned(), action: None, related: None },
            message,
        );
    }

    /// Records a Warning event on any object.
    pub fn warn(&self, ObjectWarning { object, reason, message }: ObjectWarning) {
        tracing::debug!(?object, reason, message, "event");
        let about = InvolvedObject::Other(object);
        self.put(EventKey { about, kind: "Warning", reason: reason.to_owned(), action: None, related: None }, message);
    }

    fn put(&self, happening: EventKey, mut message: String) {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        add(&mut lock(&self.kept), happening, message, Timestamp::now());
        self.came.notify_one();
    }

    /// Takes all events that may be sent now.
    pub fn take(&self) -> Vec<Bytes> {
        let now = Timestamp::now();
        take(&mut lock(&self.kept), now).iter().map(|event| self.encode(event)).collect()
    }

    /// Returns when there is an event to take.
    pub async fn come(&self) {
        loop {
            let came = self.came.notified();
            let due = lock(&self.kept).iter().filter(|event| event.has_news).map(|event| event.due).min();
            let Some(due) = due else {
                came.await;
                continue;
            };
            let pause = Duration::try_from(due.duration_since(Timestamp::now())).unwrap_or_default();
            if pause.is_zero() {
                return;
            }
            tokio::select! {
                () = came => (),
                () = tokio::time::sleep(pause) => (),
            }
        }
    }

    fn encode(&self, event: &Event) -> Bytes {
        let Event { happening: EventKey { about, kind, reason, action, related }, message, first, last, count, .. } =
            event;
        let (name, namespace, about) = match about {
            // Kubelets have the node's name here, not its uid.
            InvolvedObject::Node => {
                let about = json!({"apiVersion": "v1", "kind": "Node", "name": self.node, "uid": self.node});
                (self.node.as_str(), "default", about)
            }
            InvolvedObject::Pod { pod: PodRef { namespace, name, uid }, part } => {
                let about = json!({
                    "apiVersion": "v1", "kind": "Pod", "name": name, "namespace": namespace, "uid": uid,
                    "fieldPath": part,
                });
                (name.as_str(), namespace.as_str(), about)
            }
            InvolvedObject::Other(InvolvedObjectRef { api_version, kind, namespace, name, uid }) => {
                let about = json!({
                    "apiVersion": api_version, "kind": kind, "name": name, "namespace": namespace, "uid": uid,
                });
                (name.as_str(), if namespace.is_empty() { "default" } else { namespace }, about)
            }
        };
        let name = name[..name.floor_char_boundary(NAME_BYTES_MAX)].trim_end_matches(['.', '-']);
        let mut event = json!({
            "apiVersion": "v1", "kind": "Event", "type": kind, "reason": reason, "message": message, "count": count,
            // The name stays the same for all repetitions, so the object is updated.
            "metadata": {"name": format!("{name}.{:x}", first.as_nanosecond()), "namespace": namespace},
            "involvedObject": about,
            "firstTimestamp": rfc3339(*first), "lastTimestamp": rfc3339(*last),
            // People filter by this component.
            "source": {"component": "kubelet", "host": self.node},
            "reportingComponent": "kubelet", "reportingInstance": self.node,
        });
        if let Some(action) = action {
            event["action"] = json!(action);
        }
        if let Some(InvolvedObjectRef { api_version, kind, namespace, name, uid }) = related {
            event["related"] =
                json!({"apiVersion": api_version, "kind": kind, "name": name, "namespace": namespace, "uid": uid});
        }
        event.to_string().into_bytes().into()
    }
}

fn add(kept: &mut Vec<Event>, happening: EventKey, message: String, now: Timestamp) {
    // Those from a clock that was ahead would hold back their repetitions, and date all later events.
    kept.retain(|event| event.last.max(event.due).duration_since(now) < KEPT_FOR);
    kept.retain(|event| event.has_news || now.duration_since(event.last) < KEPT_FOR);
    let is_alike = |event: &Event| event.happening == happening;
    if let Some(event) = kept.iter_mut().find(|event| is_alike(event) && event.message == message) {
        return event.happened_again(now);
    }
    if kept.iter().filter(|event| is_alike(event)).count() >= WORDINGS_MAX
        && let Some(last) = kept.iter_mut().rfind(|event| is_alike(event))
    {
        last.message = format!("(combined from similar events): {message}");
        return last.happened_again(now);
    }
    if kept.len() >= KEPT_MAX {
        // Drops an event whose repetitions have all been sent. If it happens again, only its count starts over.
        let Some(told) = kept.iter().position(|event| !event.has_news) else { return };
        kept.remove(told);
    }
    // The name of an event contains this time, so it must be unique.
    let first = kept.last().map_or(now, |before| now.max(before.first + SignedDuration::from_nanos(1)));
    kept.push(Event { happening, message, first, last: now, count: 1, n_told: 0, due: now, has_news: true });
}

impl Event {
    fn happened_again(&mut self, now: Timestamp) {
        self.count = self.count.saturating_add(1);
        self.last = now;
        self.has_news = true;
    }
}

fn take(kept: &mut [Event], now: Timestamp) -> Vec<Event> {
    let due = kept.iter_mut().filter(|event| event.has_news && event.due <= now);
    let told = due.map(|event| {
        event.has_news = false;
        event.n_told += 1;
        event.due = now + AGAIN.delay(event.n_told);
        event.clone()
    });
    told.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Story {
        kept: Vec<Event>,
        now: i64,
    }

    impl Story {
        fn happens(&mut self, reason: &str, message: &str) {
            let pod = PodRef { name: "p".into(), ..PodRef::default() };
            let about = InvolvedObject::Pod { pod, part: None };
            let happening = EventKey { about, kind: "Warning", reason: reason.into(), action: None, related: None };
            add(&mut self.kept, happening, message.into(), Timestamp::from_second(self.now).unwrap());
        }

        fn told(&mut self) -> String {
            let told = take(&mut self.kept, Timestamp::from_second(self.now).unwrap());
            told.iter().map(|event| format!("{}x{}", event.message, event.count)).collect::<Vec<_>>().join(" ")
        }
    }

    #[test]
    fn what_happens_again_is_counted_and_told_ever_less_often() {
        let mut story = Story::default();
        let mut told = Vec::new();
        for second in 0..30 {
            story.now = second;
            story.happens("BackOff", "a");
            told.push(story.told());
        }
        told.retain(|told| !told.is_empty());
        assert_eq!(told, ["ax1", "ax3", "ax7", "ax15"]);
        story.happens("BackOff", "b");
        story.happens("Killing", "a");
        assert_eq!(story.told(), "bx1 ax1", "others have nothing to wait for");
        // A repetition in between is sent when the pause is over, without another one.
        story.now = 60;
        assert_eq!((story.told(), story.told()), ("ax30".to_owned(), String::new()));
        story.now = 700;
        story.happens("BackOff", "a");
        assert_eq!(story.told(), "ax1", "after a while it is another event");
    }

    #[test]
    fn one_stands_for_many_that_differ_in_their_words() {
        let mut story = Story::default();
        (0..WORDINGS_MAX + 5).for_each(|number| story.happens("Unhealthy", &format!("at {number}")));
        story.happens("BackOff", "b");
        let told = story.told();
        assert!(told.ends_with("at 8x1 (combined from similar events): at 14x6 bx1"), "{told}");
        let names: std::collections::BTreeSet<Timestamp> = story.kept.iter().map(|event| event.first).collect();
        assert_eq!(names.len(), story.kept.len(), "each has a name of its own");
    }

    #[test]
    fn of_too_many_those_are_forgotten_that_were_told() {
        let mut story = Story::default();
        story.happens("first", "a");
        story.told();
        (0..=KEPT_MAX).for_each(|number| story.happens(&number.to_string(), "a"));
        assert_eq!((story.kept.len(), &*story.kept[0].happening.reason), (KEPT_MAX, "0"));
    }
}

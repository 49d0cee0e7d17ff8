//! The table columns of pods.

use copepod_api::{NODE_LOST, Object, Timestamp, pod::obstacles, stored_value, time};
use serde_json::{Value, json};

use crate::{
    entry::{self, AGE, NAME, TableColumn, column, wide_column},
    json::{at, find, find_number, find_text, list_at, text_at},
};

pub const COLUMNS: &[TableColumn] = &[
    NAME,
    column("Ready", "string", "The number of ready containers."),
    column("Status", "string", "The status of the pod, or the reason that it is not running."),
    column("Restarts", "string", "The number of container restarts, and the time since the last one."),
    AGE,
    wide_column("IP", "The IP address of the pod."),
    wide_column("Node", "The node that runs the pod."),
    wide_column("Nominated Node", "The node where other pods are being preempted for this pod."),
    wide_column("Readiness Gates", "The number of readiness gates that are true."),
];

pub fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let pod = &stored_value(&object.bytes_without_managed_fields());
    let state = state(pod, object.meta.is_terminating());
    let restarts = match state.last_restart.filter(|_| state.restarts > 0) {
        Some(at) => format!("{} ({} ago)", state.restarts, time::format_age(Some(at), now)),
        None => state.restarts.to_string(),
    };
    let or_none = |path: &str| json!(find_text(pod, path).unwrap_or("<none>"));
    vec![
        entry::name(object),
        json!(format!("{}/{}", state.ready, state.containers)),
        json!(state.reason),
        json!(restarts),
        entry::age(object, now),
        match list_at(pod, "status.podIPs").first().and_then(|address| find_text(address, "ip")) {
            Some(address) => json!(address),
            None => or_none("status.podIP"),
        },
        or_none("spec.nodeName"),
        or_none("status.nominatedNodeName"),
        json!(gates(pod)),
    ]
}

struct State {
    reason: String,
    ready: usize,
    containers: usize,
    restarts: i64,
    last_restart: Option<Timestamp>,
}

impl State {
    fn count_restarts(&mut self, status: &Value) {
        self.restarts += find_number(status, "restartCount").unwrap_or(0);
        let at = find_text(status, "lastState.terminated.finishedAt").and_then(|at| at.parse().ok());
        self.last_restart = self.last_restart.max(at);
    }
}

fn is_true(value: &Value, path: &str) -> bool {
    at(value, path).as_bool() == Some(true)
}

fn condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a Value> {
    list_at(pod, "status.conditions").iter().find(|condition| find_text(condition, "type") == Some(kind))
}

fn holds(pod: &Value, kind: &str) -> bool {
    condition(pod, kind).is_some_and(|condition| find_text(condition, "status") == Some("True"))
}

/// The status of a pod in one word. The containers' states are more precise than the pod's phase, so they take
/// precedence.
fn state(pod: &Value, terminating: bool) -> State {
    let phase = find_text(pod, "status.phase").unwrap_or("Unknown");
    let said = find_text(pod, "status.reason");
    let init = list_at(pod, "spec.initContainers");
    let sidecar = |name: Option<&str>| {
        init.iter().any(|container| {
            find_text(container, "name") == name && find_text(container, "restartPolicy") == Some("Always")
        })
    };
    let sidecars = init.iter().filter(|container| sidecar(find_text(container, "name"))).count();
    let mut state = State {
        reason: said.unwrap_or(phase).to_owned(),
        ready: 0,
        containers: list_at(pod, "spec.containers").len() + sidecars,
        restarts: 0,
        last_restart: None,
    };
    if condition(pod, "PodScheduled").and_then(|condition| find_text(condition, "reason")) == Some("SchedulingGated") {
        state.reason = "SchedulingGated".to_owned();
    }

    let mut only_sidecars = State { reason: String::new(), ready: 0, containers: 0, restarts: 0, last_restart: None };
    let mut initializing = false;
    for (index, status) in list_at(pod, "status.initContainerStatuses").iter().enumerate() {
        state.count_restarts(status);
        let is_sidecar = sidecar(find_text(status, "name"));
        if is_sidecar {
            only_sidecars.count_restarts(status);
        }
        if find_number(status, "state.terminated.exitCode") == Some(0) {
            continue;
        }
        if is_sidecar && is_true(status, "started") {
            state.ready += usize::from(is_true(status, "ready"));
            continue;
        }
        state.reason = match (find(status, "state.terminated"), find_text(status, "state.waiting.reason")) {
            (Some(terminated), _) => format!("Init:{}", ended(terminated)),
            (None, Some(reason)) if reason != "PodInitializing" => format!("Init:{reason}"),
            _ => format!("Init:{}", pulling(pod, status).unwrap_or_else(|| format!("{index}/{}", init.len()))),
        };
        initializing = true;
        break;
    }

    if !initializing || holds(pod, "Initialized") {
        (state.restarts, state.last_restart) = (only_sidecars.restarts, only_sidecars.last_restart);
        let mut running = false;
        for status in list_at(pod, "status.containerStatuses").iter().rev() {
            state.count_restarts(status);
            if let Some(reason) = find_text(status, "state.waiting.reason") {
                state.reason = pulling(pod, status).unwrap_or_else(|| reason.to_owned());
            } else if let Some(terminated) = find(status, "state.terminated") {
                state.reason = ended(terminated);
            } else if is_true(status, "ready") && find(status, "state.running").is_some() {
                running = true;
                state.ready += 1;
            }
        }
        if state.reason == "Completed" && running {
            state.reason = if holds(pod, "Ready") { "Running" } else { "NotReady" }.to_owned();
        }
    }

    // How the containers of an evicted pod have exited says nothing about the cause.
    if phase == "Failed" && said == Some("Evicted") {
        state.reason = "Evicted".to_owned();
    }

    // The state of pods on a lost node is unknown. That is shown even if the pod is being replaced already.
    let lost = condition(pod, "Ready").and_then(|ready| find_text(ready, "reason")) == Some(NODE_LOST);
    if said == Some(NODE_LOST) || lost && !matches!(phase, "Succeeded" | "Failed") {
        state.reason = "Unknown".to_owned();
    } else if terminating && !matches!(phase, "Succeeded" | "Failed") {
        state.reason = "Terminating".to_owned();
    }
    state
}

/// `Pulling:42%`, for a container that has been waiting for its download for a while.
fn pulling(pod: &Value, status: &Value) -> Option<String> {
    let image = condition(pod, &obstacles::image_condition(text_at(status, "name")))?;
    (text_at(image, "reason") == obstacles::PULLING).then(|| format!("Pulling:{}", text_at(image, "message")))
}

fn ended(terminated: &Value) -> String {
    match (find_text(terminated, "reason"), find_number(terminated, "signal").unwrap_or(0)) {
        (Some(reason), _) => reason.to_owned(),
        (None, 0) => format!("ExitCode:{}", find_number(terminated, "exitCode").unwrap_or(0)),
        (None, signal) => format!("Signal:{signal}"),
    }
}

fn gates(pod: &Value) -> String {
    let gates = list_at(pod, "spec.readinessGates");
    if gates.is_empty() {
        return "<none>".to_owned();
    }
    let open = gates.iter().filter(|gate| holds(pod, text_at(gate, "conditionType"))).count();
    format!("{open}/{}", gates.len())
}

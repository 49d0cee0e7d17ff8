//! What is wrong with the containers of a pod: the cause, the last words, and what to do about it.

use k8s_openapi::api::core::v1::Pod;
use kube_core::subresource::LogParams;
use serde_json::Value;

use super::{claim_names, text};
use crate::{
    client::{Client, ResponseReader},
    error::CliResult,
    output::say,
    workloads::events_of,
};

/// Number of log lines to show; most errors fit.
const LAST_WORDS_MAX: i64 = 8;

/// Reports on the first pod with a problem; other pods of a workload usually have the same one.
pub async fn tell(pods: &[Value], client: &Client, namespace: &str) -> CliResult<bool> {
    let mut ailing = pods.iter().filter(|pod| !troubles(pod, &[]).is_empty());
    let Some(pod) = ailing.next() else { return Ok(false) };
    let (name, events) = (text(&pod["metadata"]["name"]), events_of(client, pod).await?);
    for ContainerProblem { container, what, log, hint } in troubles(pod, &events) {
        say!("pod {name}, container {container}:\n  {what}");
        if let Some(log) = log {
            let (container, previous) = (Some(container.to_owned()), log == Log::Previous);
            let params = LogParams { container, previous, tail_lines: Some(LAST_WORDS_MAX), ..LogParams::default() };
            tell_last_words(client.api::<Pod>(namespace).logs(name, &params, &[]).await?.ok()).await;
        }
        say!("  hint: {hint}");
    }
    match ailing.count() {
        0 => (),
        1 => say!("1 more pod has problems"),
        n => say!("{n} more pods have problems"),
    }
    Ok(true)
}

async fn tell_last_words(log: Option<ResponseReader>) {
    let Some(mut log) = log else { return };
    let mut is_silent = true;
    while let Some(line) = log.line().await {
        if std::mem::take(&mut is_silent) {
            say!("  last log lines:");
        }
        say!("    {}", String::from_utf8_lossy(&line));
    }
    if is_silent {
        say!("  the log is empty");
    }
}

/// Why a container does not work, and what to do about it.
#[derive(Debug, PartialEq)]
struct ContainerProblem<'a> {
    container: &'a str,
    what: String,
    /// The log that helps to explain it.
    log: Option<Log>,
    hint: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Log {
    Current,
    Previous,
}

fn troubles<'a>(pod: &'a Value, events: &[Value]) -> Vec<ContainerProblem<'a>> {
    if pod["status"]["phase"] == "Succeeded" || !pod["metadata"]["deletionTimestamp"].is_null() {
        return Vec::new();
    }
    let statuses = ["initContainerStatuses", "containerStatuses"].map(|field| pod["status"][field].as_array());
    let unready = statuses.into_iter().flatten().flatten().filter(|status| status["ready"] != true);
    unready.filter_map(|status| trouble(pod, status, events)).collect()
}

fn trouble<'a>(pod: &Value, status: &'a Value, events: &[Value]) -> Option<ContainerProblem<'a>> {
    let container = text(&status["name"]);
    let (state, before) = (&status["state"], &status["lastState"]["terminated"]);
    let (reason, message) = (text(&state["waiting"]["reason"]), text(&state["waiting"]["message"]));
    let node = text(&pod["spec"]["nodeName"]);
    let (what, log, hint) = match reason {
        "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
            // The message starts with the back-off; its cause follows.
            let cause = message.split_once("ErrImagePull: ").map_or(message, |(_, cause)| cause);
            let hint = match reason {
                "InvalidImageName" => "use an image name of the form registry/name:tag".to_owned(),
                "ErrImageNeverPull" => {
                    format!("run `copepod image import` on {node}, or set imagePullPolicy to IfNotPresent")
                }
                _ => format!(
                    "check the image name and that {node} can reach the registry; a private registry requires \
                     imagePullSecrets"
                ),
            };
            (format!("failed to pull the image {}: {cause}", text(&status["image"])), None, hint)
        }
        "CreateContainerConfigError" => (
            message.to_owned(),
            None,
            "create the missing object or key, or mark the reference as `optional: true`".to_owned(),
        ),
        "CrashLoopBackOff" => ended(pod, status, before, Log::Current, events),
        "" if state["terminated"]["exitCode"].as_i64().is_some_and(|code| code != 0) => {
            ended(pod, status, &state["terminated"], Log::Current, events)
        }
        "" if state["running"].is_object() => match before["exitCode"].as_i64() {
            // The container was restarted a moment ago, and will probably fail again.
            Some(1..) => ended(pod, status, before, Log::Previous, events),
            _ if is_init_step(pod, container) => (
                "this init container is still running, and the other containers are waiting for it".to_owned(),
                Some(Log::Current),
                "if it is a sidecar, set `restartPolicy: Always` on it".to_owned(),
            ),
            _ => {
                let probe = probe(container, events, &["Readiness", "Startup"]);
                let what = probe.unwrap_or("no probe has succeeded yet").to_owned();
                let hint = "the pod receives no traffic until it is ready; check the probe in the pod spec".to_owned();
                (format!("running but not ready: {what}"), Some(Log::Current), hint)
            }
        },
        // Init containers run first, or the container is just being created.
        _ if message.is_empty() => return None,
        _ => {
            let hint =
                lost_volume_hint(pod, message).unwrap_or("the pod continues automatically once this is fixed".into());
            (message.to_owned(), None, hint)
        }
    };
    Some(ContainerProblem { container, what, log, hint })
}

/// Whether a container of the pod waits with a message that names this claim.
pub fn waits_for_claim(pod: &Value, claim: &str) -> bool {
    let quoted = format!("{claim:?}");
    claim_names(pod).iter().any(|name| name == claim)
        && troubles(pod, &[]).iter().any(|it| it.what.starts_with("volume ") && it.what.contains(&quoted))
}

/// The ways out, if the message says that a volume of the pod is lost or waits for a restore.
fn lost_volume_hint(pod: &Value, message: &str) -> Option<String> {
    let is_meant = |claim: &String| {
        ["is lost", "waits for its data"].iter().any(|it| message.contains(&format!("{claim:?} {it}")))
    };
    let claim = claim_names(pod).into_iter().find(is_meant)?;
    let [namespace, name] = ["namespace", "name"].map(|field| text(&pod["metadata"][field]));
    Some(format!(
        "the pod does not start on an empty volume. Do one of these:\n    \
         - bring the directory back on node {node}, for example by mounting its disk\n    \
         - restore it from a backup: copepod restore BACKUP -n {namespace} --volumes metadata.name={claim}\n    \
         - give up the data: copepod delete -n {namespace} pvc/{claim} pod/{name}\n      \
         A StatefulSet then creates a new PVC; for other workloads, apply the manifests again",
        node = text(&pod["spec"]["nodeName"])
    ))
}

/// Whether the container is one that has to end before the next one starts.
fn is_init_step(pod: &Value, container: &str) -> bool {
    let mut all = pod["spec"]["initContainers"].as_array().into_iter().flatten();
    all.any(|one| one["name"] == container && one["restartPolicy"] != "Always")
}

fn ended(pod: &Value, status: &Value, end: &Value, log: Log, events: &[Value]) -> (String, Option<Log>, String) {
    let name = &status["name"];
    let (what, hint) = match (text(&end["reason"]), end["exitCode"].as_i64().unwrap_or(0)) {
        ("OOMKilled", _) => {
            let mut containers = pod["spec"]["containers"].as_array().into_iter().flatten();
            let container = containers.find(|container| container["name"] == *name).unwrap_or(&Value::Null);
            let limit = container["resources"]["limits"]["memory"].as_str().unwrap_or("the node's memory");
            (
                format!("killed for exceeding its memory limit ({limit})"),
                "raise resources.limits.memory, or reduce the application's memory use",
            )
        }
        ("StartError" | "ContainerCannotRun", _) => {
            let message = format!("failed to start: {}", text(&end["message"]));
            return (message, None, "check that command and args name an executable in the image".to_owned());
        }
        (_, code) => match (probe(text(name), events, &["Liveness", "Startup"]), code) {
            (Some(probe), 0 | 137 | 143) => (
                format!("killed after a failed probe: {probe}"),
                "allow more time (failureThreshold or a startupProbe), or fix the endpoint that the probe checks",
            ),
            (_, 0) => (
                "exited with code 0".to_owned(),
                "a server process must stay in the foreground; use a Job for a task that finishes",
            ),
            (_, code) => (format!("exited with code {code}"), "run `copepod logs` for the full log"),
        },
    };
    let times = match status["restartCount"].as_u64().unwrap_or(0) {
        0 => String::new(),
        1 => "; restarted once".to_owned(),
        n => format!("; restarted {n} times"),
    };
    (what + &times, Some(log), hint.to_owned())
}

/// The latest message of a failed probe of these types.
fn probe<'a>(container: &str, events: &'a [Value], sorts: &[&str]) -> Option<&'a str> {
    let of_container = format!("{{{container}}}");
    let mut unhealthy = events.iter().rev().filter(|event| {
        event["reason"] == "Unhealthy" && text(&event["involvedObject"]["fieldPath"]).ends_with(&of_container)
    });
    let message = unhealthy.find(|event| sorts.iter().any(|sort| text(&event["message"]).starts_with(sort)))?;
    message["message"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The reported problem of a pod whose only container has this status, and the log that is shown.
    fn told(status: Value) -> (String, Option<Log>) {
        let containers = json!([{"name": "main", "resources": {"limits": {"memory": "20Mi"}}}]);
        let pod =
            json!({"spec": {"nodeName": "n1", "containers": containers}, "status": {"containerStatuses": [status]}});
        let probe = |container: &str, message: &str| json!({"reason": "Unhealthy", "message": message, "involvedObject": {"fieldPath": format!("spec.containers{{{container}}}")}});
        let events = [
            probe("main", "Liveness probe failed: no answer"),
            probe("main", "Readiness probe failed: no database"),
            probe("other", "Readiness probe failed: that is another one"),
        ];
        troubles(&pod, &events).pop().map_or_else(Default::default, |trouble| (trouble.what, trouble.log))
    }

    fn waiting(reason: &str, message: &str, ended: Value) -> Value {
        let waiting = json!({"reason": reason, "message": message});
        json!({"name": "main", "image": "web:1", "state": {"waiting": waiting}, "lastState": {"terminated": ended}, "restartCount": 3})
    }

    #[test]
    fn the_cause_is_named_and_not_what_follows_from_it() {
        let crashed = |ended| told(waiting("CrashLoopBackOff", "back-off 60s", ended));
        let (latest, again) = (Some(Log::Current), "; restarted 3 times");
        let table = [
            (crashed(json!({"exitCode": 3})), format!("exited with code 3{again}"), latest),
            (
                crashed(json!({"exitCode": 137})),
                format!("killed after a failed probe: Liveness probe failed: no answer{again}"),
                latest,
            ),
            (
                crashed(json!({"exitCode": 137, "reason": "OOMKilled"})),
                format!("killed for exceeding its memory limit (20Mi){again}"),
                latest,
            ),
            (
                crashed(json!({"exitCode": 128, "reason": "StartError", "message": "no /x"})),
                "failed to start: no /x".into(),
                None,
            ),
            (
                told(waiting("ImagePullBackOff", "Back-off pulling image: ErrImagePull: not found", Value::Null)),
                "failed to pull the image web:1: not found".into(),
                None,
            ),
            (
                told(waiting("ContainerCreating", "volume \"c\": configmap \"x\" not found", Value::Null)),
                "volume \"c\": configmap \"x\" not found".into(),
                None,
            ),
            (
                told(json!({"name": "main", "state": {"running": {}}, "lastState": {}})),
                "running but not ready: Readiness probe failed: no database".into(),
                latest,
            ),
        ];
        for (told, what, log) in table {
            assert_eq!(told, (what, log));
        }
        let again = json!({"name": "main", "state": {"running": {}}, "lastState": {"terminated": {"exitCode": 1}}});
        assert_eq!(told(again), ("exited with code 1".into(), Some(Log::Previous)));
    }

    #[test]
    fn what_is_well_or_on_its_way_is_no_trouble() {
        for status in [
            json!({"ready": true}),
            waiting("PodInitializing", "", Value::Null),
            json!({"state": {"terminated": {"exitCode": 0}}}),
        ] {
            assert_eq!(told(status), Default::default());
        }
    }
}

//! What else happened when an application began to fail: a release, or the failure of another Service beside it.
//!
//! The walk follows only the dependencies that objects declare. It finds nothing if a release starts well but
//! answers with errors, or if the database is in no `depends_on`. The cluster cannot know that a coincidence is the
//! cause, so the text gives only the facts, and the advice is conditional.

use copepod_api::{
    Key, Object, Timestamp,
    k8s_openapi::api::{core::v1::Pod, discovery::v1::EndpointSlice},
    pod::status,
    releases::{Release, ReleaseCause, ReleaseHistory},
    resource::{DEPLOYMENTS, PODS, REPLICA_SETS, SERVICES},
    rollouts::REVISION,
    time::{SignedDuration, format_duration},
};
use copepod_diagnosis::{DependencyWalker, WalkPart};
use copepod_problems::{AlertRule, FindingSubject};
use copepod_store::View;

use crate::{
    rules::{release_histories, top_owner},
    sites::is_site_alert,
};

/// How long before a problem an event counts. A site with few visitors needs several minutes to show that it fails.
const WINDOW: SignedDuration = SignedDuration::from_mins(15);

const OF_WORKLOADS: [AlertRule; 3] = [AlertRule::CRASH_LOOP, AlertRule::OOM_KILLED, AlertRule::POD_NOT_READY];

/// Returns a fact and its advice for each coincidence with an alert whose symptom was detected at `since`.
pub(crate) fn all(view: &View, alert: &str, key: &Key, since: Timestamp, now: Timestamp) -> Vec<(String, String)> {
    let Some(object) = view.object(key) else { return Vec::new() };
    if OF_WORKLOADS.iter().any(|rule| rule.name == alert) {
        return Vec::from_iter(recent_change(view, std::slice::from_ref(&object.key), since));
    }
    if !is_site_alert(alert) {
        return Vec::new();
    }

    // A site without a Service needs no further explanation.
    let parts = DependencyWalker::new(view, now).walk(object);
    if parts.iter().all(|part| part.object.key.resource != SERVICES) {
        return Vec::new();
    }

    let namespace = object.key.namespace();
    let keys: Vec<Key> =
        parts.iter().map(|part| part.object.key.clone()).filter(|key| key.namespace() == namespace).collect();
    let neighbour = failing_neighbour(view, namespace, &parts, since);
    neighbour.into_iter().chain(recent_change(view, &keys, since)).collect()
}

/// Returns whether an event happened at about the time at which a symptom was detected.
pub(crate) fn is_near(event: Timestamp, since: Timestamp) -> bool {
    since.duration_since(event).abs() < WINDOW
}

/// Finds a release or a rollout of one of these objects, which are of one namespace.
fn recent_change(view: &View, parts: &[Key], since: Timestamp) -> Option<(String, String)> {
    let namespace = parts.first()?.namespace();
    let histories = release_histories(view, Some(namespace));

    parts.iter().find_map(|key| {
        // A workload that was edited since is no longer what its release has deployed.
        let is_unedited = |live: &Release| {
            live.spec.objects.iter().any(|it| it.key(namespace) == *key && !live.status.changed.contains(&it.label()))
        };
        match histories.iter().find(|history| history.live().is_some_and(is_unedited)) {
            Some(history) => recent_release(history, since),
            None if key.resource == DEPLOYMENTS => recent_rollout(view, view.object(key)?, since),
            None => None,
        }
    })
}

fn recent_release(history: &ReleaseHistory, since: Timestamp) -> Option<(String, String)> {
    let live =
        history.live().filter(|live| matches!(live.spec.cause, ReleaseCause::Apply | ReleaseCause::Variables))?;
    history.rollback_target().filter(|target| target.spec.number != live.spec.number)?;

    let fact = format!("{} was deployed {}", live.title(), shortly_before(live.status.rolled_out_at?, since)?);
    let command = format!("copepod rollback {} -n {}", live.spec.project, live.metadata.namespace);
    Some((fact, format!("if that release is the cause, run `{command}`")))
}

fn recent_rollout(view: &View, deployment: &Object, since: Timestamp) -> Option<(String, String)> {
    let revision = deployment.meta.annotations.get(REVISION).filter(|revision| *revision != "1")?;
    let mut sets = view.dependents(&deployment.meta.uid).filter(|it| it.key.resource == REPLICA_SETS);
    let current = sets.find(|set| set.meta.annotations.get(REVISION) == Some(revision))?;

    let subject = FindingSubject::of(deployment);
    let fact = format!("{subject} was updated {}", shortly_before(current.meta.creation_timestamp?, since)?);
    Some((fact, format!("if that update is the cause, run `copepod rollout undo {subject} -n {}`", subject.namespace)))
}

fn shortly_before(event: Timestamp, since: Timestamp) -> Option<String> {
    let distance = since.duration_since(event);
    let is_near = (SignedDuration::ZERO..WINDOW).contains(&distance);
    is_near.then(|| format!("{} before this was detected", format_duration(distance)))
}

/// Finds a Service beside the walk that has lost its last ready pod, or has a pod that has restarted.
fn failing_neighbour(
    view: &View,
    namespace: &str,
    parts: &[WalkPart<'_>],
    since: Timestamp,
) -> Option<(String, String)> {
    let is_recent = |at: Option<Timestamp>| at.is_some_and(|at| is_near(at, since));

    let mut restarted = None;
    for service in view.objects(&SERVICES, Some(namespace)) {
        let pods = pods_of(view, &service.key);
        if pods.iter().any(|pod| parts.iter().any(|part| part.includes(&pod.key))) {
            continue;
        }

        let is_down = pods.iter().all(|pod| !pod.facts().is_ready);
        if is_down && let Some(pod) = pods.iter().find(|pod| is_recent(unready_since(pod))) {
            return Some(about_neighbour(view, pod, "has had no ready pod since about the same time"));
        }
        let has_restarted = |pod: &&Object| pod.facts().restarts > 0 && is_recent(pod.facts().running_since);
        restarted = restarted.or(pods.into_iter().find(has_restarted));
    }
    Some(about_neighbour(view, restarted?, "restarted at about the same time"))
}

fn about_neighbour(view: &View, pod: &Object, state: &str) -> (String, String) {
    let workload = FindingSubject::of(top_owner(view, pod));
    let advice = format!("if the site needs {workload}, run `copepod why {workload} -n {}`", workload.namespace);
    (format!("{workload} {state}"), advice)
}

fn pods_of<'a>(view: &'a View, service: &Key) -> Vec<&'a Object> {
    let namespace = service.namespace();
    let slices = view.slices_of(namespace, service.name()).filter_map(|slice| slice.typed::<EndpointSlice>().ok());
    let endpoints = slices.flat_map(|slice| slice.endpoints.iter().flatten());
    let names = endpoints.filter_map(|endpoint| endpoint.target_ref.as_ref()?.name.as_deref());

    let pods = names.filter_map(|name| view.object(&Key::new(PODS, namespace, name)));
    pods.map(|pod| &**pod).filter(|pod| !pod.meta.is_terminating()).collect()
}

fn unready_since(pod: &Object) -> Option<Timestamp> {
    let pod: Pod = pod.decoded().ok()?;
    Some(status::condition(&pod, "Ready")?.last_transition_time.as_ref()?.0)
}

#[cfg(test)]
mod tests {
    use copepod_api::{Revision, resource::INGRESSES};
    use serde_json::json;

    use super::*;
    use crate::{
        AlertLedger, Symptom,
        tests::{at, gateway_class, node, object, owned_by},
    };

    const DETECTED: i64 = 10_000;

    /// Returns a Service and its only pod, whose container has run and has had its readiness since `changed`.
    fn service(name: &str, is_ready: bool, restarts: i32, changed: i64) -> Vec<Object> {
        let labels = json!({"app": name});
        let state = json!({"running": {"startedAt": at(changed)}});
        let readiness = if is_ready { "True" } else { "False" };
        let ready = json!({"type": "Ready", "status": readiness, "lastTransitionTime": at(changed)});
        let target = json!({"name": format!("{name}-0")});
        let container = json!({"name": "main", "ready": is_ready, "restartCount": restarts, "state": state});
        let pod = json!({
            "metadata": {"labels": labels}, "spec": {"nodeName": "n1", "containers": [{"name": "main"}]},
            "status": {"phase": "Running", "conditions": [ready], "containerStatuses": [container]},
        });
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": name}}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.0.0.2"], "conditions": {"ready": is_ready}, "targetRef": target}],
        });

        vec![
            object("Service", name, json!({"spec": {"selector": labels, "ports": [{"port": 80}]}})),
            object("EndpointSlice.discovery.k8s.io", &format!("{name}-slice"), slice),
            object("Pod", &format!("{name}-0"), pod),
        ]
    }

    fn release(number: u64, cause: &str, second: i64) -> Object {
        let web = json!({"group": "apps", "plural": "deployments", "name": "app"});
        let spec = json!({"project": "shop", "number": number, "cause": cause, "objects": [web]});
        let status = json!({"phase": "Succeeded", "rolledOutAt": at(second)});
        object("Release.copepod.io", &format!("shop-{number}"), json!({"spec": spec, "status": status}))
    }

    fn rollout(second: i64) -> Object {
        let mut metadata = owned_by("Deployment", "app", second);
        metadata["annotations"] = json!({REVISION: "2"});
        object("ReplicaSet.apps", "app-2", json!({"metadata": metadata}))
    }

    /// Returns the message and the fix of `SiteFailing` for a site whose own pod is healthy.
    fn alert(others: Vec<Object>) -> String {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let ingress = json!({"spec": {"ingressClassName": "copepod", "defaultBackend": backend}});
        let spec = json!({"replicas": 1, "selector": {}, "template": {"metadata": {"labels": {"app": "web"}}}});
        let objects = [
            node("n1", "True"),
            gateway_class(),
            object("Ingress.networking.k8s.io", "site", ingress),
            object("Deployment.apps", "app", json!({"metadata": {"annotations": {REVISION: "2"}}, "spec": spec})),
        ];
        let view =
            View::restore(Revision(1), at(0), objects.into_iter().chain(service("web", true, 0, 0)).chain(others));

        let site = FindingSubject::new(&Key::new(INGRESSES, "shop", "site"), "Ingress");
        let symptom = Symptom::new(AlertRule::SITE_FAILING, site, "requests fail".to_owned(), "read its log");
        let mut ledger = AlertLedger::default();
        ledger.observe(&view, &[symptom], at(DETECTED));
        format!("{} | {}", ledger.alerts[0].message, ledger.alerts[0].cure)
    }

    #[test]
    fn a_release_is_mentioned_if_it_is_recent_and_can_be_rolled_back() {
        let text = alert(vec![release(1, "Apply", 0), release(2, "Apply", DETECTED - 100), rollout(DETECTED - 100)]);
        assert!(
            text.contains("; release 2 of shop was deployed 100s before this was detected | read its log; "),
            "{text}"
        );
        assert!(text.ends_with("run `copepod rollback shop -n shop`"), "{text}");

        for mut others in [
            vec![release(1, "Apply", DETECTED - 100)],
            vec![release(1, "Apply", 0), release(2, "Apply", DETECTED - 3600)],
            vec![release(1, "Apply", 0), release(2, "Apply", DETECTED + 10)],
            vec![release(1, "Apply", 0), release(2, "Rollback", DETECTED - 100)],
        ] {
            others.push(rollout(DETECTED - 100));
            assert_eq!(alert(others), alert(Vec::new()));
        }
    }

    #[test]
    fn a_rollout_without_a_release_is_mentioned_if_it_is_recent() {
        assert!(alert(vec![rollout(DETECTED - 100)]).ends_with("run `copepod rollout undo deployment/app -n shop`"));
        assert_eq!(alert(vec![rollout(0)]), alert(Vec::new()));
    }

    #[test]
    fn another_service_is_mentioned_if_it_has_failed_at_about_the_same_time() {
        let text = alert(service("db", false, 0, DETECTED - 100));
        assert!(
            text.contains("pod/db-0 has had no ready pod") && text.ends_with("`copepod why pod/db-0 -n shop`"),
            "{text}"
        );
        assert!(alert(service("db", true, 1, DETECTED - 100)).contains("pod/db-0 restarted"));

        for unrelated in [service("db", true, 0, DETECTED - 100), service("db", true, 1, 0), service("db", false, 0, 0)]
        {
            assert_eq!(alert(unrelated), alert(Vec::new()));
        }
    }
}

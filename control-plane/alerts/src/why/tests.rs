//! The site shop.test needs `web`, which needs `api`, which needs `db`. Only `db` runs on n2. Each test breaks something,
//! and reads what the site's alert, `status` and `why` say.

use std::collections::BTreeMap;

use copepod_api::{
    Revision,
    compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL},
    resource::{DEPLOYMENTS, INGRESSES, REPLICA_SETS, SERVICES},
    rollouts::REVISION,
};
use copepod_problems::{AlertRule, AlertSeverity, FindingSubject, LEDGER_CONFIG_MAP};
use serde_json::{Value, json};

use super::*;
use crate::{
    AlertLedger, StatusQuestion, Symptom, symptoms,
    tests::{at, gateway_class, node, object, owned_by},
};

const NOW: i64 = 10_000;

fn running() -> Value {
    json!({"ready": true, "state": {"running": {"startedAt": at(0)}}})
}

fn crashing() -> Value {
    let state = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    json!({"restartCount": 5, "state": state, "lastState": {"terminated": {"exitCode": 3}}})
}

fn without_image() -> Value {
    json!({"image": "app", "state": {"waiting": {"reason": "ErrImagePull", "message": "no image"}}})
}

struct Shop {
    objects: BTreeMap<Key, Object>,
    /// The symptoms that the leader measures, beside that of the site.
    measured: Vec<Symptom>,
}

impl Shop {
    fn new() -> Shop {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let site = json!({"spec": {"ingressClassName": "copepod", "defaultBackend": backend}});
        let mut shop = Shop { objects: BTreeMap::new(), measured: Vec::new() };
        shop.add([node("n1", "True"), node("n2", "True"), gateway_class()]);
        shop.add([object("Ingress.networking.k8s.io", "site", site)]);

        ["web", "api", "db", "worker"].into_iter().fold(shop, |shop, name| shop.with(name, &[running()]))
    }

    fn add(&mut self, objects: impl IntoIterator<Item = Object>) {
        self.objects.extend(objects.into_iter().map(|object| (object.key.clone(), object)));
    }

    /// Replaces a Compose service by one that has a pod for each of these container statuses.
    fn with(mut self, name: &str, containers: &[Value]) -> Shop {
        let labels = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: name});
        let spec = json!({"replicas": containers.len(), "selector": {}, "template": {"metadata": {"labels": labels}}});
        let status = json!({"readyReplicas": containers.iter().filter(|it| it["ready"] == true).count()});
        let service = json!({"selector": labels, "ports": [{"port": 80, "protocol": "TCP"}]});
        let set = format!("{name}-set");

        self.objects.retain(|key, _| !key.name().starts_with(name));
        self.add([
            object("Deployment.apps", name, json!({"metadata": {"labels": labels}, "spec": spec, "status": status})),
            object("ReplicaSet.apps", &set, json!({"metadata": owned_by("Deployment", name, 0)})),
            object("Service", name, json!({"metadata": {"labels": labels}, "spec": service})),
        ]);

        let needed = BTreeMap::from([("web", "api=service_started"), ("api", "db=service_healthy")]);
        for (index, container) in containers.iter().enumerate() {
            let mut metadata = owned_by("ReplicaSet", &set, 0);
            metadata["labels"] = labels.clone();
            metadata["annotations"] = json!({DEPENDS_ON: needed.get(name).unwrap_or(&"")});
            let mut container = container.clone();
            container["name"] = json!("main");

            let ready = json!({"type": "Ready", "status": if container["ready"] == true { "True" } else { "False" }});
            let status = json!({"phase": "Running", "conditions": [ready], "containerStatuses": [container]});
            let spec = json!({"nodeName": if name == "db" { "n2" } else { "n1" }, "containers": [{"name": "main"}]});
            let pod = json!({"metadata": metadata, "spec": spec, "status": status});
            self.add([object("Pod", &format!("{name}-{index}"), pod)]);
        }
        self
    }

    fn with_failing_disk(mut self, name: &str) -> Shop {
        let disk = json!({"type": "DiskPressure", "status": "True", "reason": "DiskFailing", "message": "/private"});
        let conditions = json!([{"type": "Ready", "status": "True"}, disk]);
        self.add([object("Node", name, json!({"status": {"conditions": conditions}}))]);
        self
    }

    fn with_alert_of_n2(mut self, rule: AlertRule) -> Shop {
        let subject = FindingSubject::of(&node("n2", "True"));
        self.measured.push(Symptom::new(rule, subject, "/private".to_owned(), "see to it"));
        self
    }

    /// Returns the view and the alerts after all of them have fired. That of the site is the last to start.
    fn evaluate(&self) -> (View, Vec<OpenAlert>) {
        let view_with = |ledger: &AlertLedger| {
            let data = json!({AlertLedger::KEY: serde_json::to_string(ledger).unwrap()});
            let stored = object("ConfigMap", LEDGER_CONFIG_MAP, json!({"data": data}));
            View::restore(Revision(1), at(0), self.objects.values().map(Object::uncached).chain([stored]))
        };

        let mut ledger = AlertLedger::default();
        let view = view_with(&ledger);
        let mut found = [symptoms(&view, at(NOW)), self.measured.clone()].concat();
        for second in [NOW - 700, NOW - 5] {
            ledger.observe(&view, &found, at(second));
        }

        let view = view_with(&ledger);
        let site = FindingSubject::new(&Key::new(INGRESSES, "shop", "site"), "Ingress");
        found.push(Symptom::new(AlertRule::SITE_FAILING, site, "requests fail".to_owned(), "ask why"));
        ledger.observe(&view, &found, at(NOW));
        (view, OpenAlert::all(&ledger, &found, at(NOW)))
    }

    /// Returns the hint of the site's notification.
    fn hint(&self) -> String {
        let alert = self.evaluate().1.into_iter().find(|open| open.is(AlertRule::SITE_FAILING)).unwrap().alert;
        assert!(!format!("{alert:?}").contains("/private"), "{alert:?}");
        alert.cure
    }

    /// Returns the alert and the object that `status` lists as the cause of the site's failure.
    fn cause_in_status(&self) -> String {
        let (view, alerts) = self.evaluate();
        let question = StatusQuestion { view: &view, namespace: None, may_read: &|_| true, now: at(NOW) };
        let mut problems = question.answer(alerts, Vec::new()).problems.into_iter();

        let name = AlertRule::SITE_FAILING.name;
        let problem = problems.find(|it| it.name == name || it.related.iter().any(|it| it.name == name)).unwrap();
        format!("{} {}", problem.name, problem.object)
    }

    /// The pods in `refusing` accept no connection.
    fn why(&self, key: &Key, refusing: &[&str]) -> Vec<Finding> {
        let (view, alerts) = self.evaluate();
        let question = WhyQuestion { view: &view, key, may_read: &|_| true, alerts: &alerts, now: at(NOW) };

        let checks = question.ports_to_check().into_iter().map(|port| {
            let outcome = if refusing.contains(&port.pod.name()) { Err("refused".to_owned()) } else { Ok(()) };
            (port, outcome)
        });
        let mut findings = question.answer(checks.collect());
        findings.retain(|finding| finding.cause != Cause::Waiting);
        findings
    }
}

fn deployment(name: &str) -> Key {
    Key::new(DEPLOYMENTS, "shop", name)
}

fn objects_with(cause: Cause, findings: &[Finding]) -> Vec<String> {
    findings.iter().filter(|it| it.cause == cause).map(|it| it.object.to_string()).collect()
}

#[test]
fn the_deepest_problem_is_the_cause_in_the_alert_in_status_and_in_why() {
    let crash_of_db = Shop::new().with("api", &[crashing()]).with("db", &[crashing()]);
    let broken_disk = Shop::new().with("db", &[without_image()]).with_failing_disk("n2");
    let full = AlertRule { severity: AlertSeverity::Critical, ..AlertRule::NODE_DISK_FILLING };
    let full_disk = Shop::new().with("db", &[crashing()]).with_alert_of_n2(full);

    for (shop, hint, cause, subject) in [
        (crash_of_db, "copepod logs db-0", "KubePodCrashLooping deployment/db", "pod/db-0"),
        (broken_disk, "copepod why node/n2", "NodeDiskFailing node/n2", "node/n2"),
        (full_disk, "free space", "NodeFilesystemAlmostOutOfSpace node/n2", "node/n2"),
    ] {
        assert!(shop.hint().contains(hint) && !shop.hint().contains("is the cause"), "{}", shop.hint());
        assert_eq!(shop.cause_in_status(), cause);

        let findings = shop.why(&deployment("web"), &[]);
        assert_eq!(findings[1].object.to_string(), subject, "{findings:#?}");
        assert!(!format!("{findings:?} {}", shop.hint()).contains("image login"), "{findings:#?}");
        assert!(objects_with(Cause::Remark, &findings).is_empty(), "{findings:#?}");
    }
}

#[test]
fn a_deeper_problem_that_cannot_explain_the_failure_is_not_blamed() {
    let own_image = || Shop::new().with("web", &[without_image()]);
    for shop in [
        own_image().with("db", &[crashing()]),
        own_image().with_failing_disk("n2"),
        own_image().with("worker", &[crashing()]),
    ] {
        assert_eq!(shop.hint(), own_image().hint());
        assert_eq!(shop.cause_in_status(), "PodPending deployment/web");
    }

    let filling_disk = Shop::new().with("db", &[crashing()]).with_alert_of_n2(AlertRule::NODE_DISK_FILLING);
    assert_eq!(filling_disk.cause_in_status(), "KubePodCrashLooping deployment/db");
    assert!(!filling_disk.hint().contains("n2"), "{}", filling_disk.hint());
}

#[test]
fn a_part_that_may_still_work_gets_conditional_advice() {
    for (shop, suspect) in [
        (Shop::new().with_alert_of_n2(AlertRule::SERVER_DISK_SLOW), "node/n2"),
        (Shop::new().with_failing_disk("n2"), "node/n2"),
        (Shop::new().with("api", &[running(), crashing()]), "pod/api-1"),
    ] {
        let hint = shop.hint();
        assert!(
            hint.starts_with(&format!("if {suspect} is the cause")) && hint.ends_with("otherwise, ask why"),
            "{hint}"
        );
        assert_eq!(shop.cause_in_status(), "SiteFailing ingress/site");
    }
}

#[test]
fn a_crash_of_hours_ago_is_not_blamed() {
    let hint = |second: i64| {
        let mut recovered = running();
        recovered["restartCount"] = json!(1);
        recovered["lastState"] = json!({"terminated": {"exitCode": 3, "finishedAt": at(second)}});
        Shop::new().with("db", &[recovered]).hint()
    };

    assert!(hint(NOW - 100).starts_with("if pod/db-0 is the cause"), "{}", hint(NOW - 100));
    assert_eq!(hint(NOW - 7200), "ask why");
}

#[test]
fn a_service_without_pods_leads_to_its_workload() {
    let mut refused = Shop::new().with("web", &[]);
    let mut web = refused.objects[&deployment("web")].to_value();
    web["spec"]["replicas"] = json!(1);
    web["status"]["conditions"] = json!([{"type": "ReplicaFailure", "status": "True", "message": "exceeded quota"}]);
    refused.add([object("Deployment.apps", "web", web)]);

    assert!(refused.hint().contains("resourcequota") && !refused.hint().contains("deleted"), "{}", refused.hint());
    assert_eq!(refused.cause_in_status(), "PodsNotCreated deployment/web");
    assert!(Shop::new().with("db", &[]).hint().contains("copepod scale deployment/db"));
}

#[test]
fn every_part_of_a_failing_site_reports_the_failure_and_the_logs() {
    let shop = Shop::new();
    for key in [deployment("web"), deployment("db"), Key::new(SERVICES, "shop", "api"), Key::new(PODS, "shop", "db-0")]
    {
        let findings = shop.why(&key, &[]);
        assert_eq!(findings[0].message, "the alert SiteFailing fires: requests fail");

        let logs: Vec<&str> = findings.iter().filter(|it| it.log.is_some()).map(|it| &*it.object.name).collect();
        assert_eq!(logs, ["web-0", "api-0", "db-0"]);
    }

    assert_eq!(objects_with(Cause::Alert, &shop.why(&Key::new(NODES, "", "n2"), &[])), ["ingress/site"]);
    assert_eq!(shop.why(&deployment("worker"), &[]), []);
}

#[test]
fn why_mentions_a_recent_update_of_a_dependency() {
    let mut shop = Shop::new();
    for key in [deployment("api"), Key::new(REPLICA_SETS, "shop", "api-set")] {
        let mut value = shop.objects[&key].to_value();
        value["metadata"]["annotations"] = json!({REVISION: "2"});
        value["metadata"]["creationTimestamp"] = json!(at(NOW - 100));
        let updated = shop.objects[&key].with_value(&value).unwrap();
        shop.add([updated]);
    }

    let findings = shop.why(&deployment("web"), &[]);
    assert!(findings[1].cures[0].contains("rollout undo deployment/api"), "{findings:#?}");
}

#[test]
fn a_reader_of_one_workload_learns_nothing_of_the_site_or_of_other_parts() {
    let (view, alerts) = Shop::new().with("db", &[crashing()]).with_failing_disk("n2").evaluate();
    let key = deployment("web");
    let question = WhyQuestion { view: &view, key: &key, may_read: &|it| *it == key, alerts: &alerts, now: at(NOW) };

    assert!(question.ports_to_check().is_empty());
    let findings = question.answer(PortChecks::new());
    assert!(!findings.is_empty() && findings.iter().all(|it| it.cause == Cause::Hidden), "{findings:#?}");
}

#[test]
fn a_pod_that_refuses_connections_is_reported_unless_nobody_needs_its_port() {
    let shop = Shop::new().with("api", &[running(), running()]);
    for (asked, refusing, expected) in [
        ("web", &["api-1"][..], &["pod/api-1"][..]),
        ("api", &["api-1"], &["pod/api-1"]),
        ("web", &["db-0"], &["pod/db-0"]),
        ("web", &["worker-0"], &[]),
        ("worker", &["worker-0"], &[]),
    ] {
        assert_eq!(objects_with(Cause::TargetPort, &shop.why(&deployment(asked), refusing)), expected, "{asked}");
    }
}

#[test]
fn a_dependency_is_not_blamed_for_a_pod_that_cannot_run() {
    let mut killed = crashing();
    killed["lastState"]["terminated"] = json!({"exitCode": 137, "reason": "OOMKilled"});
    let out_of_memory = Shop::new().with("web", &[killed]).with("db", &[crashing()]);
    assert!(out_of_memory.hint().contains("memory"), "{}", out_of_memory.hint());
    assert!(out_of_memory.cause_in_status().ends_with("deployment/web"));

    let mut lost_node = Shop::new().with("db", &[crashing()]);
    lost_node.add([node("n1", "Unknown")]);
    assert!(lost_node.hint().contains("copepod why node/n1"), "{}", lost_node.hint());
    assert_eq!(lost_node.cause_in_status(), "KubeNodeNotReady node/n1");
}

#[test]
fn a_lost_node_is_not_blamed_for_the_crash_of_a_replacement() {
    let mut shop = Shop::new().with("web", &[crashing()]);
    let hint = shop.hint();

    let mut stranded = shop.objects[&Key::new(PODS, "shop", "web-0")].to_value();
    stranded["metadata"]["deletionTimestamp"] = json!(at(0));
    stranded["spec"]["nodeName"] = json!("n3");
    shop.add([object("Pod", "web-old", stranded), node("n3", "Unknown")]);

    assert_eq!(shop.hint(), hint);
    assert_eq!(shop.cause_in_status(), "KubePodCrashLooping deployment/web");
}

#[test]
fn a_failed_migration_is_only_a_suspect_while_the_old_pod_serves() {
    let mut shop = Shop::new();
    let mut waiting = shop.objects[&Key::new(PODS, "shop", "web-0")].to_value();
    waiting["metadata"]["annotations"][DEPENDS_ON] = json!("migrate=service_completed_successfully");
    waiting["spec"] = json!({"schedulingGates": [{"name": DEPENDS_ON}], "containers": [{"name": "main"}]});
    waiting["status"] = json!({"phase": "Pending"});

    let metadata = json!({"labels": {PROJECT_LABEL: "shop", SERVICE_LABEL: "migrate"}});
    let status = json!({"conditions": [{"type": "Failed", "status": "True"}]});
    let job = json!({"metadata": metadata, "spec": {"template": {}}, "status": status});
    shop.add([object("Pod", "web-new", waiting), object("Job.batch", "migrate", job)]);

    assert!(shop.hint().contains("if job/migrate is the cause"), "{}", shop.hint());
    assert_eq!(shop.cause_in_status(), "SiteFailing ingress/site");
}

#[test]
fn the_alert_of_a_route_that_is_not_served_begins_with_that() {
    let mut shop = Shop::new().with("db", &[crashing()]);
    let mut site = shop.objects[&Key::new(INGRESSES, "shop", "site")].to_value();
    site["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/auth-type": "basic"});
    shop.add([object("Ingress.networking.k8s.io", "site", site)]);

    let alert = shop.evaluate().1.into_iter().find(|open| open.is(AlertRule::SITE_FAILING)).unwrap().alert;
    assert!(alert.message.split_once("pod/db-0").unwrap().0.contains("rejects all requests"), "{alert:?}");
}

#[test]
fn a_site_that_has_recovered_is_not_reported_while_its_alert_ends() {
    let view = Shop::new().evaluate().0;
    let site = FindingSubject::new(&Key::new(INGRESSES, "shop", "site"), "Ingress");
    let down = [Symptom::new(AlertRule::SITE_DOWN, site, "no ready pod".to_owned(), "ask why")];

    let mut ledger = AlertLedger::default();
    ledger.observe(&view, &down, at(NOW - 700));
    for (symptoms, second, n_failures) in [(&down[..], NOW - 1, 1), (&[], NOW, 0)] {
        ledger.observe(&view, symptoms, at(second));
        let alerts = OpenAlert::all(&ledger, symptoms, at(second));
        assert_eq!(alerts.len(), 1);

        let key = deployment("web");
        let question = WhyQuestion { view: &view, key: &key, may_read: &|_| true, alerts: &alerts, now: at(second) };
        assert_eq!(objects_with(Cause::Alert, &question.answer(PortChecks::new())).len(), n_failures);
    }
}

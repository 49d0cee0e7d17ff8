//! Which services may finish.

use copepod_api::compose::tasks::RESTART_ANNOTATION;

use super::*;

fn workload(live: &[Value], keys: &str) -> Value {
    workload_with(false, live, keys)
}

/// A portable workload has the form of one that has run since before the `level` annotation.
fn workload_with(is_portable: bool, live: &[Value], keys: &str) -> Value {
    let file = format!("services: {{web: {{image: web, {keys}}}}}");
    let files = vec![("compose.yaml", file.as_str())];
    let project = ComposeProject { files, directory: "/shop".into(), is_portable, live, ..ComposeProject::default() };

    let mut objects = convert(&project, &Files(BTreeMap::new())).unwrap().objects.into_iter().map(|made| made.object);
    objects.find(|object| object["spec"]["template"].is_object()).unwrap()
}

fn policy(workload: &Value) -> &Value {
    &workload["spec"]["template"]["metadata"]["annotations"][RESTART_ANNOTATION]
}

#[test]
fn a_service_may_finish_unless_it_always_restarts_or_serves_a_port() {
    for (keys, expected) in [
        ("", "web=on-failure"),
        ("restart: 'no', healthcheck: {test: 'true'}", "web=on-failure:0"),
        ("restart: 'on-failure:3'", "web=on-failure:3"),
        ("restart: 'on-failure:0'", "web=on-failure"),
        ("restart: unless-stopped", "web=always"),
        ("ports: ['80:80']", "web=always"),
        ("ports: []", "web=on-failure"),
    ] {
        assert_eq!(policy(&workload(&[], keys)), expected, "{keys}");
    }
}

#[test]
fn a_service_that_never_restarts_is_a_job_unless_it_serves() {
    for (keys, kind) in [("restart: 'no'", "Job"), ("restart: 'no', expose: [80]", "Deployment")] {
        assert_eq!(workload(&[], keys)["kind"], kind, "{keys}");
    }
}

#[test]
fn an_upgrade_changes_a_workload_only_when_its_service_changes() {
    for keys in ["restart: 'no'", "restart: on-failure"] {
        let live = [workload_with(true, &[], keys)];
        assert_eq!(workload(&live, keys)["spec"], live[0]["spec"], "{keys}");
    }

    let live = [workload_with(true, &[], "")];
    assert_eq!(policy(&workload(&live, "command: other")), "web=on-failure");
}

//! The default grace period, and which templates get it.

use copepod_api::compose::{lifecycle::UNHANDLED_STOP_ANNOTATION, pod_template};

use super::*;

/// Returns the workload of the service `app`, beside these other services.
fn workload(is_previous_level: bool, live: &[Value], keys: &str, others: &str) -> Value {
    let file = format!("services: {{app: {{{keys}}}, {others}}}");
    let project = ComposeProject {
        files: vec![("compose.yaml", file.as_str())],
        directory: "/shop".into(),
        keeps_docker_grace_period: is_previous_level,
        live,
        ..ComposeProject::default()
    };

    let mut objects = convert(&project, &Files(BTreeMap::new())).unwrap().objects.into_iter().map(|made| made.object);
    objects.find(|object| pod_template(object)["spec"]["containers"][0]["name"] == "app").unwrap()
}

fn service(is_previous_level: bool, live: &[Value], keys: &str) -> Value {
    workload(is_previous_level, live, keys, "")
}

/// Returns the seconds for a process that handles SIGTERM, and for one that does not if they differ.
fn seconds(workload: &Value) -> (u64, Option<&str>) {
    let template = pod_template(workload);
    let unhandled = template["metadata"]["annotations"][UNHANDLED_STOP_ANNOTATION].as_str();
    (template["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap(), unhandled)
}

#[test]
fn a_stated_grace_period_wins() {
    for (keys, expected) in
        [("stop_grace_period: 10s", 10), ("stop_grace_period: 1m", 60), ("stop_grace_period: 0s", 0)]
    {
        assert_eq!(seconds(&service(false, &[], &format!("image: app, {keys}"))), (expected, None));
    }
}

#[test]
fn a_running_service_gets_the_longer_default_with_its_next_change() {
    for keys in ["", "restart: 'no'", "deploy: {mode: global}", "x-copepod: {schedule: '0 3 * * *'}"] {
        let old = [service(true, &[], &format!("image: 'app:1', {keys}"))];
        assert_eq!(seconds(&old[0]), (10, None), "{keys}");
        assert_eq!(service(false, &old, &format!("image: 'app:1', {keys}")), old[0], "{keys}");

        let new = [service(false, &old, &format!("image: 'app:2', {keys}"))];
        assert_eq!(seconds(&new[0]), (30, Some("10")), "{keys}");
        assert_eq!(service(false, &new, &format!("image: 'app:2', {keys}")), new[0], "{keys}");
    }
}

#[test]
fn a_migration_has_the_same_name_with_either_default() {
    let web = "web: {image: web, depends_on: {app: {condition: service_completed_successfully}}}";
    let [old, new] = [true, false].map(|level| workload(level, &[], "image: app", web));
    assert_eq!([seconds(&old).0, seconds(&new).0], [10, 30]);
    assert_eq!(old["metadata"]["name"], new["metadata"]["name"]);
}

//! Health checks, host names, tmpfs mounts, `ulimits` and `init`.

use copepod_api::json::at;

use super::*;

const PROBE: &str = "/spec/template/spec/containers/0/readinessProbe";

/// Converts the service `web`, and returns its Deployment. The image `app:1` has a check.
fn deployment(live: &[Value], keys: &str) -> Value {
    let check = json!({"Test": ["CMD", "ping"], "Interval": 20_000_000_000_u64, "Retries": 7});
    let metadata = ImageMetadata { health_check: serde_json::from_value(check).unwrap(), ..ImageMetadata::default() };
    let images = [("app:1".to_owned(), Ok(metadata)), ("app:2".to_owned(), Ok(ImageMetadata::default()))];
    deployment_with(images.into(), live, keys)
}

pub(super) fn deployment_with(image_volumes: MetadataByImage, live: &[Value], keys: &str) -> Value {
    let text = format!("services: {{web: {{{keys}}}}}");
    let project = ComposeProject {
        files: vec![("compose.yaml", text.as_str())],
        directory: "/shop".into(),
        live,
        image_volumes,
        ..ComposeProject::default()
    };

    let objects = convert(&project, &Files(BTreeMap::new())).unwrap().objects;
    objects.into_iter().map(|made| made.object).find(|it| it["kind"] == "Deployment").unwrap()
}

fn probe(keys: &str) -> Value {
    deployment(&[], &format!("image: 'app:1', {keys}")).pointer(PROBE).cloned().unwrap_or_default()
}

#[test]
fn the_file_overrides_the_check_of_the_image_field_by_field() {
    for (keys, program, interval) in
        [("disable: false", "ping", 20), ("interval: 3s", "ping", 3), ("test: [CMD, own], interval: 0s", "own", 20)]
    {
        let expected = json!({
            "exec": {"command": [program]}, "periodSeconds": interval, "timeoutSeconds": 30, "failureThreshold": 7,
        });
        assert_eq!(probe(&format!("healthcheck: {{{keys}}}")), expected);
    }
    assert!(probe("healthcheck: {disable: true}").is_null());
    assert!(probe("healthcheck: {test: [NONE]}").is_null());
}

#[test]
fn a_writer_is_first_checked_after_its_interval() {
    for (keys, delay) in
        [("start_interval: 2s", 20), ("start_period: 1m", 5), ("start_period: 1m, start_interval: 2s", 2)]
    {
        assert_eq!(probe(&format!("volumes: [/data], healthcheck: {{{keys}}}"))["initialDelaySeconds"], delay);
    }

    let slow = deployment(&[], "image: 'app:1', volumes: [/data], healthcheck: {interval: 10m}");
    assert_eq!(slow["spec"]["progressDeadlineSeconds"], 1500);
}

#[test]
fn the_check_of_an_image_stays_without_a_lookup_and_leaves_with_the_image() {
    let live = [deployment(&[], "image: 'app:1'")];
    assert!(live[0].pointer(PROBE).is_some());

    assert_eq!(deployment_with(BTreeMap::new(), &live, "image: 'app:1'"), live[0]);
    assert_eq!(deployment(&live, "image: 'app:2'").pointer(PROBE), None);
}

#[test]
fn a_running_service_is_not_restarted_and_keeps_its_host_name() {
    let keys = "image: 'app:1', volumes: [/data], tmpfs: /run, init: true, ulimits: {memlock: -1}";
    let old = converted(&format!("services: {{web: {{{keys}}}}}"))["Deployment/web"].clone();
    let metadata = json!({"name": "web-1-a", "labels": old["spec"]["template"]["metadata"]["labels"]});
    let live = [old, json!({"kind": "Pod", "metadata": metadata})];
    assert_eq!(deployment(&live, keys)["spec"], live[0]["spec"]);

    let updated = keys.replace("app:1", "app:2");
    let live = [deployment(&live, &updated)];
    assert_eq!(at(&live[0], "spec.template.spec.hostname"), "web-1-a");
    assert_eq!(deployment(&live, &updated), live[0]);

    assert_eq!(at(&deployment(&[], keys), "spec.template.spec.hostname"), "web");
    assert!(at(&deployment(&[], "image: 'app:1'"), "spec.template.spec.hostname").is_null());
}

#[test]
fn an_apply_keeps_the_host_name_that_a_rollback_left_in_an_old_template() {
    let keys = "image: 'app:1', volumes: [/data]";
    let mut live = [converted(&format!("services: {{web: {{{keys}}}}}"))["Deployment/web"].clone()];
    live[0]["spec"]["template"]["spec"]["hostname"] = json!("web-1-a");
    assert_eq!(deployment(&live, keys)["spec"], live[0]["spec"]);

    let updated = deployment(&live, &keys.replace("app:1", "app:2"));
    assert_eq!(at(&updated, "spec.template.spec.hostname"), "web-1-a");
}

#[test]
fn ulimits_have_a_short_and_a_long_syntax() {
    let made = deployment(&[], "image: 'app:1', ulimits: {memlock: -1, nofile: {soft: 100, hard: 200}}");
    let text = at(&made, "spec.template.metadata.annotations")["ulimits.compose.copepod.io/web"].as_str().unwrap();
    let expected = json!({"memlock": {"soft": u64::MAX, "hard": u64::MAX}, "nofile": {"soft": 100, "hard": 200}});
    assert_eq!(serde_json::from_str::<Value>(text).unwrap(), expected);
}

#[test]
fn portable_objects_get_one_warning_for_their_ulimits() {
    let warning =
        "compose.yaml:2: ulimits: this setting is ignored, because it needs `copepod apply` and a Copepod cluster";
    assert_eq!(web("ulimits: {memlock: -1, nofile: 100}", "")["warnings"], json!([warning]));
}

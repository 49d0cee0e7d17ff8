//! The values of `environment`, and those that are not written in the Compose file, appear only in Secrets.

use copepod_api::{compose::pod_template, images::template_mut};

use super::*;

/// Converts a project whose `.env` sets `P`, and returns its objects.
fn objects(file: &str, password: &str, salt: Option<&str>, live: &[Value]) -> Vec<Value> {
    let env = format!("P={password}");
    let host = Files([("/shop/.env".into(), env.as_str())].into());
    let files = vec![("compose.yaml", file)];
    let project = ComposeProject { files, directory: "/shop".into(), salt, live, ..ComposeProject::default() };
    convert(&project, &host).unwrap().objects.into_iter().map(|made| made.object).collect()
}

fn public(objects: &[Value]) -> String {
    objects.iter().filter(|object| object["kind"] != "Secret").map(Value::to_string).collect()
}

/// Returns a project for each place where a value can be hidden.
fn projects() -> [String; 15] {
    [
        ("environment: {A: $P}", ""),
        ("environment: {'a[0]': $P}", ""),
        ("command: serve -p$P", ""),
        ("entrypoint: [serve, '${UNSET:-$P}'], restart: 'no'", ""),
        ("healthcheck: {test: ping $P}", ""),
        ("healthcheck: {test: [CMD, bash, -ec, ping $P]}", ""),
        ("healthcheck: {test: [CMD, ping, -p$P]}", ""),
        ("post_start: [{command: login $P}]", ""),
        ("pre_stop: [{command: [$P]}]", ""),
        ("post_start: [{command: sh -c $P}]", ""),
        ("pre_stop: [{command: [/bin/sh, -c, $P]}]", ""),
        ("configs: [a]", "configs: {a: {content: $P}}"),
        ("configs: [a]", "configs: {a: {environment: P}}"),
        ("configs: [a], secrets: [a]", "configs: {a: {file: .env}}\nsecrets: {a: {environment: P}}"),
        ("volumes: ['./.env:/env:ro']", ""),
    ]
    .map(|(keys, rest)| format!("services:\n  web: {{image: web, {keys}}}\n{rest}"))
}

#[test]
fn view_can_neither_read_a_value_nor_confirm_a_guess() {
    for file in projects() {
        let visible = public(&objects(&file, "hunter2", Some("pepper"), &[]));
        assert!(!visible.contains("hunter2") && !visible.contains("pepper"), "{visible}");
        assert_ne!(visible, public(&objects(&file, "hunter2", Some("guess"), &[])), "{file}");
    }
}

#[test]
fn a_workload_changes_only_with_its_values() {
    for file in projects() {
        let live = objects(&file, "one", Some("first"), &[]);
        assert_eq!(objects(&file, "one", Some("second"), &live), live);
        assert_ne!(public(&objects(&file, "two", Some("first"), &live)), public(&live));
    }
}

/// The keys of a Deployment, a DaemonSet, a Job and a CronJob.
const WORKLOADS: [&str; 4] = ["", "deploy: {mode: global},", "restart: 'no',", "x-copepod: {schedule: '0 3 * * *'},"];

fn service(workload: &str, keys: &str) -> String {
    format!("services: {{web: {{{workload} {keys}}}}}")
}

/// Returns a service as version 0.5.0 converted it with `environment: {A: 'hunter2 $$(B)', B: '', P: $P}`.
fn with_literals_in_spec(workload: &str) -> Vec<Value> {
    let mut live = objects(&service(workload, "image: web, environment: {P: $P}"), "one", Some("salt"), &[]);
    for template in live.iter_mut().filter_map(template_mut) {
        let env = json!([{"name": "A", "value": "hunter2 $$(B)"}, {"name": "B", "value": ""}]);
        template["spec"]["containers"][0]["env"] = env;
    }
    live
}

fn template(objects: &[Value]) -> &Value {
    objects.iter().map(pod_template).find(|template| template.is_object()).unwrap()
}

#[test]
fn view_cannot_read_a_literal_and_its_change_replaces_the_pod() {
    for workload in WORKLOADS {
        for name in ["A", "'a[0]'", "HOME"] {
            let file = |value: &str| service(workload, &format!("image: web, environment: {{{name}: {value}}}"));
            let live = objects(&file("hunter2"), "", Some("pepper"), &[]);
            assert!(!public(&live).contains("hunter2"), "{workload} {name}");
            assert_ne!(public(&live), public(&objects(&file("hunter2"), "", Some("guess"), &[])));

            assert_eq!(objects(&file("hunter2"), "", Some("other"), &live), live);
            assert_ne!(template(&objects(&file("hunter3"), "", Some("other"), &live)), template(&live));
        }
    }
}

#[test]
fn each_revision_gets_a_copy_of_its_literals() {
    for (keys, expected) in [
        ("environment: {A: a}", json!("secret/shop-web-env")),
        ("environment: {A: $P}", Value::Null),
        ("environment: {A: a}, deploy: {labels: {copepod.io/roll-on-change: 'false'}}", json!("false")),
        ("environment: {A: a}, configs: [other]", Value::Null),
    ] {
        let file = format!("services: {{web: {{image: web, {keys}}}}}\nconfigs: {{other: {{external: true}}}}");
        let all = objects(&file, "one", None, &[]);
        let deployment = all.iter().find(|it| it["kind"] == "Deployment").unwrap();
        assert_eq!(deployment["metadata"]["annotations"]["copepod.io/roll-on-change"], expected, "{keys}");
    }
}

#[test]
fn the_spec_lists_a_literal_home_by_name() {
    assert_eq!(container(&web("environment: {HOME: /data}", ""))["env"][0]["name"], "HOME");
}

#[test]
fn literals_leave_a_running_spec_only_when_its_pod_is_replaced_anyway() {
    let keys = "image: web, environment: {A: 'hunter2 $$(B)', B: '', P: $P}";
    for workload in WORKLOADS {
        let live = with_literals_in_spec(workload);
        let unchanged = objects(&service(workload, keys), "one", Some("salt"), &live);
        assert_eq!(template(&unchanged), template(&live), "{workload}");

        for (keys, password) in [
            (keys.to_owned(), "two"),
            (keys.replace("image: web", "image: 'web:2'"), "one"),
            (keys.replace("B: ''", "B: b"), "one"),
            (format!("{keys}, command: other"), "one"),
        ] {
            let file = service(workload, &keys);
            let changed = objects(&file, password, Some("salt"), &live);
            assert!(!public(&changed).contains("hunter2"), "{file}");
            assert_eq!(objects(&file, password, Some("salt"), &changed), changed, "{file}");
        }
    }
}

#[test]
fn a_job_that_a_rollback_has_skipped_keeps_its_literals_and_so_its_name() {
    let file = |image: &str| {
        service(WORKLOADS[2], &format!("image: {image}, environment: {{A: 'hunter2 $$(B)', B: '', P: $P}}"))
    };
    let restored = with_literals_in_spec(WORKLOADS[2]);
    let live = objects(&file("newer"), "one", Some("salt"), &restored);
    let skipped_jobs: Vec<Value> = restored.iter().filter(|it| it["kind"] == "Job").cloned().collect();

    let text = file("web");
    let project = ComposeProject {
        files: vec![("compose.yaml", text.as_str())],
        directory: "/shop".into(),
        salt: Some("salt"),
        live: &live,
        skipped_jobs: &skipped_jobs,
        ..ComposeProject::default()
    };
    let converted = convert(&project, &Files([("/shop/.env".into(), "P=one")].into())).unwrap();
    let next: Vec<Value> = converted.objects.into_iter().map(|made| made.object).collect();
    assert_eq!(template(&next), template(&restored));
}

#[test]
fn a_release_that_waits_for_its_migration_is_converted_to_the_same_objects() {
    let live = objects("services: {db: {image: db, command: $P}}", "one", Some("first"), &[]);
    let file = "services: {db: {image: db, command: $P}, web: {image: web, command: $P}}";
    let waiting = objects(file, "one", Some("second"), &live);
    assert_eq!(objects(file, "one", pending_salt(&waiting, &live), &live), waiting);
}

#[test]
fn an_unsalted_hash_stays_until_the_value_changes() {
    for file in projects() {
        let live = objects(&file, "one", None, &[]);
        assert_eq!(objects(&file, "one", Some("salt"), &live), live);
        assert_ne!(public(&objects(&file, "two", Some("salt"), &live)), public(&objects(&file, "two", None, &[])));
    }
}

#[test]
fn a_value_is_split_and_unquoted_before_it_is_hidden() {
    let all = web("command: run $$$P!", "== .env\nP='$(X) \"b c\"'");
    assert_eq!(container(&all)["args"], json!(["run", "$$$(COMPOSE_VALUE_P)", "$(COMPOSE_VALUE_P__2)!"]));
    assert_eq!(
        all["Secret/shop-web.values"]["data"],
        json!({"P": BASE64_STANDARD.encode("$(X)"), "P__2": BASE64_STANDARD.encode("b c")})
    );
}

#[test]
fn an_outer_shell_assembles_the_arguments_of_a_probe() {
    let all = web(r#"healthcheck: {test: [CMD-SHELL, "a '$SET' $$B", ""]}"#, "");
    let script = r#"exec '/bin/sh' '-c' 'a '\'''"$COMPOSE_VALUE_SET"''\'' $B' ''"#;
    assert_eq!(container(&all)["readinessProbe"]["exec"]["command"], json!(["/bin/sh", "-c", script]));
}

#[test]
fn a_portable_probe_without_a_shell_keeps_its_value_with_a_warning() {
    let all = web("healthcheck: {test: [CMD, ping, $SET]}", "");
    assert_eq!(container(&all)["readinessProbe"]["exec"]["command"], json!(["ping", "set"]));
    assert_eq!(
        all["warnings"],
        json!(["compose.yaml:2: healthcheck: the role view can read the value of SET; use CMD-SHELL to hide it"])
    );
}

#[test]
fn what_the_file_spells_out_needs_no_secret() {
    let rest = "configs: {a: {content: text}, b: {external: true}}";
    let all = web("command: 'run ${UNSET:-a} ${SET:+b}', configs: [a, b]", rest);
    assert_eq!(container(&all)["args"], json!(["run", "a", "b"]));
    assert_eq!(pod(&all)["volumes"][1]["projected"]["sources"][0]["configMap"]["name"], "b");
    assert!(named(&all, "Secret/").is_empty());
}

//! Values that are not written in the Compose file appear only in Secrets.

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

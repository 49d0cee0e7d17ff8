//! Projects against what the cluster has of them, and what it takes to ship them.

use super::*;

/// The objects of a project, as the cluster has them after an apply.
pub(super) fn applied(all: &Value) -> Vec<Value> {
    let mut objects: Vec<Value> =
        all.as_object().unwrap().values().filter(|it| it["kind"].is_string()).cloned().collect();
    for object in &mut objects {
        object["metadata"]["managedFields"] = json!([{"manager": "copepod", "operation": "Apply"}]);
    }
    objects
}

fn web_in(before: &Value, keys: &str, rest: &str) -> Value {
    converted_in(&applied(before), &format!("services:\n  web: {{image: web, {keys}}}\n{rest}"))
}

fn is_claim(all: &Value) -> bool {
    pod(all)["volumes"][0]["persistentVolumeClaim"].is_object()
}

#[test]
fn what_a_service_became_follows_it() {
    let keys = "ports: ['80:80', '0.0.0.0::81'], container_name: www, env_file: vars, networks: [a], x-copepod: {host: a.test, port: 80}";
    let before = web(&format!("{keys}, volumes: ['./data:/data']"), "networks: {a: }\n== vars\nA=1");
    assert_eq!(
        web_in(&before, "deploy: {mode: global}", "")["obsolete"],
        json!([
            "Deployment/web",
            "Ingress/web",
            "NetworkPolicy/shop-web",
            "Secret/shop-web-env",
            "Service/web-node-ports",
            "Service/web-published",
            "Service/www"
        ])
    );
    for (web, orphans) in [("", json!(["Deployment/web"])), ("web: {image: web, profiles: [x]}", json!([]))] {
        let after = converted_in(&applied(&before), &format!("services: {{db: {{image: db}}, {web}}}"));
        assert_eq!((&after["obsolete"], &after["orphans"]), (&json!([]), &orphans));
    }
    let other = converted_in(&applied(&before), "name: blog\nservices: {web: {image: web}}");
    assert_eq!(other["obsolete"], json!([]));
}

#[test]
fn a_changed_job_is_replaced_in_one_transaction() {
    let before = web("restart: 'no'", "");
    let name = named(&before, "Job/")[0]["metadata"]["name"].as_str().unwrap().to_owned();
    assert_eq!(web_in(&before, "restart: 'no'", "")["obsolete"], json!([]));
    assert_eq!(web_in(&before, "restart: 'no', command: other", "")["obsolete"], json!([format!("Job/{name}")]));
}

#[test]
fn a_renamed_service_is_no_second_writer() {
    let mut live = applied(&web("volumes: ['./data:/data']", ""));
    let renamed = |live: &[Value], first: &str| {
        converted_in(live, &format!("{first}\nservices: {{pg: {{image: a, volumes: ['./data:/d']}}}}"))
    };
    assert!(renamed(&live, "")["conflicts"][0].as_str().unwrap().starts_with("pg would write to PVC"));
    for (set, obsolete) in [
        (None, json!(["Deployment/web", "Service/web"])),
        (Some("default:shop"), json!(["Deployment/web", "Service/web"])),
        (Some("default:other/shop"), json!([])),
    ] {
        live.iter_mut().for_each(|object| object["metadata"]["annotations"] = json!({"copepod.io/apply-set": set}));
        assert_eq!(renamed(&live, "# --prune")["obsolete"], obsolete);
    }
}

#[test]
fn data_is_seeded_once_by_a_pod_like_the_service() {
    for (keys, rest) in [
        ("volumes: ['./old:/data']", "== old/users.json\nx"),
        ("volumes: ['./old:/x']", "== old/app.sqlite\nx"),
        ("volumes: ['v:/x']", "volumes: {v: {x-copepod: {seed: ./old}}}\n== old/a\nx"),
        ("volumes: ['v:/data']", "volumes: {v: {driver_opts: {type: none, o: bind, device: ./old}}}\n== old/a\nx"),
    ] {
        let all = web(&format!("user: '7', {keys}"), rest);
        assert!(is_claim(&all) && all["seeds"][0][0] == "/shop/old", "{all}");
        assert_eq!(all["seeds"][0][1]["spec"]["containers"][0]["securityContext"]["runAsUser"], 7);
        assert_eq!(web_in(&all, keys, rest)["seeds"], json!([]));
    }
}

#[test]
fn a_seed_that_comes_after_its_claim_is_reported() {
    let keys = "volumes: ['v:/x']";
    let seeded = "volumes: {v: {x-copepod: {seed: ./old}}}\n== old/a\nx";

    for (first, is_reported) in [("volumes: {v: }", true), (seeded, false)] {
        let second = web_in(&web(keys, first), keys, seeded);
        let third = web_in(&second, keys, seeded);
        for all in [second, third] {
            assert_eq!(all["warnings"].to_string().contains("/shop/old is not copied"), is_reported, "{all}");
        }
    }
}

#[test]
fn an_interrupted_copy_is_noticed_without_its_files() {
    let interrupted = |keys: &str, rest: &str| {
        let mut claim = named(&web(keys, rest), "PersistentVolumeClaim/")[0].clone();
        claim["metadata"]["annotations"][crate::SEEDING_ANNOTATION] = json!("true");
        json!({"claim": claim})
    };

    let bind = "volumes: ['./old:/x']";
    assert_eq!(web_in(&interrupted(bind, "== old/a\nx"), bind, "")["seeds"][0][0], "/shop/old");

    let volume = "volumes: ['v:/x']";
    let before = interrupted(volume, "volumes: {v: {x-copepod: {seed: ./old}}}\n== old/a\nx");
    assert!(web_in(&before, volume, "volumes: {v: }")["warnings"].to_string().contains("incomplete copy"));
}

#[test]
fn files_that_a_copy_loses_are_reported() {
    let keys = "volumes: ['./site:/site:ro']";
    let both = "== site/a\nx\n== site/b.js\nx";
    let before = web(keys, both);

    for (files, hazard, warns) in [
        (both, None, false),
        ("== site/a\nx", Some("b.js"), false),
        ("== site/a\nx\n== site/rebuilt.js\nx", None, true),
    ] {
        let project = web_in(&before, keys, files);
        assert_eq!(project["removed"]["/site"].as_str(), hazard, "{files}");
        assert_eq!(project["warnings"].to_string().contains("./site is missing: b.js;"), warns, "{files}");
    }
}

#[test]
fn a_directory_within_a_claim_is_part_of_it_unless_it_has_its_own() {
    let (keys, writer) = ("volumes: ['./data/media:/media:ro']", "  app: {image: app, volumes: ['./data:/data']}");
    let all = web(keys, writer);
    assert_eq!(
        (named(&all, "PersistentVolumeClaim/").len(), &container(&all)["volumeMounts"][0]["subPath"]),
        (1, &json!("media"))
    );
    assert_eq!(named(&web_in(&web(&keys.replace(":ro", ""), ""), keys, writer), "PersistentVolumeClaim/").len(), 2);
}

#[test]
fn a_claim_grows_and_never_shrinks() {
    let sized = |before: &Value, size: &str| web_in(before, "volumes: ['v:/v']", &format!("volumes: {{v: {size}}}"));
    let size = |all: &Value| all["PersistentVolumeClaim/shop-v"]["spec"]["resources"]["requests"]["storage"].clone();
    let large = sized(&sized(&json!({}), ""), "{x-copepod: {size: 20Gi}}");
    assert_eq!([&large, &sized(&large, ""), &sized(&large, "{x-copepod: {size: 5g}}")].map(size), ["20Gi"; 3]);
}

#[test]
fn a_host_name_leads_to_the_one_port() {
    let all = web("expose: [8080], networks: [a], x-copepod: {host: Shop.example.org}", "networks: {a: }");
    let rule = &all["Ingress/web"]["spec"]["rules"][0];
    assert_eq!(
        (&rule["host"], &all["Ingress/web"]["spec"]["tls"][0]["hosts"][0]),
        (&json!("shop.example.org"), &rule["host"])
    );
    assert_eq!(rule["http"]["paths"][0]["backend"]["service"], json!({"name": "web", "port": {"number": 8080}}));
    assert_eq!(all["Service/web"]["spec"]["ports"], json!([{"name": "tcp-8080", "port": 8080, "protocol": "TCP"}]));
    assert_eq!(container(&all)["readinessProbe"], json!({"tcpSocket": {"port": 8080}}));
    let renamed = "services: {www: {image: web, x-copepod: {host: shop.example.org, port: 80}}}";
    assert!(converted_in(&applied(&all), renamed)["conflicts"][0].as_str().unwrap().contains("leads to web"));
    assert_eq!(all["NetworkPolicy/shop-web"]["spec"]["ingress"][1]["ports"][0]["port"], 8080);
}

#[test]
fn names_stay_as_they_are_written() {
    let all = web("hostname: mail.example.test", "  shop_db: {image: db, container_name: shop.db}");
    assert_eq!(all["Service/shop-db"]["metadata"]["annotations"]["compose.copepod.io/names"], "shop.db,shop_db");
    assert_eq!((&pod(&all)["hostnameOverride"], &all["warnings"]), (&json!("mail.example.test"), &json!([])));
}

#[test]
fn values_without_quotes_are_read_as_docker_does_unless_a_service_has_them_already() {
    let keys = "environment: {A: True, B: 1.10, C: 0755, D: 1.2.3, E: '0755', F: 1_000, G: -0x10, H: 089}";
    let values = |all: &Value| hidden(all).as_object().unwrap().values().cloned().collect::<Value>();
    assert_eq!(values(&web(keys, "")), json!(["true", "1.1", "493", "1.2.3", "0755", "1000", "-16", "89"]));
    assert_eq!(values(&web_in(&web("environment: [C=0755]", ""), "environment: {C: 0755}", "")), json!(["0755"]));
    let all = web("env_file: vars, environment: {HOST: db}", "== vars\nexport\tURL=x://${HOST}/y");
    assert_eq!(hidden(&all), json!({"HOST": "db", "URL": "x://db/y"}));
}

#[test]
fn a_build_becomes_arguments_and_a_new_push_runs_a_job_again() {
    let all = web(
        "build: app",
        "== override.yaml\nservices: {web: {build: {dockerfile: Prod, args: [SET, UNSET, A=1], target: t}}}",
    );
    let build = &all["builds"][0];
    assert_eq!([&build["context"], &build["dockerfile"], &build["target"]], ["/shop/app", "/shop/app/Prod", "t"]);
    assert_eq!(build["variables"], json!({"A": "1", "SET": "set"}));

    let job = |manifest: &str| {
        let name = copepod_api::pushed_images::key_of("", "web").unwrap().name().to_owned();
        let image = json!({"kind": "PushedImage", "metadata": {"name": name}, "spec": {"manifest": manifest}});
        named(&converted_in(&[image], "services: {web: {image: web, restart: 'no'}}"), "Job/")[0]["metadata"]["name"]
            .clone()
    };
    assert!(job("a") == job("a") && job("a") != job("b"));
}

#[test]
fn failure_action_asks_for_a_rollback_once_a_check_could_have_passed() {
    for (check, seconds) in [
        ("interval: 4s, timeout: 3s, start_period: 4s", "16"),
        ("interval: 2s", "30"),
        ("interval: 1s, timeout: 1s, retries: 1", "10"),
    ] {
        let keys =
            format!("deploy: {{update_config: {{failure_action: rollback}}}}, healthcheck: {{test: a, {check}}}");
        let all = web(&keys, "");

        let expected = json!({"copepod.io/auto-rollback": "true", "copepod.io/max-unready-seconds": seconds});
        assert_eq!((&all["Deployment/web"]["metadata"]["annotations"], &all["warnings"]), (&expected, &json!([])));
    }
}

fn db(live: &[Value], tag: &str, keys: &str) -> Value {
    converted_in(live, &format!("services:\n  web: {{image: 'db:{tag}', {keys}}}"))
}

#[test]
fn the_volume_of_an_image_is_one_claim_for_all_releases() {
    let first = db(&[], "1", "");
    let listed = db(&[], "1", "volumes: [/data]");
    assert!(is_claim(&first) && pod(&first) == pod(&listed), "{first}");
    assert_eq!(
        (&first["Deployment/web"]["spec"]["strategy"]["type"], &first["warnings"]),
        (&json!("Recreate"), &json!([]))
    );
    assert_eq!(db(&applied(&first), "1", "")["Deployment/web"], first["Deployment/web"]);
    for tag in ["2", "down", "unasked"] {
        let next = db(&applied(&first), tag, "");
        assert_eq!(pod(&next)["volumes"], pod(&first)["volumes"], "{tag}");
        assert_eq!(next["warnings"].to_string().contains("the registry is down"), tag == "down");
    }
    for keys in [
        "tmpfs: /data",
        "scale: 2",
        "restart: 'no'",
        "deploy: {mode: global}",
        "deploy: {update_config: {order: start-first}}",
    ] {
        let all = db(&[], "1", keys);
        assert!(all["errors"].is_null() && named(&all, "PersistentVolumeClaim/").is_empty(), "{keys}");
    }
}

#[test]
fn a_running_service_gets_that_claim_with_a_new_image() {
    let mut live = applied(&db(&[], "unasked", ""));
    let deployment = live.iter().position(|object| object["kind"] == "Deployment").unwrap();
    live[deployment]["spec"]["template"]["spec"]["containers"][0]["image"] = json!("db:1");
    assert_eq!(db(&live, "1", "")["Deployment/web"]["spec"], live[deployment]["spec"]);
    let next = db(&live, "2", "");
    assert!(is_claim(&next) && next["warnings"][0].as_str().unwrap().contains("VOLUME /data gets a PVC"));
    live[deployment]["spec"]["replicas"] = json!(3);
    assert!(!is_claim(&db(&live, "2", "")));
}

#[test]
fn a_running_service_gets_that_claim_when_its_pod_is_replaced_anyway() {
    let keys = "mem_limit: 1g, environment: [A=a, B=b]";
    let mut live = applied(&db(&[], "unasked", "mem_limit: 1g"));
    let deployment = live.iter_mut().find(|object| object["kind"] == "Deployment").unwrap();
    let owned = json!({"f:env": {r#"k:{"name":"A"}"#: {}, r#"k:{"name":"B"}"#: {}}, "f:resources": {}});
    deployment["metadata"]["managedFields"][0]["fieldsV1"] =
        json!({"f:spec": {"f:template": {"f:spec": {"f:containers": {r#"k:{"name":"web"}"#: owned}}}}});
    // What the cluster and other clients do to a template.
    let running = &mut deployment["spec"]["template"]["spec"]["containers"][0];
    running["image"] = json!("db:1");
    running["terminationMessagePolicy"] = json!("File");
    running["resources"]["limits"]["memory"] = json!("1073741824");
    let variables = [("OTHER", "other"), ("A", "a"), ("B", "b")];
    running["env"] = variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    for unchanged in [keys.to_owned(), format!("{keys}, deploy: {{labels: {{a: b}}}}")] {
        let next = db(&live, "1", &unchanged);
        assert!(!is_claim(&next) && next["warnings"] == json!([]), "{next}");
    }
    for changed in [
        "mem_limit: 1g, environment: [A=a, B=c]",
        "mem_limit: 1g, environment: [A=a, B=$SET]",
        "mem_limit: 1g, environment: [A=a]",
        "mem_limit: 2g, environment: [A=a, B=b]",
        "environment: [A=a, B=b]",
    ] {
        let next = db(&live, "1", changed);
        assert!(is_claim(&next) && next["warnings"].to_string().contains("are not copied"), "{changed}: {next}");
        assert_eq!(db(&applied(&next), "1", changed)["Deployment/web"], next["Deployment/web"]);
    }
}

#[test]
fn an_image_that_could_not_be_inspected_is_inspected_by_the_next_apply() {
    let mark = |all: &Value| {
        all["Deployment/web"]["spec"]["template"]["metadata"]["annotations"]["uninspected.compose.copepod.io/web"]
            .clone()
    };
    // The registry is back, and has this image under the same name.
    let recovered = |before: &Value, tag: &str| {
        let text = json!(applied(before)).to_string().replace("db:down", &format!("db:{tag}"));
        serde_json::from_str::<Vec<Value>>(&text).unwrap()
    };

    let failed = db(&[], "down", "");
    assert_eq!(mark(&failed), "awaits-volumes");
    assert_eq!(db(&applied(&failed), "down", "")["Deployment/web"], failed["Deployment/web"]);

    let second = db(&recovered(&failed, "2"), "2", "");
    assert!(is_claim(&second) && mark(&second).is_null() && second["warnings"] == json!([]), "{second}");

    // Without a VOLUME, the pod has started, and stays.
    let running = recovered(&failed, "3");
    assert!(running.iter().any(|live| live["spec"] == db(&running, "3", "")["Deployment/web"]["spec"]));

    // A service that ran before is not kept from starting.
    let update = db(&applied(&db(&[], "3", "")), "down", "");
    assert_eq!(mark(&update), "true");
    let third = db(&recovered(&update, "2"), "2", "");
    assert!(is_claim(&third) && third["warnings"].to_string().contains("are not copied"), "{third}");

    assert_eq!(mark(&db(&[], "down", "scale: 2")), "true");
    assert!(!db(&[], "down", "restart: 'no'").to_string().contains("uninspected"));
}

#[test]
fn a_service_that_reads_the_volumes_of_others_restarts_none_of_them() {
    let project = |more: &str| {
        format!(
            "services:\n  db: {{image: a, volumes: ['db:/db', './logs:/logs']}}\n  app: {{image: a, volumes: ['files:/f']}}\n\
             {more}\nvolumes: {{db: , files: , new: }}\nnetworks: {{other: }}"
        )
    };
    let bound = |all: &Value| {
        let mut live = applied(all);
        let claims = live.iter_mut().filter(|it| it["kind"] == "PersistentVolumeClaim");
        claims.for_each(|claim| claim["spec"]["volumeName"] = json!("pv"));
        live
    };
    let templates = |all: &Value| ["Deployment/db", "Deployment/app"].map(|key| all[key]["spec"]["template"].clone());
    let has_affinity = |all: &Value, key: &str| all[key]["spec"]["template"]["spec"]["affinity"].is_object();

    let first = converted(&project(""));
    for backup in [
        "volumes: ['db:/a:ro', 'files:/b:ro']",
        "volumes: ['db:/a', 'files:/b', './logs:/c', 'new:/d'], depends_on: [db]",
        "volumes_from: ['db:ro', 'app:ro'], networks: [other]",
        "volumes: ['db:/a:ro', 'files:/b:ro'], x-copepod: {schedule: '@daily'}",
    ] {
        let text = project(&format!("  backup: {{image: b, {backup}}}"));
        let added = converted_in(&bound(&first), &text);
        assert_eq!(templates(&added), templates(&first), "{backup}: {}", added["errors"]);

        // A first apply keeps the PVCs together, and later ones change nothing, with or without the service.
        let together = converted(&text);
        assert!(has_affinity(&together, "Deployment/db") && has_affinity(&together, "Deployment/app"), "{backup}");
        for next in [text, project("")] {
            assert_eq!(templates(&converted_in(&bound(&together), &next)), templates(&together), "{backup}");
        }
    }

    let text =
        project("  cache: {image: c, volumes: ['new:/n']}\n  backup: {image: b, volumes: ['db:/a:ro', 'new:/b:ro']}");
    let added = converted_in(&bound(&first), &text);
    assert_eq!(
        ["db", "cache", "backup"].map(|it| has_affinity(&added, &format!("Deployment/{it}"))),
        [false, true, false]
    );
}

#[test]
fn a_service_is_a_job_only_if_it_must_not_run_again_or_is_one_already() {
    let is_job = |all: &Value| named(all, "Job/").len() == 1 && all["Deployment/web"].is_null();
    let worker = web("restart: on-failure", "");
    assert!(!is_job(&worker) && !is_job(&web_in(&worker, "restart: 'on-failure:3'", "")));
    let task = web("restart: 'no'", "");
    assert!(is_job(&task) && task["warnings"] == json!([]), "{task}");
    assert!(is_job(&web_in(&task, "restart: on-failure", "")) && !is_job(&web_in(&task, "restart: always", "")));
    let declared = web("restart: on-failure, deploy: {mode: replicated-job}", "");
    assert!(is_job(&declared) && declared["warnings"] == json!([]), "{declared}");
}

#[test]
fn a_schedule_makes_a_cron_job_that_follows_its_service() {
    let keys = "restart: always, env_file: vars, x-copepod: {schedule: '0 3 * * *', timezone: Europe/Berlin}";
    let cron = web(keys, "== vars\nA=1");
    let spec = &cron["CronJob/web"]["spec"];
    assert_eq!(
        json!([spec["timeZone"], spec["concurrencyPolicy"], cron["warnings"]]),
        json!(["Europe/Berlin", "Forbid", []])
    );
    assert_eq!(spec["jobTemplate"]["spec"]["template"]["spec"]["restartPolicy"], "Never");
    assert_eq!(web_in(&cron, "", "")["obsolete"], json!(["CronJob/web", "Secret/shop-web-env"]));
    let left = converted_in(&applied(&cron), "services: {db: {image: db}}");
    assert_eq!(json!([left["obsolete"], left["orphans"]]), json!([[], ["CronJob/web"]]));
    for (keys, rest, error) in [
        ("x-copepod: {schedule: nightly}", "", "expected five fields"),
        ("x-copepod: {schedule: '@daily', host: a.test}", "", "host: web has a schedule"),
        ("x-copepod: {schedule: '@daily'}, ports: [80]", "", "ports: web has a schedule"),
        ("x-copepod: {schedule: '@daily'}", "  b: {image: b, depends_on: [web]}", "no service can depend on it"),
    ] {
        assert!(web(keys, rest)["errors"][0].as_str().is_some_and(|told| told.contains(error)), "{keys}");
    }
}

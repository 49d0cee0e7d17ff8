//! Hosts, paths, and the labels that configure the gateway.

use super::{applied::applied, *};

const NGINX: &str = "nginx.ingress.kubernetes.io/";
const SITE: &str = "expose: [80], x-copepod: {host: a.test}";
const PASSWORD: &str = "labels: {N/auth-type: basic, N/auth-secret: users}";
const USERS: &str = "secrets: {users: {file: users}}\n== users\nann:{SHA}x";

/// Converts the service `web` in a cluster with these objects. `N/` stands for the prefix of ingress-nginx.
fn site_in(live: &[Value], keys: &str, rest: &str) -> Value {
    converted_in(live, &format!("services:\n  web: {{image: web, {keys}}}\n{rest}").replace("N/", NGINX))
}

fn site(keys: &str, rest: &str) -> Value {
    site_in(&[], keys, rest)
}

fn annotation<'a>(all: &'a Value, name: &str) -> &'a Value {
    &all["Ingress/web"]["metadata"]["annotations"][name.replace("N/", NGINX)]
}

/// Returns the hosts with their paths, and after each `|` the names of one certificate.
fn outline(all: &Value) -> String {
    let items = |value: &Value| value.as_array().unwrap_or_else(|| panic!("{all}")).clone();
    let spec = &all["Ingress/web"]["spec"];
    let mut words = Vec::new();
    for rule in items(&spec["rules"]) {
        words.extend(items(&rule["http"]["paths"]).iter().map(|path| format!("{}{}", rule["host"], path["path"])));
    }
    for tls in items(&spec["tls"]) {
        words.push("|".to_owned());
        words.extend(items(&tls["hosts"]).iter().map(Value::to_string));
    }
    words.join(" ").replace('"', "")
}

#[test]
fn labels_for_the_gateway_go_to_the_ingress_and_not_to_the_pod() {
    let plain = site(SITE, "");
    for keys in [
        "labels: {N/limit-rps: 5, copepod.io/compress: true}",
        "labels: [N/limit-rps=5], annotations: {copepod.io/compress: true}",
        "deploy: {labels: {N/limit-rps: 5}}, labels: [copepod.io/compress=true]",
    ] {
        let all = site(&format!("{SITE}, {keys}"), "");
        assert_eq!([annotation(&all, "N/limit-rps"), annotation(&all, "copepod.io/compress")], ["5", "true"], "{all}");
        assert_eq!(all["Deployment/web"]["spec"], plain["Deployment/web"]["spec"]);
        assert_eq!(all["warnings"], json!([]));
    }

    let others = site(&format!("{SITE}, labels: {{team: shop, copepod.io/other: a}}"), "");
    assert_eq!(others["Ingress/web"], plain["Ingress/web"]);
}

#[test]
fn a_pod_that_runs_with_such_a_label_keeps_it() {
    let keys = format!("{SITE}, labels: {{N/limit-rps: 5}}");
    let mut earlier = site(&keys, "");
    earlier["Deployment/web"]["spec"]["template"]["metadata"]["annotations"][format!("{NGINX}limit-rps")] = json!("5");

    let all = site_in(&applied(&earlier), &keys, "");
    assert_eq!(all["Deployment/web"]["spec"]["template"], earlier["Deployment/web"]["spec"]["template"]);
    assert_eq!(annotation(&all, "N/limit-rps"), "5");
}

#[test]
fn hosts_have_paths_and_redirect_to_the_first_name_of_a_pair() {
    const WWW: &str = "N/from-to-www-redirect: true";
    for (hosts, labels, expected) in [
        ("[A.test/Api, a.test/ws, b.test]", "", "a.test/Api a.test/ws b.test/ | a.test b.test"),
        ("'a.test/api/(.*)'", "N/rewrite-target: /$$1", "a.test/api/(.*) | a.test"),
        ("[a.test, www.a.test]", "", "a.test/ www.a.test/ | a.test www.a.test"),
        ("a.test", WWW, "a.test/ | a.test | www.a.test"),
        ("[www.a.test, '*.b.test']", WWW, "www.a.test/ *.b.test/ | www.a.test *.b.test | a.test"),
        ("[a.test, www.a.test, b.test]", WWW, "a.test/ b.test/ | a.test www.a.test b.test"),
        ("[www.a.test, a.test]", WWW, "www.a.test/ | www.a.test a.test"),
    ] {
        let all = site(&format!("expose: [80], x-copepod: {{host: {hosts}}}, labels: {{{labels}}}"), "");
        assert_eq!(outline(&all), expected);
    }
}

#[test]
fn a_redirect_that_was_annotated_by_hand_counts_but_a_removed_label_does_not() {
    let keys = "expose: [80], x-copepod: {host: [a.test, www.a.test]}";
    let name = format!("{NGINX}from-to-www-redirect");
    for (operation, n_rules) in [("Update", 1), ("Apply", 2)] {
        let mut live = site(keys, "")["Ingress/web"].clone();
        let fields = json!({"f:metadata": {"f:annotations": {format!("f:{name}"): {}}}});
        live["metadata"]["annotations"][&name] = json!("true");
        live["metadata"]["managedFields"] = json!([{"manager": "copepod", "operation": operation, "fieldsV1": fields}]);
        assert_eq!(site_in(&[live], keys, "")["Ingress/web"]["spec"]["rules"].as_array().unwrap().len(), n_rules);
    }
}

#[test]
fn the_password_file_is_an_entry_of_secrets_or_a_secret_of_the_cluster() {
    let keys = format!("{SITE}, {PASSWORD}");
    let all = site(&keys, USERS);
    assert_eq!((annotation(&all, "N/auth-secret"), &all["warnings"]), (&json!("shop-users.auth"), &json!([])));
    assert_eq!(all["Secret/shop-users.auth"]["data"], json!({"auth": BASE64_STANDARD.encode("ann:{SHA}x")}));

    for (rest, name) in [("", "users"), ("secrets: {users: {external: true, name: staff}}", "staff")] {
        let all = site(&keys, rest);
        assert_eq!((annotation(&all, "N/auth-secret"), named(&all, "Secret/").len()), (&json!(name), 0));
    }

    // The Secret stays for as long as its Ingress does.
    let without_web = "services: {api: {image: api, expose: [80], x-copepod: {host: a.test/api}}}";
    let kept = converted_in(&applied(&all), without_web);
    assert_eq!((&kept["obsolete"], &kept["conflicts"]), (&json!([]), &json!([])));
    assert_eq!(site_in(&applied(&all), SITE, "")["obsolete"], json!(["Secret/shop-users.auth"]));
}

#[test]
fn a_guard_that_would_not_be_enforced_is_refused() {
    const ALLOW: &str = "labels: {N/allowlist-source-range: 192.0.2.0/24}";
    for (keys, rest, expected) in [
        ("SITE, labels: {N/alowlist-source-range: 192.0.2.0/24}", "", "the gateway ignores"),
        ("SITE, labels: {N/auth-secret: users}", "", "the gateway ignores"),
        ("SITE, labels: {N/auth-type: digest}", "", "expected basic"),
        ("SITE, labels: {N/allowlist-source-range: office}", "", "office is not a CIDR"),
        ("SITE, labels: {N/allowlist-source-range: '${EMPTY}'}", "", "is empty"),
        ("SITE, labels: {N/server-snippet: 'deny all;'}", "", "cannot enforce"),
        ("SITE, labels: {haproxy.org/allow-list: 192.0.2.0/24}", "", "cannot enforce"),
        ("SITE, labels: {nginx.ingres.kubernetes.io/auth-type: basic}", "", "did you mean"),
        ("SITE, labels: {traefik.http.middlewares.a.basicAuth.users: x}", "", "another proxy's access rule"),
        ("SITE, label_file: more", "== more\ncaddy.basic_auth.ann=x", "another proxy's access rule"),
        ("SITE, labels: {traefik.frontend.auth.basic.users: x}", "", "another proxy's access rule"),
        ("SITE, labels: {traefik.http.routers.r.tls.options: mtls@file}", "", "another proxy's access rule"),
        ("SITE, labels: {traefik.http.middlewares.m.plugin.oidc.url: x}", "", "another proxy's access rule"),
        ("SITE, labels: {traefik.http.routers.r.rule: 'ClientIP(`192.0.2.1`)'}", "", "another proxy's access rule"),
        ("SITE, labels: {traefik.http.routers.r.rule: \"Path(`/`) &&\\nClientIP(`::1`)\"}", "", "another proxy's"),
        ("SITE, labels: {caddy.import: login}", "", "another proxy's access rule"),
        ("SITE, labels: {traefik.http.routers.r.middlewares: sso@docker}", "", "cannot run sso@docker"),
        ("SITE, labels: {coolify.traefik.middlewares: sso@file}", "", "cannot run sso@file"),
        ("ports: ['80:80'], ALLOW", "", "without a host"),
        ("labels: {N/alowlist-source-range: 192.0.2.0/24}", "", "without a host"),
        ("SITE, ports: ['80:80'], ALLOW", "", "reach port 80 directly"),
        ("SITE, ports: ['0.0.0.0::80'], ALLOW", "", "reach port 80 directly"),
        ("SITE, network_mode: host, ALLOW", "", "reach port 80 directly"),
        ("expose: [80], x-copepod: {host: a.test/admin/*}, ALLOW", "", "expected a plain path"),
        ("SITE, PASSWORD", "secrets: {users: {file: users}}", "not found"),
        ("SITE, PASSWORD", "secrets: {users: {environment: SET}}", "line 1 is not USER:HASH"),
        (
            "SITE, labels: {N/from-to-www-redirect: true}",
            "  api: {image: api, x-copepod: {host: www.a.test/api, port: 80}}",
            "web redirects the host",
        ),
    ] {
        let all = site(&keys.replace("SITE", SITE).replace("ALLOW", ALLOW).replace("PASSWORD", PASSWORD), rest);
        assert!(all["errors"].to_string().contains(expected), "{keys}: {all}");
    }

    let keys = format!("x-copepod: {{host: a.test, port: 80}}, ports: ['127.0.0.1:8080:80', '22:22'], {ALLOW}");
    assert_eq!(annotation(&site(&keys, ""), "N/allowlist-source-range"), "192.0.2.0/24");
}

#[test]
fn other_labels_without_effect_get_a_warning() {
    let all = site("labels: {N/proxy-body-size: 8m}", "");
    assert!(all["warnings"][0].as_str().unwrap().contains("ignored, because web has no host"), "{all}");

    let labels = "traefik.http.routers.auth.middlewares: gzip, traefik.http.middlewares.gzip.compress: true";
    let all = site(&format!("{SITE}, labels: {{{labels}}}"), "");
    assert!(all["errors"].is_null() && all["Ingress/web"].is_object(), "{all}");
}

#[test]
fn the_services_of_one_host_share_its_certificate() {
    let api = "  api: {image: api, x-copepod: {host: a.test/api, port: 80}}";
    let secrets =
        |all: &Value| ["Ingress/api", "Ingress/web"].map(|it| all[it]["spec"]["tls"][0]["secretName"].clone());
    assert_eq!(secrets(&site(SITE, api)), [Value::Null, json!("api-tls")]);

    let mut live = applied(&site(SITE, ""));
    live.iter_mut().for_each(|object| object["metadata"]["creationTimestamp"] = json!("2030-01-01T00:00:00Z"));
    assert_eq!(secrets(&site_in(&live, SITE, api)), [json!("web-tls"), Value::Null]);

    let shared = applied(&site(SITE, api));
    assert_eq!(secrets(&site_in(&shared, SITE, api)), [Value::Null, json!("api-tls")]);
    assert_eq!(secrets(&site_in(&shared, SITE, "")), [Value::Null, json!("api-tls")]);

    let wider = "  api: {image: api, x-copepod: {host: [a.test/api, b.test], port: 80}}";
    let shared = applied(&site("expose: [80], x-copepod: {host: [a.test, b.test]}", wider));
    assert_eq!(secrets(&site_in(&shared, SITE, "")), [Value::Null, json!("api-tls")]);
    assert_eq!(secrets(&site_in(&live, SITE, wider)), [Value::Null, Value::Null]);

    let other = "  api: {image: api, x-copepod: {host: b.test, port: 80}}";
    assert_eq!(secrets(&site(SITE, other)), [Value::Null, Value::Null]);
}

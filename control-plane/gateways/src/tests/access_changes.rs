//! The warnings for transactions that change who may use a host.

use copepod_api::resource::SECRETS;

use super::*;
use crate::access_changes::{StoredWrite, warnings};

/// `NAME PATH RULE...` is an Ingress for `a.test`, or an HTTPRoute if the name is `route`. A name alone deletes it.
fn write(line: &str) -> StoredWrite {
    let mut words = line.split(' ');
    let name = words.next().unwrap();
    let key = Key::new(if name == "route" { HTTP_ROUTES } else { INGRESSES }, "default", name);
    let Some(path) = words.next() else { return (key, None) };

    let mut object = json!({"metadata": {"name": name, "namespace": "default", "uid": name}});
    if name == "route" {
        let filters: Value = words.map(|_| json!({"type": "ExternalAuth", "externalAuth": {}})).collect();
        let rule = json!({"matches": [{"path": {"type": "PathPrefix", "value": path}}], "filters": filters});
        object["spec"] = json!({"hostnames": ["a.test"], "rules": [rule]});
        return (key, Some(object));
    }

    for (name, value) in words.map(|rule| rule.split_once('=').unwrap()) {
        object["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")] = json!(value);
    }
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    object["spec"] = json!({"ingressClassName": "copepod", "rules": [{"host": "a.test", "http": {"paths": paths}}]});
    (key, Some(object))
}

fn writes(lines: &str) -> Vec<StoredWrite> {
    let lines = lines.replace("ALLOW", "allowlist-source-range=192.0.2.0/24");
    lines.replace("LOGIN", "auth-url=http://$host/auth").split("; ").map(write).collect()
}

#[test]
fn a_path_that_is_served_with_fewer_rules_is_reported() {
    for (before, change, expected) in [
        ("web / ALLOW", "web /", Some(("", "its allow list"))),
        ("web / ALLOW LOGIN", "site /; web", Some(("", "its allow list and forward auth"))),
        ("web / auth-type=basic auth-secret=users", "web / ALLOW", Some(("", "basic auth"))),
        ("web /; admin /admin ALLOW", "admin", Some(("/admin", "its allow list"))),
        ("web / ALLOW", "api /api/", Some(("/api", "its allow list"))),
        ("web /; admin /admin(/|$)(.*) use-regex=true ALLOW", "admin /admin", Some(("/admin", "its allow list"))),
        ("web /; api /api auth-tls-secret=ca", "api", Some(("", "client certificates"))),
        ("route / login", "route /", Some(("", "forward auth"))),
        ("web / ALLOW", "route /; web", Some(("", "its allow list"))),
        // The rule moves, the path is no longer served, or the guarded Ingress still gets the requests.
        ("web / ALLOW", "site / ALLOW; web", None),
        ("web / LOGIN", "route / login; web", None),
        ("web / ALLOW", "web", None),
        ("web / ALLOW", "site /", None),
        ("web /admin ALLOW", "site /administration", None),
        ("web / ALLOW", "web / auth-type=digest", None),
        ("web /", "web / ALLOW", None),
    ] {
        let mut cluster = Cluster::new();
        for (key, object) in writes(before) {
            cluster.store(key.resource.clone(), "default", key.name(), object.unwrap());
        }

        let found = warnings(&cluster.view, &writes(change), cluster.now());
        let found: Vec<&str> = found.iter().filter_map(|(_, warning)| warning.split(';').next()).collect();
        let expected =
            expected.map(|(path, rules)| format!("a.test{path} loses an access rule, and is served without {rules}"));
        assert_eq!(found, Vec::from_iter(expected), "{before} -> {change}");
    }
}

#[test]
fn a_missing_secret_is_reported_unless_the_transaction_creates_it() {
    let cluster = Cluster::new();
    let mut writes = writes("web / auth-type=basic auth-secret=users");
    let found = warnings(&cluster.view, &writes, cluster.now());
    assert_eq!(found[0].1, "ingress/web rejects all requests, because there is no Secret users");

    // The data is `a:{SHA}x`.
    let secret = json!({"metadata": {"name": "users", "namespace": "default"}, "data": {"auth": "YTp7U0hBfXg="}});
    writes.push((Key::new(SECRETS, "default", "users"), Some(secret)));
    assert_eq!(warnings(&cluster.view, &writes, cluster.now()), []);
}

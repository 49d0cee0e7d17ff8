//! Transactions that change who may use a host.

use copepod_api::resource::SECRETS;

use super::*;
use crate::access_changes::{StoredWrite, opened_paths, rollback::keep_rules, warnings};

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

fn commit(cluster: &mut Cluster, writes: Vec<StoredWrite>) {
    for (key, object) in writes {
        match object {
            Some(object) => cluster.store(key.resource.clone(), "default", key.name(), object),
            None => cluster.delete(key.resource.clone(), "default", key.name()),
        }
    }
}

/// Commits the writes, and returns the paths that they open.
fn opened(cluster: &mut Cluster, writes: Vec<StoredWrite>) -> String {
    let before = cluster.view.clone();
    commit(cluster, writes.clone());

    let paths = opened_paths(&before, &cluster.view, writes.iter().map(|(key, _)| key));
    Vec::from_iter(paths.iter().map(|path| format!("{}: {}", path.address, path.missing))).join(", ")
}

#[test]
fn a_path_that_is_served_with_fewer_rules_is_found() {
    for (before, change, expected) in [
        ("web / ALLOW", "web /", "a.test/: an allow list"),
        ("web / ALLOW LOGIN", "site /; web", "a.test/: an allow list and forward auth"),
        ("web / auth-type=basic auth-secret=users", "web / ALLOW", "a.test/: basic auth"),
        ("web /; admin /admin ALLOW", "admin", "a.test/admin: an allow list"),
        ("web / ALLOW", "api /api/", "a.test/api: an allow list"),
        ("web", "web / ALLOW; api /api", "a.test/api: an allow list"),
        ("web /; admin /admin(/|$)(.*) use-regex=true ALLOW", "admin /admin", "a.test/admin: an allow list"),
        ("web /; api /api auth-tls-secret=ca", "api", "a.test/: client certificates, a.test/api: client certificates"),
        ("route / login", "route /", "a.test/: forward auth"),
        ("web / ALLOW", "route /; web", "a.test/: an allow list"),
        // The rule moves, the path is no longer served, or the guarded Ingress still gets the requests.
        ("web / ALLOW", "site / ALLOW; web", ""),
        ("web / LOGIN", "route / login; web", ""),
        ("web / ALLOW", "web", ""),
        ("web / ALLOW", "site /", ""),
        ("web /admin ALLOW", "site /administration", ""),
        ("web / ALLOW", "web / auth-type=digest", ""),
        ("web /", "web / ALLOW", ""),
        // A path that is open already stays open, and a new one has all rules.
        ("web / ALLOW; api /api", "web / ALLOW; api /api", ""),
        ("web /; api /api", "web / ALLOW; hooks /api; api", ""),
        ("web", "web / ALLOW; api /api ALLOW LOGIN", ""),
        ("web", "web / auth-tls-secret=ca; api /api", ""),
    ] {
        let mut cluster = Cluster::new();
        commit(&mut cluster, writes(before));
        assert_eq!(opened(&mut cluster, writes(change)), expected, "{before} -> {change}");
    }
}

#[test]
fn a_route_keeps_its_rules_when_its_host_changes() {
    for (change, host, service, expected) in [
        ("web /", None, "web", "*/: an allow list"),
        ("web /", Some("b.test"), "web", "b.test/: an allow list"),
        ("web / ALLOW", None, "web", ""),
        ("web / ALLOW", Some("b.test"), "web", ""),
        ("web /", Some("b.test"), "blog", ""),
        ("blog /", Some("b.test"), "blog", ""),
    ] {
        let mut cluster = Cluster::new();
        commit(&mut cluster, writes("web / ALLOW"));

        let mut changed = writes(change);
        let rule = &mut changed[0].1.as_mut().unwrap()["spec"]["rules"][0];
        rule["http"]["paths"][0]["backend"]["service"]["name"] = json!(service);
        rule["host"] = json!(host);
        rule.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        assert_eq!(opened(&mut cluster, changed), expected, "{change} {host:?} {service}");
    }
}

#[test]
fn a_rollback_keeps_the_live_rules() {
    for (live, rollback, expected) in [
        ("web / ALLOW", "web /", "web / ALLOW"),
        ("web / ALLOW", "web / whitelist-source-range=0.0.0.0/0 LOGIN", "web / ALLOW LOGIN"),
        ("web / ALLOW", "web / LOGIN satisfy=any", "web / ALLOW LOGIN"),
        ("site / ALLOW", "web /; site", "web / ALLOW; site"),
        ("web / ALLOW", "api /api", "api /api ALLOW"),
        ("web /; admin /admin ALLOW", "web /; admin", "web /; admin /admin ALLOW"),
        ("route / login", "route; web /", ""),
        // Nothing would be opened.
        ("web /", "web / ALLOW", "web / ALLOW"),
        ("web / ALLOW; admin /admin ALLOW", "web / ALLOW; admin", "web / ALLOW; admin"),
        ("web / ALLOW", "web", "web"),
    ] {
        let mut cluster = Cluster::new();
        commit(&mut cluster, writes(live));
        let mut kept = BTreeMap::from_iter(writes(rollback));
        let manifests = BTreeMap::from_iter(writes(live));
        keep_rules(&cluster.view, "default", &mut kept, |object| manifests[&object.key].clone().unwrap());

        let expected = if expected.is_empty() { Vec::new() } else { writes(expected) };
        assert_eq!(kept, BTreeMap::from_iter(expected), "{live} -> {rollback}");
        assert_eq!(opened(&mut cluster, Vec::from_iter(kept)), "", "{live} -> {rollback}");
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

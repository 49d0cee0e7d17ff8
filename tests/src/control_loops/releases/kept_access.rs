//! Rollbacks keep the live access rules of sites.

use copepod_api::{
    json::{list_at, text_at},
    k8s_openapi::api::{
        core::v1::Secret,
        networking::v1::{Ingress, IngressClass},
    },
    resource::INGRESSES,
};

use super::*;

const ALLOW_LIST: &str = "nginx.ingress.kubernetes.io/allowlist-source-range";
const AUTH_TYPE: &str = "nginx.ingress.kubernetes.io/auth-type";
const AUTH_SECRET: &str = "nginx.ingress.kubernetes.io/auth-secret";

/// An Ingress that leads a path of `a.test` to the Service of its own name.
pub(super) fn ingress(name: &str, path: &str, has_password: bool) -> Request {
    // `Cluster::begin` notices only a change of the spec.
    let port = if has_password { 8080 } else { 80 };
    let backend = json!({"service": {"name": name, "port": {"number": port}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    let mut object =
        json!({"spec": {"ingressClassName": "copepod", "rules": [{"host": "a.test", "http": {"paths": paths}}]}});
    if has_password {
        object["metadata"] = json!({"annotations": {AUTH_TYPE: "basic", AUTH_SECRET: "users"}});
    }
    apply::<Ingress>(name, object)
}

pub(super) fn users(name: &str) -> Request {
    apply::<Secret>("users", json!({"stringData": {"auth": format!("{name}:{{SHA}}x")}}))
}

fn site(version: u32, others: &[Request]) -> Vec<Request> {
    let settings = apply::<ConfigMap>("settings", json!({"data": {"v": version.to_string()}}));
    [&[settings, deployment("web", &format!("shop:{version}"), "")], others].concat()
}

fn cluster_with_gateway() -> Cluster {
    let mut cluster = cluster();
    let class = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "copepod"},
        "spec": {"controller": "copepod.io/gateway"},
    });
    cluster.create::<IngressClass>("", class);
    cluster
}

/// Returns a cluster after two releases, and the rollback of the second one.
fn rolled_back(first: &[Request], second: &[Request], is_automatic: bool) -> Cluster {
    let mut cluster = cluster_with_gateway();
    cluster.release(site(1, first)).unwrap();
    cluster.release(site(2, second)).unwrap();

    let report = if is_automatic {
        cluster.web_keeps_exiting(1);
        cluster.history().get(2).unwrap().status.message.clone()
    } else {
        let draft = ReleaseDraft::of_rollback(&cluster.view, &cluster.history(), 1, &ada()).unwrap();
        let report = draft.warnings.concat();
        assert!(cluster.begin(draft).unwrap());
        report
    };
    assert!(report.contains("the rollback keeps the current access rules in "), "{report}");
    assert_eq!(cluster.versions(), "web=1 settings=1");
    cluster
}

/// Returns each Ingress as `NAME>BACKEND:SECRET`, and the password file.
fn routes(cluster: &Cluster) -> String {
    let mut words = Vec::new();
    for ingress in cluster.view.objects(&INGRESSES, None) {
        let value = ingress.to_value();
        let backend = text_at(&list_at(&value["spec"]["rules"][0], "http.paths")[0], "backend.service.name");
        let secret = ingress.meta.annotations.get(AUTH_SECRET).unwrap_or("open");
        words.push(format!("{}>{backend}:{secret}", ingress.key.name()));
    }

    let secret = cluster.view.get::<Secret>("default", "users").unwrap();
    words.push(String::from_utf8(secret.data.as_ref().unwrap()["auth"].0.clone()).unwrap());
    words.join(" ")
}

#[test]
fn a_rollback_keeps_a_password_that_the_next_apply_can_remove() {
    for is_automatic in [false, true] {
        let open = [ingress("web", "/", false)];
        let mut cluster = rolled_back(&open, &[ingress("web", "/", true), users("ann")], is_automatic);
        assert_eq!(routes(&cluster), "web>web:users ann:{SHA}x");

        cluster.release(site(3, &open)).unwrap();
        assert_eq!(routes(&cluster), "web>web:open ann:{SHA}x");
    }
}

#[test]
fn a_rollback_keeps_the_current_users() {
    for is_automatic in [false, true] {
        let [first, second] = ["ann", "bob"].map(|name| [ingress("web", "/", true), users(name)]);
        assert_eq!(routes(&rolled_back(&first, &second, is_automatic)), "web>web:users bob:{SHA}x");
    }
}

#[test]
fn the_path_of_a_removed_service_keeps_its_password_and_leads_to_the_previous_backend() {
    for is_automatic in [false, true] {
        let second = [ingress("web", "/", false), ingress("admin", "/admin", true), users("ann")];
        let cluster = rolled_back(&second[..1], &second, is_automatic);
        assert_eq!(routes(&cluster), "admin>web:users web>web:open ann:{SHA}x");
    }
}

#[test]
fn a_reverted_rename_takes_the_password_along() {
    for is_automatic in [false, true] {
        let deletion = Request::delete::<Ingress>(&ada(), "default", "web", Default::default());
        let second = [ingress("site", "/", true), users("ann"), deletion];
        let cluster = rolled_back(&[ingress("web", "/", false)], &second, is_automatic);
        assert_eq!(routes(&cluster), "web>web:users ann:{SHA}x");
    }
}

#[test]
fn a_deleted_route_returns_with_the_rules_that_it_last_had() {
    for (had_password, expected) in [(true, "web>web:users ann:{SHA}x"), (false, "web>web:open ann:{SHA}x")] {
        let mut cluster = cluster_with_gateway();
        let deletion = Request::delete::<Ingress>(&ada(), "default", "web", Default::default());
        cluster.release(site(1, &[ingress("web", "/", false), users("ann")])).unwrap();
        cluster.release(site(2, &[ingress("web", "/", had_password)])).unwrap();
        cluster.release(site(3, &[deletion])).unwrap();

        let draft = ReleaseDraft::of_rollback(&cluster.view, &cluster.history(), 1, &ada()).unwrap();
        assert!(cluster.begin(draft).unwrap());
        assert_eq!(routes(&cluster), expected);
    }
}

fn change_variables(cluster: &mut Cluster, version: u32, others: &[Request]) {
    let mut requests = site(version, others);
    requests.iter_mut().for_each(|request| request.options.changes_variables = true);
    assert!(cluster.release(requests).unwrap());
}

#[test]
fn changes_of_variables_keep_a_password_that_a_rollback_kept() {
    for is_automatic in [false, true] {
        let open = [ingress("web", "/", false)];
        let mut cluster = rolled_back(&open, &[ingress("web", "/", true), users("ann")], is_automatic);
        for version in [3, 4] {
            change_variables(&mut cluster, version, &open);
            assert_eq!(routes(&cluster), "web>web:users ann:{SHA}x");
        }

        cluster.release(site(5, &open)).unwrap();
        assert_eq!(routes(&cluster), "web>web:open ann:{SHA}x");
    }
}

#[test]
fn a_change_of_variables_deletes_only_routes_that_the_files_had() {
    for is_automatic in [false, true] {
        let second = [ingress("web", "/", false), ingress("admin", "/admin", true), users("ann")];
        let mut cluster = rolled_back(&second[..1], &second, is_automatic);

        // The client deletes every object that the converted files do not have.
        let delete = |name| Request::delete::<Ingress>(&ada(), "default", name, Default::default());
        let secret = Request::delete::<Secret>(&ada(), "default", "users", Default::default());
        change_variables(&mut cluster, 3, &[delete("web"), delete("admin"), secret]);
        assert_eq!(routes(&cluster), "admin>web:users ann:{SHA}x");
    }
}

#[test]
fn a_change_of_variables_keeps_the_contents_of_each_rule_that_it_does_not_alter() {
    let guarded = |range: &str, user: &str| {
        let mut request = ingress("web", "/", true);
        if let RequestAction::Patch { patch: Patch::Apply(manifest) } = &mut request.action {
            manifest["metadata"]["annotations"][ALLOW_LIST] = json!(range);
        }
        [request, users(user)]
    };
    let (old, kept, new) = ("192.0.2.1/32", "192.0.2.2/32", "192.0.2.3/32");

    for is_automatic in [false, true] {
        let mut cluster = rolled_back(&guarded(old, "ann"), &guarded(kept, "bob"), is_automatic);
        for (version, sent, (range, user)) in [
            (3, guarded(old, "ann"), (kept, "bob")),
            (4, guarded(old, "cy"), (kept, "cy")),
            (5, guarded(new, "cy"), (new, "cy")),
        ] {
            change_variables(&mut cluster, version, &sent);
            let live = cluster.view.object(&Key::new(INGRESSES, "default", "web")).unwrap();
            assert_eq!(live.meta.annotations.get(ALLOW_LIST), Some(range));
            assert_eq!(routes(&cluster), format!("web>web:users {user}:{{SHA}}x"));
        }
    }
}

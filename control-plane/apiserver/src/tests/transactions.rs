//! Several objects in one transaction: all or nothing, by the rights of each, and pruned by their set.

use copepod_api::{Status, request::refusals::split_refusals};
use copepod_store::LeaderLocation;
use serde_json::{Value, json};

use super::{
    MAPS,
    client::{As, Http, TestApiServer, TestResponse},
    cluster, map,
    memory::MemoryCluster,
    webhooks::program,
};

pub const APPLY: &str = "/copepod/v1/apply";

/// A ConfigMap or Secret to be applied. The value has to be base64 for the latter.
pub fn object(plural: &str, namespace: &str, name: &str, data: Value) -> Value {
    let object = json!({"metadata": {"name": name}, "data": data});
    json!({"version": "v1", "plural": plural, "namespace": namespace, "name": name, "object": object})
}

pub fn config(name: &str, value: &str) -> Value {
    object("configmaps", "default", name, json!({"key": value}))
}

pub fn namespace(name: &str) -> Value {
    json!({"version": "v1", "plural": "namespaces", "name": name, "object": {"metadata": {"name": name}}})
}

/// The results as `name change`, or the refusals as `index: code`.
pub async fn send(http: &Http, objects: Vec<Value>, mut fields: Value) -> Vec<String> {
    (fields["objects"], fields["manager"]) = (objects.into(), "me".into());
    told(&http.post(APPLY, &fields).await)
}

fn told(answer: &TestResponse) -> Vec<String> {
    let Some(results) = answer.json()["results"].as_array().cloned() else {
        let refusals = split_refusals(&Status::from_value(answer.json()).unwrap());
        let each = refusals.iter().map(|(index, refusal)| format!("{index}: {}", refusal.code()));
        return if refusals.is_empty() { vec![answer.refusal()] } else { each.collect() };
    };
    results.iter().map(|it| format!("{} {}", it["name"].as_str().unwrap(), it["change"].as_str().unwrap())).collect()
}

/// Lets `ada` do this with ConfigMaps in a namespace.
pub async fn let_ada(admin: &Http, namespace: &str, verbs: &[&str]) {
    let of_rbac = |plural: &str, object: Value| json!({"group": "rbac.authorization.k8s.io", "version": "v1", "plural": plural, "namespace": namespace, "name": "ada", "object": object});
    let role = of_rbac("roles", json!({"rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": verbs}]}));
    let binding = json!({"roleRef": {"kind": "Role", "name": "ada"}, "subjects": [{"kind": "User", "name": "ada"}]});
    let done = send(admin, vec![role, of_rbac("rolebindings", binding)], json!({})).await;
    assert!(done.iter().all(|line| line.starts_with("ada ")), "{done:?}");
}

#[tokio::test]
async fn all_is_applied_or_nothing_and_every_mistake_is_told() {
    let (_server, http) = cluster().await;
    let good = || vec![namespace("shop"), object("configmaps", "shop", "a", json!({})), config("b", "1")];
    let bad = [config("No", "1"), object("configmaps", "nowhere", "c", json!({}))];
    assert_eq!(send(&http, [&bad[..1], &good(), &bad[1..]].concat(), json!({})).await, ["0: 422", "4: 404"]);
    let created = ["shop created", "a created", "b created"];
    assert_eq!(send(&http, good(), json!({"dryRun": true})).await, created);
    assert_eq!(http.get("/api/v1/namespaces/shop").await.code, 404);
    assert_eq!(send(&http, good(), json!({})).await, created);
    for dry_run in [true, false] {
        let again = send(&http, vec![namespace("shop"), config("b", "2")], json!({"dryRun": dry_run})).await;
        assert_eq!(again, ["shop unchanged", "b configured"]);
    }
    let misspelt = send(&http, vec![config("b", "3")], json!({"dryrun": true})).await;
    assert!(misspelt[0].contains("unknown field `dryrun`"), "{misspelt:?}");
}

#[tokio::test]
async fn each_object_needs_the_rights_of_an_ordinary_request() {
    let (server, admin) = cluster().await;
    let ada = server.client(As::User("ada"));
    assert_eq!(server.client(As::Nobody).get(APPLY).await.code, 401);
    assert_eq!(send(&admin, vec![config("there", "1")], json!({})).await, ["there created"]);
    let_ada(&admin, "default", &["patch"]).await;
    assert_eq!(send(&ada, vec![config("there", "2"), config("new", "1")], json!({})).await, ["1: 403"]);

    let_ada(&admin, "default", &["patch", "create"]).await;
    let delete =
        json!({"version": "v1", "plural": "configmaps", "namespace": "default", "name": "there", "delete": {}});
    let mut smuggled = config("new", "1");
    smuggled["object"]["metadata"]["namespace"] = "kube-system".into();
    let foreign = [
        object("secrets", "default", "s", json!({})),
        object("configmaps", "kube-system", "c", json!({})),
        namespace("own"),
        delete,
    ];
    assert_eq!(
        send(&ada, [&[config("new", "1")], &foreign[..]].concat(), json!({})).await,
        ["1: 403", "2: 403", "3: 403", "4: 403"]
    );
    assert_eq!(send(&ada, vec![smuggled], json!({})).await, ["0: 400"]);
    assert_eq!(
        send(&ada, vec![config("there", "2"), config("new", "1")], json!({})).await,
        ["there configured", "new created"]
    );
}

#[tokio::test]
async fn only_members_that_were_applied_and_may_be_read_are_pruned() {
    let (server, admin) = cluster().await;
    let (set, prune) = (json!({"set": "app"}), json!({"set": "app", "prune": {}}));
    let members =
        vec![namespace("shop"), config("a", "1"), config("b", "1"), object("secrets", "default", "s", json!({}))];
    assert_eq!(send(&admin, members, set).await.len(), 4);
    assert_eq!(
        send(&admin, vec![config("b", "2"), config("other", "1")], json!({})).await,
        ["b configured", "other created"]
    );
    let mut copy = map("copy");
    copy["metadata"]["annotations"] = admin.get(&format!("{MAPS}/b")).await.json()["metadata"]["annotations"].take();
    assert_eq!(admin.post(MAPS, &copy).await.json()["metadata"]["annotations"]["copepod.io/apply-set"], "app");

    let strangers = send(&admin, vec![namespace("shop"), config("x", "1")], prune.clone()).await;
    assert!(strangers[0].starts_with("409 NoMemberLeft"), "{strangers:?}");
    let ada = server.client(As::User("ada"));
    let_ada(&admin, "default", &["get", "patch"]).await;
    assert_eq!(send(&ada, vec![config("a", "1")], prune.clone()).await, ["1: 403"]);
    let_ada(&admin, "default", &["get", "patch", "delete"]).await;
    assert_eq!(send(&ada, vec![config("a", "1")], prune.clone()).await, ["a unchanged", "b deleted"]);
    assert_eq!(send(&admin, vec![config("a", "1")], prune).await, ["a unchanged", "s deleted", "shop kept"]);
    assert_eq!(admin.get(MAPS).await.names(), ["a", "copy", "other"]);
}

#[tokio::test]
async fn a_follower_has_the_leader_ask_webhooks_about_each_object() {
    let leader = TestApiServer::start().await;
    let follower = leader.beside(MemoryCluster::new()).await;
    *follower.memory.leader.lock().unwrap() = LeaderLocation::At(leader.address.to_string());
    let hook = program(|request| json!({"allowed": request["object"]["data"]["key"] != "bad"})).await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]});
    let hook = json!({"name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "clientConfig": hook, "rules": [rule]});
    leader.memory.write("validatingwebhookconfigurations", json!({"metadata": {"name": "c"}, "webhooks": [hook]}));

    let http = follower.client(As::Admin);
    assert_eq!(send(&http, vec![config("a", "1"), config("b", "bad")], json!({})).await, ["1: 400"]);
    // More than the body of an ordinary request.
    let large = (0..4).map(|n| config(&format!("m{n}"), &"x".repeat(900_000)));
    assert_eq!(send(&http, large.collect(), json!({})).await.len(), 4);
    assert_eq!(leader.client(As::Admin).get(MAPS).await.names(), ["m0", "m1", "m2", "m3"]);
}

#[tokio::test]
async fn small_patches_of_large_objects_make_no_huge_transaction() {
    let (_server, http) = cluster().await;
    assert_eq!(send(&http, vec![config("a", &"x".repeat(1_000_000))], json!({})).await, ["a created"]);
    let patch = |n: u32| {
        let patch = json!({"data": {"n": n.to_string()}});
        json!({"version": "v1", "plural": "configmaps", "namespace": "default", "name": "a", "mergePatch": patch})
    };
    let refused = send(&http, (0..100).map(patch).collect(), json!({})).await;
    assert!(refused[0].starts_with("413 TransactionTooLarge"), "{refused:?}");
}

/// Applies the Service `db` for `compose NAME`, `set NAME` or `file PATH`. Returns its warning or the refusal.
async fn apply_service(http: &Http, origin: &str, selected: &str, force: bool) -> String {
    let spec = json!({"selector": {"app": selected}, "ports": [{"port": 80}]});
    let mut service = json!({"kind": "Service", "metadata": {"name": "db"}, "spec": spec});
    let mut txn = json!({"manager": "copepod", "force": force});
    match origin.split_once(' ').unwrap() {
        ("compose", name) => service["metadata"]["labels"] = json!({copepod_api::compose::PROJECT_LABEL: name}),
        ("set", name) => txn["set"] = json!(format!("default:{name}")),
        (_, path) => txn["purpose"] = json!({"apply": path}),
    }
    txn["objects"] =
        json!([{"version": "v1", "plural": "services", "namespace": "default", "name": "db", "object": service}]);

    let answer = http.post(APPLY, &txn).await.json();
    answer["message"].as_str().or(answer["results"][0]["warnings"][0].as_str()).unwrap_or_default().to_owned()
}

#[tokio::test]
async fn no_apply_changes_another_projects_object_unnoticed() {
    let (_server, http) = cluster().await;
    for (origin, selected, force, expected) in [
        ("file db.yaml", "a", false, ""),
        ("compose blog", "b", false, "it belongs to a separate manifest"),
        ("set shop/app", "b", false, ""),
        ("set shop/app/**", "c", false, ""),
        ("file shop/app/db.yaml", "d", false, ""),
        ("file wiki/db.yaml", "d", false, ""),
        ("file wiki/db.yaml", "e", false, "this changes service/db, which belongs to the project shop/app"),
        ("set shop/data", "f", false, "it belongs to the project shop/app"),
        ("set shop/data", "e", false, "service/db moves from the project shop/app to the project shop/data"),
        ("compose blog", "f", true, "service/db moves from the project shop/data to the Compose project blog"),
        ("compose blog", "g", false, ""),
        ("compose wiki", "g", false, "it belongs to the Compose project blog"),
        ("file db.yaml", "g", false, "it belongs to the Compose project blog"),
    ] {
        assert_eq!(apply_service(&http, origin, selected, force).await, expected, "{origin} {selected}");
    }
}

#[tokio::test]
async fn nothing_is_applied_while_a_deleted_project_is_still_stopping() {
    let (server, http) = cluster().await;
    let finalizers = [copepod_api::stops::STOP_ORDER_FINALIZER];
    server.memory.write("configmaps", json!({"metadata": {"name": "db", "finalizers": finalizers}}));
    http.send(http::Method::DELETE, &format!("{MAPS}/db"), &[], "").await;

    assert_eq!(send(&http, vec![config("web", "1"), config("db", "1")], json!({"force": true})).await, ["1: 409"]);
}

#[tokio::test]
async fn a_deletion_is_refused_if_its_undo_would_be_too_large() {
    let (server, http) = cluster().await;
    let mut deletions = Vec::new();
    for number in 0..9 {
        let name = format!("part{number}");
        server.memory.write("configmaps", json!({"metadata": {"name": name}, "data": {"key": "x".repeat(1_000_000)}}));
        deletions
            .push(json!({"version": "v1", "plural": "configmaps", "namespace": "default", "name": name, "delete": {}}));
    }

    let refused = send(&http, deletions.clone(), json!({"purpose": "delete"})).await;
    assert!(refused[0].starts_with("413 TransactionTooLarge"), "{refused:?}");

    deletions.pop();
    assert_eq!(send(&http, deletions, json!({"purpose": "delete"})).await[0], "part0 deleted");
}

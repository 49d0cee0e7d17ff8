//! The history as users get it: what they are shown of it, past objects, and undoing.

use copepod_identity::{AccountKeys, JoinTokens};
use http::Method;
use serde_json::{Value, json};

use super::{
    MAPS, MERGE,
    client::{As, Http},
    cluster,
    memory::MemoryCluster,
    transactions::{config, let_ada, namespace, object, send},
};

async fn transactions(http: &Http, question: Value) -> Vec<Value> {
    http.post("/copepod/v1/history", &question).await.json()["transactions"].as_array().unwrap().clone()
}

/// Newest first: `user, by: name change fields; …`.
async fn history(http: &Http, question: Value) -> Vec<String> {
    let change = |it: &Value| {
        format!("{} {} {}", it["name"], it["change"], it["fields"]).replace(['"', '[', ']'], "").trim().to_owned()
    };
    let line = |txn: &Value| {
        let changes: Vec<String> = txn["changes"].as_array().unwrap().iter().map(change).collect();
        format!("{}, {}: {}", txn["user"].as_str().unwrap(), txn["by"].as_str().unwrap(), changes.join("; "))
    };
    transactions(http, question).await.iter().map(line).collect()
}

async fn last(http: &Http) -> Value {
    transactions(http, json!({"limit": 1})).await[0]["transaction"].clone()
}

async fn undo(http: &Http, transaction: &Value) -> Vec<String> {
    let steps = http.post("/copepod/v1/undo", &json!({"transaction": transaction})).await;
    match steps.json()["objects"].as_array() {
        Some(objects) => send(http, objects.clone(), json!({"purpose": {"undo": transaction}})).await,
        None => vec![steps.refusal()],
    }
}

async fn data(http: &Http, path: &str) -> Vec<String> {
    let list = http.get(path).await.json();
    let item = |it: &Value| format!("{} {}", it["metadata"]["name"], it["data"]).replace('"', "");
    list["items"].as_array().unwrap().iter().map(item).collect()
}

#[tokio::test]
async fn the_past_is_listed_read_and_compared() {
    let (_server, http) = cluster().await;
    let secret = |value: &str| object("secrets", "default", "s", json!({"key": value}));
    send(
        &http,
        vec![config("a", "1"), config("b", "1"), secret("MQ==")],
        json!({"set": "app", "purpose": {"apply": "k8s"}}),
    )
    .await;
    let first = last(&http).await;
    http.patch(&format!("{MAPS}/a?fieldManager=edit"), MERGE, &json!({"data": {"key": "2"}})).await;
    http.send(Method::DELETE, &format!("{MAPS}/b"), &[("user-agent", "kubectl/v1")], "").await;
    send(&http, vec![config("c", "1"), secret("Mg==")], json!({})).await;

    let of_set = [
        "admin, apply: s changed data.key",
        "admin, kubectl: b deleted",
        "admin, edit: a changed data.key",
        "admin, apply k8s: a created; b created; s created",
    ];
    assert_eq!(history(&http, json!({"set": "app"})).await, of_set);
    let of_a = json!({"objects": [{"plural": "configmaps", "namespace": "default", "name": "a"}]});
    assert_eq!(history(&http, of_a).await, [of_set[2], "admin, apply k8s: a created"]);

    let then = format!("/copepod/v1/at/{first}{MAPS}");
    assert_eq!(data(&http, &then).await, ["a {key:1}", "b {key:1}"]);
    assert_eq!(data(&http, &format!("{then}?fieldSelector=metadata.name%3Db")).await, ["b {key:1}"]);
    assert_eq!([http.get(&format!("{then}/b")).await.code, http.get(&format!("{then}/c")).await.code], [200, 404]);
    assert_eq!(http.send(Method::DELETE, &format!("{then}/a"), &[], "").await.code, 405);
    assert_eq!(http.get(&format!("/copepod/v1/at/1h{MAPS}")).await.code, 410);

    let diff = http.post("/copepod/v1/diff", &json!({"at": first.to_string()})).await.json();
    let changes = diff["changes"].as_array().unwrap();
    assert_eq!(
        changes.iter().map(|it| &it["change"]).collect::<Vec<_>>(),
        ["changed", "deleted", "created", "changed"]
    );
    assert_eq!(changes[0]["fields"], json!([{"path": "data.key", "before": "1", "after": "2"}]));
    assert_eq!(changes[3]["fields"][0]["before"], "(hidden)");
}

#[tokio::test]
async fn an_undo_keeps_later_changes_and_gives_fields_back_to_their_managers() {
    let (_server, http) = cluster().await;
    send(&http, vec![config("a", "1"), config("b", "1")], json!({"set": "app"})).await;
    let second = || vec![config("a", "2"), config("c", "1")];
    let prune = json!({"set": "app", "prune": {}});
    send(&http, second(), prune.clone()).await;
    let transaction = last(&http).await;
    let edit =
        async |patch: Value| http.patch(&format!("{MAPS}/a?fieldManager=edit"), MERGE, &json!({"data": patch})).await;
    edit(json!({"more": "x"})).await;
    edit(json!({"key": "3"})).await;
    let conflicting = last(&http).await;
    let refusal = format!("configmaps default/a: data.key was changed again by admin in transaction {conflicting}");
    let refused = undo(&http, &transaction).await;
    assert!(refused[0].starts_with("409") && refused[0].ends_with(&refusal), "{refused:?}");

    assert_eq!(undo(&http, &conflicting).await, ["a configured"]);
    assert_eq!(undo(&http, &transaction).await, ["b created", "c deleted", "a configured"]);
    assert_eq!(data(&http, MAPS).await, ["a {key:1,more:x}", "b {key:1}"]);
    assert!(undo(&http, &transaction).await.is_empty(), "nothing is left to undo");
    assert_eq!(send(&http, second(), prune).await, ["a configured", "c created", "b deleted"]);
    assert_eq!(data(&http, MAPS).await, ["a {key:2,more:x}", "c {key:1}"]);
}

#[tokio::test]
async fn an_undo_destroys_nothing_that_came_later() {
    let (_server, http) = cluster().await;
    send(&http, vec![namespace("shop")], json!({})).await;
    let made = last(&http).await;
    send(&http, vec![object("configmaps", "shop", "a", json!({}))], json!({})).await;
    assert!(undo(&http, &made).await[0].ends_with("shop: objects were created in it since"));

    for value in ["1", "2"] {
        send(&http, vec![config("a", value)], json!({})).await;
    }
    let transaction = last(&http).await;
    let steps = http.post("/copepod/v1/undo", &json!({"transaction": transaction})).await.json();
    send(&http, vec![config("a", "3")], json!({})).await;
    let late =
        send(&http, steps["objects"].as_array().unwrap().clone(), json!({"purpose": {"undo": transaction}})).await;
    assert_eq!(late, ["0: 422"], "the object has changed between the plan and the answer");
    assert!(undo(&http, &json!(1_000_000)).await[0].starts_with("404"));
}

#[tokio::test]
async fn an_undo_brings_no_credential_back() {
    const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
    let (_server, http) = cluster().await;
    let deleted = async |name: &str, kind: &str| {
        let metadata = json!({"name": name, "annotations": {"kubernetes.io/service-account.name": "bot"}});
        let secret = json!({"metadata": metadata, "type": kind, "data": {"token": "MQ==", "other": "Mg=="}});
        assert_eq!(http.post(SECRETS, &secret).await.code, 201, "{kind}");
        assert_eq!(http.send(Method::DELETE, &format!("{SECRETS}/{name}"), &[], "").await.code, 200, "{kind}");
        last(&http).await
    };
    for kind in [JoinTokens::SECRET_TYPE, AccountKeys::SECRET_TYPE, "bootstrap.kubernetes.io/token"] {
        let refusal = undo(&http, &deleted("a", kind).await).await;
        assert!(refusal[0].contains("could restore access"), "{kind}: {refusal:?}");
    }
    for (name, kind) in [("b", "kubernetes.io/service-account-token"), ("c", "Opaque")] {
        assert_eq!(undo(&http, &deleted(name, kind).await).await, [format!("{name} created")]);
    }
    assert_eq!(data(&http, SECRETS).await, ["b {other:Mg==}", "c {other:Mg==,token:MQ==}"]);
}

#[tokio::test]
async fn nobody_learns_of_objects_that_they_may_not_read() {
    let (server, admin) = cluster().await;
    let ada = server.client(As::User("ada"));
    let (maps, own) = ("/api/v1/namespaces/shop/configmaps", |name| object("configmaps", "shop", name, json!({})));
    send(&admin, vec![namespace("shop"), own("former")], json!({})).await;
    let former = last(&admin).await;
    for path in [&format!("{maps}/former"), "/api/v1/namespaces/shop"] {
        admin.send(Method::DELETE, path, &[], "").await;
    }
    let ended = json!({"metadata": {"name": "shop"}, "spec": {}}).to_string();
    assert_eq!(admin.send(Method::PUT, "/api/v1/namespaces/shop/finalize", &[], &ended).await.code, 200);
    admin.send(Method::DELETE, "/api/v1/namespaces/shop/serviceaccounts/default", &[], "").await;
    assert_eq!(send(&admin, vec![namespace("shop")], json!({})).await, ["shop created"]);
    let_ada(&admin, "shop", &["get", "list"]).await;
    send(&admin, vec![own("a"), object("secrets", "shop", "s", json!({})), config("foreign", "1")], json!({})).await;
    let mixed = last(&admin).await;

    assert_eq!(history(&ada, json!({"all": true})).await, ["admin, apply: a created"]);
    let diff = ada.post("/copepod/v1/diff", &json!({"at": former.to_string()})).await.json();
    assert_eq!(diff["changes"].as_array().unwrap().iter().map(|it| &it["name"]).collect::<Vec<_>>(), ["a"]);
    let then = format!("/copepod/v1/at/{former}{maps}");
    assert_eq!((admin.get(&then).await.names(), ada.get(&then).await.names()), (vec!["former".to_owned()], vec![]));
    assert_eq!(ada.get(&then.replace("configmaps", "secrets")).await.code, 403);
    let of_secret = json!({"objects": [{"plural": "secrets", "namespace": "shop", "name": "s"}]});
    assert_eq!(ada.post("/copepod/v1/history", &of_secret).await.code, 403);
    assert_eq!([&undo(&ada, &mixed).await[0][..3], &undo(&ada, &former).await[0][..3]], ["403", "404"]);
    send(&admin, vec![own("b")], json!({})).await;
    assert_eq!(undo(&ada, &last(&admin).await).await, ["0: 403"], "to read is not to write");
    for (who, code) in [(As::Nobody, 401), (As::Node, 403)] {
        assert_eq!(server.client(who).post("/copepod/v1/history", &json!({})).await.code, code);
    }
}

#[tokio::test]
async fn an_interval_has_the_transactions_after_its_start_up_to_its_end() {
    let (_server, http) = cluster().await;
    let mut numbers = Vec::new();
    for name in ["a", "b", "c"] {
        send(&http, vec![config(name, "1")], json!({})).await;
        numbers.push(last(&http).await.to_string());
    }
    assert_eq!(history(&http, json!({"since": numbers[0], "until": numbers[1]})).await, ["admin, apply: b created"]);
    send(&http, vec![config("a", "2"), object("secrets", "default", "s", json!({"key": "MQ=="}))], json!({})).await;
    let changes = transactions(&http, json!({"limit": 1, "values": true})).await[0]["changes"].clone();
    assert_eq!(changes[0]["values"], json!([{"path": "data.key", "before": "1", "after": "2"}]));
    assert!(changes[1]["values"][0]["after"] == "(hidden)" && !changes.to_string().contains("MQ=="), "{changes}");
    assert_eq!(http.post("/copepod/v1/history", &json!({"since": "soon"})).await.code, 400);
}

#[tokio::test]
async fn yaml_is_parsed_for_the_console() {
    let (_server, http) = cluster().await;
    let parse = async |text: &'static str| http.send(Method::POST, "/copepod/v1/manifests", &[], text).await;
    let parsed = parse("\u{feff}a: yes\r\n---\r\n---\r\nb: 0644\r\n").await.json();
    assert_eq!(parsed["documents"], json!([{"a": true}, {"b": 420}]));
    assert!(parse("a: 1\na: 2").await.refusal().contains("line 2: duplicate field"));
    assert_eq!(parse("a: [").await.code, 400);
}

#[tokio::test]
async fn usage_is_shown_to_those_who_may_read_the_object_in_this_namespace() {
    use copepod_api::{Key, Timestamp, resource::CONFIG_MAPS};
    use copepod_history::{UsagePoint, UsageRow, UsageSeries};
    let (server, admin) = cluster().await;
    send(&admin, vec![namespace("shop")], json!({})).await;
    let_ada(&admin, "shop", &["get", "list"]).await;
    let shop = admin.get("/api/v1/namespaces/shop").await.json();
    let uid = shop["metadata"]["uid"].as_str().unwrap();
    let series = |(namespace, uid, requests): (&str, &str, u64)| {
        let series = UsageSeries { key: Key::new(CONFIG_MAPS, namespace, "a"), namespace_uid: uid.to_owned() };
        (
            series,
            UsagePoint {
                samples: 1,
                traffic: copepod_api::RequestCounts { requests, ..Default::default() },
                ..UsagePoint::default()
            },
        )
    };
    let points = [("shop", uid, 1), ("shop", "former", 10), ("default", "other", 100)].map(series).to_vec();
    let sample = UsageRow { at: Timestamp::now().as_second(), is_partial: false, points };
    server.memory.history.usage.add(&sample).unwrap();
    let requests = async |http: &Http| {
        http.get("/copepod/v1/usage?object=configmaps/a&sum=true").await.json()["series"][0]["points"][0]["requests"]
            .clone()
    };
    let ada = server.client(As::User("ada"));
    assert_eq!([requests(&admin).await, requests(&ada).await], [111, 1]);
    assert_eq!(ada.get("/copepod/v1/usage?plural=nodes").await.code, 403);
    assert_eq!(admin.get("/copepod/v1/usage?since=1h&until=2h").await.code, 400);

    let late = server.beside(MemoryCluster::new()).await;
    late.memory.peers.lock().unwrap().push(server.address.to_string());
    assert_eq!(requests(&late.client(As::Admin)).await, 111, "a server that lacks rows asks the others");
}

#[tokio::test]
async fn a_server_that_came_late_asks_one_that_knows_more() {
    let (early, http) = cluster().await;
    send(&http, vec![config("a", "1")], json!({})).await;
    let late = early.beside(MemoryCluster::new()).await;
    // A change that its history misses.
    let key = copepod_api::Key::new(copepod_api::resource::CONFIG_MAPS, "default", "a");
    late.memory.store(key, copepod_api::EncodedObject::encode(&super::map("a")));
    let (http, question) = (late.client(As::Admin), json!({"limit": 1}));
    assert!(history(&http, question.clone()).await.is_empty());
    late.memory.peers.lock().unwrap().push(early.address.to_string());
    assert_eq!(history(&http, question).await, ["admin, apply: a created"]);
    assert!(history(&late.client(As::User("ada")), json!({})).await.is_empty());
}

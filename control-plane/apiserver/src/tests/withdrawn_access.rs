//! A stream ends when its credential or its permission is withdrawn, and no other stream does.

use copepod_identity::AccountKeys;
use http::Method;
use http_body_util::BodyExt;
use serde_json::json;

use super::{MAPS, client::As, cluster, map};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";

#[tokio::test]
async fn a_watch_ends_with_its_service_account_or_its_role() {
    let (server, admin) = cluster().await;
    let role =
        json!({"metadata": {"name": "r"}, "rules": [{"apiGroups": [""], "resources": ["*"], "verbs": ["watch"]}]});
    let binding = json!({
        "metadata": {"name": "b"}, "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
        "subjects": [{"kind": "User", "name": "ada"}, {"kind": "ServiceAccount", "name": "bot", "namespace": "default"}],
    });
    for (path, object) in [
        ("/api/v1/namespaces/kube-system/secrets", AccountKeys::create().unwrap()),
        (ACCOUNTS, json!({"metadata": {"name": "bot"}})),
        (&format!("{RBAC}/roles"), role),
        (&format!("{RBAC}/rolebindings"), binding),
    ] {
        assert_eq!(admin.post(path, &object).await.code, 201, "{path}");
    }
    let token = admin.post(&format!("{ACCOUNTS}/bot/token"), &json!({"spec": {}})).await.json();
    let bearer = format!("Bearer {}", token["status"]["token"].as_str().unwrap());
    let (path, ada, bot) = (format!("{MAPS}?watch=1"), server.client(As::User("ada")), server.client(As::Nobody));
    let (mut of_admin, mut of_ada) = (admin.watch(&path).await, ada.watch(&path).await);
    let of_bot = bot.open(Method::GET, &path, &[("authorization", &bearer)], "").await;
    assert_eq!(of_bot.status(), 200);

    admin.send(Method::DELETE, &format!("{ACCOUNTS}/bot"), &[], "").await;
    assert!(of_bot.into_body().collect().await.is_err());
    server.memory.write("configmaps", map("a"));
    assert_eq!([of_ada.next().await, of_admin.next().await], ["ADDED a", "ADDED a"]);

    admin.send(Method::DELETE, &format!("{RBAC}/rolebindings/b"), &[], "").await;
    assert_eq!(of_ada.next().await, "end");
    server.memory.write("configmaps", map("b"));
    assert_eq!(of_admin.next().await, "ADDED b");
}

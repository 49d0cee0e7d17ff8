//! Who may search logs, and what a search reports about the nodes that it cannot read.

use http::Method;
use serde_json::json;

use super::{PODS, cluster, pod};

#[tokio::test]
async fn missing_nodes_are_reported_and_the_others_are_searched() {
    let (server, http) = cluster().await;
    for node in ["n1", "unreachable"] {
        server.memory.write("nodes", json!({"metadata": {"name": node}}));
    }
    for (name, node) in [("a", "n1"), ("b", "unreachable"), ("c", "old")] {
        let mut pod = pod(name);
        pod["spec"]["nodeName"] = json!(node);
        server.memory.write("pods", pod);
    }

    let possible = "!gone logs of earlier pods may be missing: it is not connected\n";
    for (name, notices) in [
        ("a", possible.to_owned()),
        ("b", "!failed the logs on node unreachable are missing: it is not connected\n".to_owned()),
        ("c", format!("!gone node old was deleted, and the logs of its pods are gone\n{possible}")),
    ] {
        let found = http.get(&format!("{PODS}/-/log?pod={name}")).await;
        assert_eq!(found.text, format!("{notices}n1 hides earlier namespaces: false\n"));
    }
}

#[tokio::test]
async fn invalid_terms_are_refused() {
    let (_server, http) = cluster().await;
    for query in ["grep=(", "tailLines=1", "since=soon", "since=1m&until=2m"] {
        assert_eq!(http.get(&format!("{PODS}/-/log?{query}")).await.code, 400, "{query}");
    }
}

#[tokio::test]
async fn a_role_must_cover_all_pods_and_excludes_earlier_namespaces() {
    let (server, http) = cluster().await;
    server.memory.write("nodes", json!({"metadata": {"name": "n1"}}));
    for (user, names) in [("ada", json!([])), ("bob", json!(["web", "-"]))] {
        let group = "rbac.authorization.k8s.io";
        let rule = json!({"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"], "resourceNames": names});
        let binding = json!({
            "metadata": {"name": user},
            "roleRef": {"apiGroup": group, "kind": "Role", "name": user},
            "subjects": [{"apiGroup": group, "kind": "User", "name": user}],
        });
        server.memory.write("roles", json!({"metadata": {"name": user}, "rules": [rule]}));
        server.memory.write("rolebindings", binding);
    }

    let own = format!("{PODS}/-/log");
    let ada = [("impersonate-user", "ada")];
    assert_eq!(http.send(Method::GET, &own, &ada, "").await.text, "n1 hides earlier namespaces: true\n");
    assert_eq!(http.send(Method::GET, &own.replace("default", "kube-system"), &ada, "").await.code, 403);

    let refused = http.send(Method::GET, &own, &[("impersonate-user", "bob")], "").await;
    assert_eq!(refused.refusal(), "403 Forbidden: a search requires access to the logs of all pods of the namespace");
}

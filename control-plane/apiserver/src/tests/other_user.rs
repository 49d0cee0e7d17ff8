//! Who may run a command as another user than the container's.

use copepod_api::compose::EXEC_AS_COMMAND;
use serde_json::{Value, json};

use super::{
    MERGE, PODS,
    client::{As, Http, TestApiServer},
    cluster, pod,
};

/// The response to a request that passes all checks, because these tests open no stream.
const ALLOWED: &str = "Upgrade request required";

/// Checks the response to a command as root, and that the same client may run an ordinary command.
async fn assert_response(http: &Http, expected: &str) {
    for (command, expected) in
        [(format!("{EXEC_AS_COMMAND}&command=0&command=id"), expected), ("id".to_owned(), ALLOWED)]
    {
        let response = http.get(&format!("{PODS}/web/exec?stdout=true&command={command}")).await.refusal();
        assert!(response.contains(expected), "{command}: {response}");
    }
}

fn user_who_creates(server: &TestApiServer, name: &'static str, resources: &[&str]) -> Http {
    let rules = json!([{"apiGroups": [""], "resources": resources, "verbs": ["create"]}]);
    server.memory.write("roles", json!({"metadata": {"name": name}, "rules": rules}));

    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"kind": "Role", "name": name},
        "subjects": [{"kind": "User", "name": name}],
    });
    server.memory.write("rolebindings", binding);
    server.client(As::User(name))
}

fn creations_of(resource: &str) -> Value {
    json!([{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [resource]}])
}

#[tokio::test]
async fn another_user_needs_the_permission_to_create_pods_and_a_pod_that_passes_pod_security() {
    let (server, admin) = cluster().await;
    server.memory.write("pods", pod("web"));

    assert_response(&user_who_creates(&server, "ada", &["pods/exec", "pods"]), ALLOWED).await;
    assert_response(&user_who_creates(&server, "bob", &["pods/exec"]), "permission to create pods").await;
    assert_response(&server.client(As::Node), "kubelet API").await;

    let restricted = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    assert_eq!(admin.patch("/api/v1/namespaces/default", MERGE, &restricted).await.code, 200);
    assert_response(&admin, "violates Pod Security").await;
}

#[tokio::test]
async fn a_policy_that_is_bound_to_the_pod_leaves_the_choice_to_administrators() {
    let (server, admin) = cluster().await;
    server.memory.write("pods", pod("web"));
    let ada = user_who_creates(&server, "ada", &["pods/exec", "pods"]);

    let spec = json!({
        "matchConstraints": {"resourceRules": creations_of("pods")},
        "validations": [{"expression": "object.spec.securityContext.runAsUser > 0"}],
    });
    let policy = json!({"metadata": {"name": "no-root"}, "spec": spec});
    let group = "/apis/admissionregistration.k8s.io/v1";
    assert_eq!(admin.post(&format!("{group}/validatingadmissionpolicies"), &policy).await.code, 201);

    for (name, labels, expected) in [("others", json!({"team": "other"}), ALLOWED), ("all", json!({}), "no-root")] {
        let resources = json!({"namespaceSelector": {"matchLabels": labels}});
        let spec = json!({"policyName": "no-root", "validationActions": ["Deny"], "matchResources": resources});
        let binding = json!({"metadata": {"name": name}, "spec": spec});
        assert_eq!(admin.post(&format!("{group}/validatingadmissionpolicybindings"), &binding).await.code, 201);
        assert_response(&ada, expected).await;
    }
    assert_response(&admin, ALLOWED).await;
}

#[tokio::test]
async fn only_a_webhook_for_pods_restricts_the_choice() {
    let (server, admin) = cluster().await;
    server.memory.write("pods", pod("web"));
    let ada = user_who_creates(&server, "ada", &["pods/exec", "pods"]);

    for (resource, expected) in [("services", ALLOWED), ("pods", "only an administrator")] {
        let webhook = json!({
            "name": "check.example.test",
            "clientConfig": {"service": {"namespace": "default", "name": "never-called"}},
            "rules": creations_of(resource),
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        });
        let configuration = json!({"metadata": {"name": resource}, "webhooks": [webhook]});
        let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
        assert_eq!(admin.post(path, &configuration).await.code, 201);
        assert_response(&ada, expected).await;
    }
}

//! Admission webhooks: which are called, what they see, and what their responses do.

use copepod_api::{
    DeleteOptions, Key, Patch, Request, RequestAction, backups::REHEARSAL_ANNOTATION, request::TxnPurpose,
    resource::SERVICE_ACCOUNTS,
};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, deployment, pod, request};
use crate::{
    AdmissionCall, AdmissionResponse, AdmissionResult, TransactError, TxnEnv, WebhookAnswers, transact_with_answers,
};

const MUTATING: &str = "mutatingwebhookconfigurations";
const VALIDATING: &str = "validatingwebhookconfigurations";

fn configuration(name: &str, webhooks: Value) -> Value {
    json!({"metadata": {"name": name}, "webhooks": webhooks})
}

fn webhook(name: &str, resource: &str, operations: &[&str], more: Value) -> Value {
    let mut webhook = json!({
        "name": format!("{name}.example.com"), "sideEffects": "None", "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://127.0.0.1/hook"},
        "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource], "operations": operations}],
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        webhook[field] = value.clone();
    }
    webhook
}

fn allowed() -> AdmissionResult {
    Ok(AdmissionResponse { allowed: true, ..AdmissionResponse::default() })
}

fn patched(patch: Value) -> AdmissionResult {
    Ok(AdmissionResponse { allowed: true, patch: Some(patch), ..AdmissionResponse::default() })
}

/// Carries out a request. `answer` responds to each call. Returns the result and the calls.
fn carry_out(
    fixture: &mut Fixture,
    request: Request,
    answer: impl Fn(&AdmissionCall) -> AdmissionResult,
) -> (Result<Value, String>, Vec<AdmissionCall>) {
    carry_out_all(fixture, vec![request], answer)
}

/// The result is that of the first request.
fn carry_out_all(
    fixture: &mut Fixture,
    mut requests: Vec<Request>,
    answer: impl Fn(&AdmissionCall) -> AdmissionResult,
) -> (Result<Value, String>, Vec<AdmissionCall>) {
    let (mut known, mut asked) = (WebhookAnswers::default(), Vec::new());
    let mut dice = 0;
    // The requests are reused: a transaction with pending calls leaves them unchanged.
    loop {
        let mut throw = || {
            dice += 1;
            dice
        };
        let mut env = TxnEnv { now: fixture.now, dice: &mut throw };
        match transact_with_answers(&fixture.view, &mut requests, &mut env, known) {
            Ok(done) => {
                fixture.view = done.view;
                let mut reply = body(&done.replies[0]);
                reply["warnings"] = json!(done.replies[0].warnings);
                return (Ok(reply), asked);
            }
            Err(TransactError::Refused(status)) => {
                return (Err(format!("{} {}", status.code(), status.message())), asked);
            }
            Err(TransactError::PendingCalls { answers, pending }) => {
                known = answers;
                // Time passes during the calls.
                fixture.pass(3);
                for question in pending.questions {
                    let said = answer(&question);
                    asked.push(question.clone());
                    known.answer(question, said);
                }
            }
        }
    }
}

fn create(target: &str, object: Value) -> Request {
    request(target, RequestAction::Create { object })
}

#[test]
fn a_rehearsal_skips_a_webhook_that_has_a_url_and_side_effects() {
    let mut fixture = Fixture::new();
    let service = json!({"service": {"namespace": "default", "name": "hook"}});
    let hooks = [
        ("pure", json!({})),
        ("outside", json!({"sideEffects": "NoneOnDryRun"})),
        ("inside", json!({"sideEffects": "NoneOnDryRun", "clientConfig": service})),
    ];
    let hooks = hooks.map(|(name, more)| webhook(name, "pods", &["CREATE"], more));
    fixture.create(MUTATING, configuration("m", json!(hooks))).unwrap();
    let called = |fixture: &mut Fixture, name: &str| {
        let (created, asked) = carry_out(fixture, create("pods", pod(name)), |_| allowed());
        created.unwrap();
        Vec::from_iter(asked.into_iter().map(|call| call.webhook))
    };
    assert_eq!(called(&mut fixture, "first").len(), 3);

    fixture.rewrite("namespaces/kube-system", |namespace| {
        namespace["metadata"]["annotations"] = json!({REHEARSAL_ANNOTATION: "true"});
    });
    assert_eq!(called(&mut fixture, "second"), ["pure.example.com", "inside.example.com"]);
}

#[test]
fn a_webhook_changes_a_pod_and_defaults_follow() {
    let mut fixture = Fixture::new();
    let hook = webhook("add", "pods", &["CREATE"], json!({}));
    fixture.create(MUTATING, configuration("m", json!([hook]))).unwrap();
    let patch = json!([{"op": "add", "path": "/spec/initContainers", "value": [{"name": "first", "image": "i:1"}]}]);
    let range =
        json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container", "default": {"cpu": "1"}}]}});
    fixture.create("limitranges", range).unwrap();
    let (made, asked) = carry_out(&mut fixture, create("pods", pod("web")), |_| patched(patch.clone()));
    let made = made.unwrap();
    assert_eq!(made["spec"]["initContainers"][0]["terminationMessagePolicy"], "File");
    assert_eq!(made["spec"]["initContainers"][0]["resources"]["limits"]["cpu"], "1", "and what the namespace says");

    let shown = &asked[0].request;
    assert_eq!((&shown["operation"], &shown["name"]), (&json!("CREATE"), &json!("web")));
    assert_eq!(shown["kind"], json!({"group": "", "version": "v1", "kind": "Pod"}));
    assert_eq!(shown["object"]["spec"]["restartPolicy"], "Always", "defaults come first");
    assert_eq!(shown["options"]["fieldManager"], "test");
    assert_eq!(shown["userInfo"]["username"], "tester");
}

/// As Gatekeeper answers, which reads the namespace of each object from the API.
fn needs_stored_namespace(call: &AdmissionCall) -> AdmissionResult {
    if call.request["kind"]["kind"] == "Namespace" {
        return allowed();
    }
    Ok(AdmissionResponse { status: Some(json!({"message": "no such namespace"})), ..AdmissionResponse::default() })
}

fn has_default_account(fixture: &Fixture, namespace: &str) -> bool {
    fixture.view.object(&Key::new(SERVICE_ACCOUNTS, namespace, "default")).is_some()
}

#[test]
fn a_namespace_is_created_whatever_webhooks_say_of_its_account() {
    let namespace = |name: &str| create("namespaces", json!({"metadata": {"name": name}}));
    for kind in [MUTATING, VALIDATING] {
        let mut fixture = Fixture::new();
        let hook = webhook("all", "serviceaccounts", &["CREATE"], json!({}));
        fixture.create(kind, configuration("c", json!([hook]))).unwrap();

        carry_out(&mut fixture, namespace("allowed"), |_| allowed()).0.unwrap();
        assert!(has_default_account(&fixture, "allowed"));
        carry_out(&mut fixture, namespace("denied"), needs_stored_namespace).0.unwrap();
        assert!(!has_default_account(&fixture, "denied"));
        carry_out(&mut fixture, namespace("unanswered"), |_| Err("no connection".to_owned())).0.unwrap();
        assert!(!has_default_account(&fixture, "unanswered"));
    }
}

#[test]
fn a_denial_in_a_namespace_of_the_same_transaction_names_the_cure() {
    let mut fixture = Fixture::new();
    fixture.create(MUTATING, configuration("m", json!([webhook("all", "*", &["CREATE"], json!({}))]))).unwrap();
    let map = json!({"metadata": {"name": "c"}});
    for (plural, object, namespace, has_cure) in [
        ("configmaps", map.clone(), "shop", true),
        ("pods", pod("web"), "shop", true),
        ("configmaps", map, "default", false),
    ] {
        let mut requests = vec![create("namespaces", json!({"metadata": {"name": "shop"}})), create(plural, object)];
        requests[1].target.namespace = namespace.into();
        for request in &mut requests {
            request.options.purpose = Some(TxnPurpose::Apply("app".into()));
        }
        let refusal = carry_out_all(&mut fixture, requests, needs_stored_namespace).0.unwrap_err();
        assert_eq!(refusal.contains("`copepod create namespace"), has_cure, "{refusal}");
    }
}

#[test]
fn who_validates_sees_what_will_be() {
    let mut fixture = Fixture::new();
    let hook = webhook("see", "configmaps", &["*"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    let object = json!({"metadata": {"generateName": "c-"}, "data": {"a": "1"}});
    let (made, asked) = carry_out(&mut fixture, create("configmaps", object), |_| allowed());
    let made = made.unwrap();
    assert_eq!(asked.len(), 1);
    for field in ["uid", "name", "creationTimestamp"] {
        assert_eq!(asked[0].request["object"]["metadata"][field], made["metadata"][field], "{field}");
    }

    let name = made["metadata"]["name"].as_str().unwrap();
    let target = format!("configmaps/{name}");
    let merge = request(&target, RequestAction::Patch { patch: Patch::Merge(json!({"data": {"a": "2"}})) });
    let (_, asked) = carry_out(&mut fixture, merge, |_| allowed());
    assert_eq!(asked[0].request["operation"], "UPDATE");
    assert_eq!(asked[0].request["oldObject"]["data"]["a"], "1");

    let delete = request(&target, RequestAction::Delete { options: DeleteOptions::default() });
    let (refused, asked) = carry_out(&mut fixture, delete, |_| {
        Ok(AdmissionResponse {
            status: Some(json!({"message": "still used", "code": 409})),
            ..AdmissionResponse::default()
        })
    });
    assert_eq!(refused.unwrap_err(), "409 admission webhook \"see.example.com\" denied the request: still used");
    assert_eq!((&asked[0].request["object"], &asked[0].request["operation"]), (&Value::Null, &json!("DELETE")));
    assert_eq!(asked[0].request["oldObject"]["data"]["a"], "2");
}

#[test]
fn refusals_say_at_least_that_they_are_refusals() {
    let mut fixture = Fixture::new();
    let hook = webhook("no", "pods", &["CREATE"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    for (status, message) in [
        (None, "400 admission webhook \"no.example.com\" denied the request without explanation"),
        (
            Some(json!({"reason": "Busy", "code": 200})),
            "400 admission webhook \"no.example.com\" denied the request: Busy",
        ),
    ] {
        let verdict = AdmissionResponse { status, ..AdmissionResponse::default() };
        let (refused, _) = carry_out(&mut fixture, create("pods", pod("p")), |_| Ok(verdict.clone()));
        assert_eq!(refused.unwrap_err(), message);
    }
}

#[test]
fn no_answer_counts_as_the_policy_says() {
    for (policy, refused) in [
        ("Fail", Some("500 Internal error occurred: failed calling webhook \"dead.example.com\": deadline exceeded")),
        ("Ignore", None),
    ] {
        let mut fixture = Fixture::new();
        let hook = webhook("dead", "pods", &["CREATE"], json!({"failurePolicy": policy}));
        fixture.create(MUTATING, configuration("m", json!([hook]))).unwrap();
        let silent = |_: &AdmissionCall| Err("deadline exceeded".to_owned());
        let (outcome, _) = carry_out(&mut fixture, create("pods", pod("p")), silent);
        assert_eq!(outcome.err().as_deref(), refused);
    }
}

#[test]
fn they_change_the_object_in_the_order_of_their_names_and_once_more_where_wanted() {
    let mut fixture = Fixture::new();
    let again = webhook("first", "configmaps", &["CREATE"], json!({"reinvocationPolicy": "IfNeeded"}));
    fixture.create(MUTATING, configuration("a", json!([again]))).unwrap();
    let second = webhook("second", "configmaps", &["CREATE"], json!({}));
    fixture.create(MUTATING, configuration("b", json!([second]))).unwrap();
    let answer = |question: &AdmissionCall| {
        let data = &question.request["object"]["data"];
        let field = if question.webhook.starts_with("second") { "second" } else { "first" };
        let seen = data.as_object().map_or(0, serde_json::Map::len);
        patched(json!([{"op": "add", "path": format!("/data/{field}"), "value": seen.to_string()}]))
    };
    let object = json!({"metadata": {"name": "c"}, "data": {"own": ""}});
    let (made, asked) = carry_out(&mut fixture, create("configmaps", object), answer);
    assert_eq!(made.unwrap()["data"], json!({"own": "", "first": "3", "second": "2"}));
    let asked: Vec<&str> = asked.iter().map(|question| &*question.webhook).collect();
    assert_eq!(asked, ["first.example.com", "second.example.com", "first.example.com"]);
}

#[test]
fn selectors_rules_and_versions_say_who_is_asked() {
    let exempt = json!({"objectSelector": {"matchLabels": {"app": "other"}}});
    let elsewhere = json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}});
    for (resource, operations, more, asked) in [
        ("pods", ["CREATE"], json!({}), true),
        ("*", ["*"], json!({}), true),
        ("*/*", ["CREATE"], json!({}), true),
        ("pods", ["UPDATE"], json!({}), false),
        ("pods/status", ["CREATE"], json!({}), false),
        ("pods/*", ["CREATE"], json!({}), true),
        ("services", ["CREATE"], json!({}), false),
        ("pods", ["CREATE"], exempt, false),
        ("pods", ["CREATE"], elsewhere, false),
    ] {
        let mut fixture = Fixture::new();
        let hook = webhook("h", resource, &operations, more);
        fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
        let (made, questions) = carry_out(&mut fixture, create("pods", pod("p")), |_| allowed());
        made.unwrap();
        assert_eq!(!questions.is_empty(), asked, "{resource} {operations:?}");
    }
}

#[test]
fn another_version_of_a_kind_is_shown_as_the_webhook_knows_it() {
    for (policy, asked) in [("Equivalent", 1), ("Exact", 0)] {
        let mut fixture = Fixture::new();
        let rules = json!([{
            "apiGroups": ["autoscaling"], "apiVersions": ["v1"], "resources": ["horizontalpodautoscalers"], "operations": ["*"],
        }]);
        let hook = webhook("h", "", &[], json!({"rules": rules, "matchPolicy": policy}));
        fixture.create(MUTATING, configuration("m", json!([hook]))).unwrap();
        let object = json!({"metadata": {"name": "h"}, "spec": {
            "maxReplicas": 3, "scaleTargetRef": {"kind": "Deployment", "name": "d", "apiVersion": "apps/v1"},
            "metrics": [{"type": "Resource", "resource": {
                "name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}],
        }});
        let mut sent = create("horizontalpodautoscalers", object);
        sent.target.version = "v2".into();
        let patch = json!([{"op": "replace", "path": "/spec/targetCPUUtilizationPercentage", "value": 70}]);
        let (made, questions) = carry_out(&mut fixture, sent, |_| patched(patch.clone()));
        let made = made.unwrap();
        assert_eq!(questions.len(), asked);
        assert_eq!(made["apiVersion"], "autoscaling/v2");
        let wanted = if asked == 1 { 70 } else { 50 };
        assert_eq!(made["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], wanted);
        if let Some(question) = questions.first() {
            assert_eq!(question.request["kind"]["version"], "v1");
            assert_eq!(question.request["requestKind"]["version"], "v2");
            assert_eq!(question.request["object"]["spec"]["targetCPUUtilizationPercentage"], 50);
        }
    }
}

#[test]
fn a_scale_is_asked_about_as_a_scale() {
    let mut fixture = Fixture::new();
    fixture.create("deployments", deployment("d")).unwrap();
    let hook = webhook("h", "*/*", &["UPDATE"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    let merge = RequestAction::Patch { patch: Patch::Merge(json!({"spec": {"replicas": 4}})) };
    let (scaled, asked) = carry_out(&mut fixture, request("deployments/d/scale", merge), |_| allowed());
    assert_eq!(scaled.unwrap()["spec"]["replicas"], 4);
    assert_eq!(asked.len(), 1);
    assert_eq!(asked[0].request["kind"], json!({"group": "autoscaling", "version": "v1", "kind": "Scale"}));
    assert_eq!(asked[0].request["subResource"], "scale");
    assert_eq!(asked[0].request["oldObject"]["spec"]["replicas"], 1);
}

#[test]
fn subresources_of_their_own_meaning_are_asked_about_as_what_is_sent() {
    let mut fixture = Fixture::new();
    fixture.create("pods", pod("p")).unwrap();
    fixture.create("nodes", json!({"metadata": {"name": "n1"}})).unwrap();
    let hook = webhook("h", "pods/binding", &["CREATE"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    let object = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n1"}});
    let refuse = |_: &AdmissionCall| Ok(AdmissionResponse::default());
    let (refused, asked) = carry_out(&mut fixture, create("pods/p/binding", object.clone()), refuse);
    assert!(refused.unwrap_err().contains("denied the request without explanation"));
    assert_eq!(asked[0].request["kind"]["kind"], "Binding");
    assert_eq!(asked[0].request["object"]["target"]["name"], "n1");
    let (bound, _) = carry_out(&mut fixture, create("pods/p/binding", object), |_| allowed());
    bound.unwrap();
}

#[test]
fn no_webhook_keeps_the_leader_from_recording_alerts() {
    let mut fixture = Fixture::new();
    let hook = webhook("h", "configmaps", &["*"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();

    for (user, namespace, is_stored) in
        [("admin", "kube-system", false), ("system:alerts", "default", false), ("system:alerts", "kube-system", true)]
    {
        let mut write = create("configmaps", json!({"metadata": {"name": "copepod-alerts"}}));
        write.user = copepod_api::User::system(user);
        write.target.namespace = namespace.into();

        let (stored, asked) = carry_out(&mut fixture, write, |_| Err("dead".to_owned()));
        assert_eq!((stored.is_ok(), asked.is_empty()), (is_stored, is_stored), "{user} in {namespace}: {stored:?}");
    }
}

#[test]
fn the_configurations_themselves_are_nobodys_to_refuse() {
    let mut fixture = Fixture::new();
    let hook = webhook("h", "*", &["*"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook.clone()]))).unwrap();
    fixture.create(MUTATING, configuration("m", json!([hook]))).unwrap();
    for target in [format!("{VALIDATING}/v"), format!("{MUTATING}/m")] {
        let delete = request(&target, RequestAction::Delete { options: DeleteOptions::default() });
        let (gone, asked) = carry_out(&mut fixture, delete, |_| Err("dead".to_owned()));
        assert!(gone.is_ok() && asked.is_empty());
    }
}

#[test]
fn a_question_is_asked_again_where_the_object_is_another_meanwhile() {
    let mut fixture = Fixture::new();
    fixture.create("configmaps", json!({"metadata": {"name": "c"}, "data": {"a": "1"}})).unwrap();
    let hook = webhook("h", "configmaps", &["UPDATE"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    let merge = [request("configmaps/c", RequestAction::Patch { patch: Patch::Merge(json!({"data": {"b": "1"}})) })];
    let ask = |fixture: &Fixture, known| {
        transact_with_answers(
            &fixture.view,
            &mut merge.clone(),
            &mut TxnEnv { now: fixture.now, dice: &mut || 4 },
            known,
        )
    };
    let Err(TransactError::PendingCalls { mut answers, mut pending }) = ask(&fixture, WebhookAnswers::default()) else {
        panic!("nobody was asked");
    };
    answers.answer(pending.questions.remove(0), allowed());
    assert!(ask(&fixture, answers.clone()).is_ok());

    let delete =
        request("validatingwebhookconfigurations/v", RequestAction::Delete { options: DeleteOptions::default() });
    fixture.one(delete).unwrap();
    fixture.merge("configmaps/c", json!({"data": {"a": "2"}})).unwrap();
    let hook = webhook("h", "configmaps", &["UPDATE"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    let Err(TransactError::PendingCalls { pending, .. }) = ask(&fixture, answers) else {
        panic!("nobody was asked again")
    };
    assert_eq!(pending.questions[0].request["oldObject"]["data"]["a"], "2");
}

#[test]
fn warnings_reach_the_client() {
    let mut fixture = Fixture::new();
    let hook = webhook("h", "pods", &["CREATE"], json!({}));
    fixture.create(VALIDATING, configuration("v", json!([hook]))).unwrap();
    let verdict =
        AdmissionResponse { allowed: true, warnings: vec!["old image".to_owned()], ..AdmissionResponse::default() };
    let (made, _) = carry_out(&mut fixture, create("pods", pod("p")), |_| Ok(verdict.clone()));
    assert_eq!(made.unwrap()["warnings"], json!(["old image"]));
}

//! Expensive steps run beside the line of writes, and lead to the same result there.

use copepod_api::{Patch, Request, RequestAction, RequestTarget, Resource, Status};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, request};
use crate::{LineOutcome, TransactError, TxnEnv, WebhookAnswers, transact_in_line};

/// Costs about the square of the number of keys.
const SQUARE: &str = "object.data.all(k, object.data.all(l, k != l + 'x'))";

/// Decides as a leader does; `meanwhile` happens during the first deferral. Returns the reply with its warnings, and the
/// number of deferrals.
fn decide(
    fixture: &mut Fixture,
    request: Request,
    meanwhile: impl FnOnce(&mut Fixture),
) -> (Result<(Value, Vec<String>), Status>, usize) {
    let (mut requests, mut answers, mut meanwhile) = ([request], WebhookAnswers::default(), Some(meanwhile));
    let mut drawn = 0;
    let mut dice = || {
        drawn += 1;
        drawn
    };
    let mut env = TxnEnv { now: fixture.now, dice: &mut dice };
    for n_deferred in 0..4 {
        match transact_in_line(&fixture.view, &mut requests, &mut env, answers) {
            LineOutcome::Deferred(work) => answers = work.run(&mut requests, &mut env),
            LineOutcome::Done(Ok(done)) => {
                return (Ok((body(&done.replies[0]), done.replies[0].warnings.clone())), n_deferred);
            }
            LineOutcome::Done(Err(TransactError::Refused(status))) => return (Err(status), n_deferred),
            LineOutcome::Done(Err(pending)) => panic!("{pending:?}"),
        }
        meanwhile.take().into_iter().for_each(|change| change(fixture));
    }
    panic!("it is deferred again and again");
}

fn config_map(n_keys: usize) -> Value {
    let data: serde_json::Map<_, _> = (0..n_keys).map(|key| (format!("k{key}"), json!(""))).collect();
    json!({"metadata": {"generateName": "c-"}, "data": data})
}

fn create(fixture: &mut Fixture, n_keys: usize) -> (Result<(Value, Vec<String>), Status>, usize) {
    decide(fixture, request("configmaps", RequestAction::Create { object: config_map(n_keys) }), |_| ())
}

/// A cluster with a policy for new ConfigMaps; `kind` is `validating` or `mutating`.
fn with_policy(kind: &str, mut policy: Value, mut binding: Value) -> Fixture {
    let rule = json!({"apiGroups": [""], "apiVersions": ["*"], "resources": ["configmaps"], "operations": ["CREATE"]});
    policy["matchConstraints"] = json!({"resourceRules": [rule]});
    binding["policyName"] = json!("p");
    let mut fixture = Fixture::new();
    fixture.create(&format!("{kind}admissionpolicies"), json!({"metadata": {"name": "p"}, "spec": policy})).unwrap();
    fixture
        .create(&format!("{kind}admissionpolicybindings"), json!({"metadata": {"name": "b"}, "spec": binding}))
        .unwrap();
    fixture
}

#[test]
fn an_expensive_policy_allows_warns_and_denies_as_a_cheap_one_does() {
    let policy = |expression: String, action: &str| {
        // A policy that may fail must not pass for having run out of allowance.
        let spec = json!({"failurePolicy": "Ignore", "validations": [{"expression": expression, "message": "no"}]});
        with_policy("validating", spec, json!({"validationActions": [action]}))
    };
    for (n_keys, n_deferrals) in [(3, 0), (150, 1)] {
        let (allowed, n) = create(&mut policy(SQUARE.to_owned(), "Deny"), n_keys);
        assert_eq!((allowed.unwrap().0["data"].as_object().unwrap().len(), n), (n_keys, n_deferrals));
        let (denied, n) = create(&mut policy(format!("!{SQUARE}"), "Deny"), n_keys);
        assert!(denied.unwrap_err().message().ends_with("denied request: no") && n == n_deferrals);
        let (warned, n) = create(&mut policy(format!("!{SQUARE}"), "Warn"), n_keys);
        assert_eq!((warned.unwrap().1.len(), n), (1, n_deferrals));
    }
}

#[test]
fn an_expensive_mutation_is_kept() {
    let change = json!({"expression": "Object{metadata: Object.metadata{labels: {'seen': 'yes'}}}"});
    let spec = json!({
        "failurePolicy": "Ignore", "reinvocationPolicy": "Never", "matchConditions": [{"name": "c", "expression": SQUARE}],
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": change}],
    });
    let (made, n_deferred) = create(&mut with_policy("mutating", spec, json!({})), 150);
    assert_eq!((&made.unwrap().0["metadata"]["labels"], n_deferred), (&json!({"seen": "yes"}), 1));
}

#[test]
fn a_long_patch_is_applied_again_to_an_object_that_changed_meanwhile() {
    let mut fixture = Fixture::new();
    fixture.create("configmaps", json!({"metadata": {"name": "c"}, "data": {"first": ""}})).unwrap();
    let patch = |n_operations: usize| {
        let add = |key| json!({"op": "add", "path": format!("/data/k{key}"), "value": ""});
        request("configmaps/c", RequestAction::Patch { patch: Patch::Json((0..n_operations).map(add).collect()) })
    };
    assert_eq!(decide(&mut fixture, patch(3), |_| ()).1, 0);
    assert_eq!(decide(&mut fixture, patch(100), |_| ()).1, 1);
    let (patched, n_deferred) = decide(&mut fixture, patch(100), |fixture| {
        fixture.merge("configmaps/c", json!({"data": {"meanwhile": ""}})).unwrap();
    });
    assert_eq!((patched.unwrap().0["data"].as_object().unwrap().len(), n_deferred), (102, 2));
}

#[test]
fn expensive_rules_of_a_definition_still_refuse() {
    let mut fixture = Fixture::new();
    let numbers = json!({"type": "array", "maxItems": 200, "items": {"type": "integer"},
        "x-kubernetes-validations": [{"rule": "self.all(a, self.all(b, a + b < 350))", "message": "too much"}]});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"numbers": numbers}}});
    let definition = json!({"metadata": {"name": "sums.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "sums", "kind": "Sum"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    fixture.create("customresourcedefinitions", definition).unwrap();
    let mut create = |n_numbers: u32| {
        let object = json!({"metadata": {"name": "s"}, "numbers": (0..n_numbers).collect::<Vec<_>>()});
        let request = request("configmaps", RequestAction::Create { object });
        let target = RequestTarget { resource: Resource::new("example.com", "sums"), ..request.target.clone() };
        let (made, n_deferred) = decide(&mut fixture, Request { target, ..request }, |_| ());
        (made.err().map(|status| status.message().ends_with("too much")), n_deferred)
    };
    assert_eq!([create(5), create(170), create(200)], [(None, 0), (None, 1), (Some(true), 1)]);
}

//! Recorded responses of Kubernetes to objects with one odd field; ours must be the same.
//!
//! `recorded/` has creations that a kube-apiserver 1.36.2 has answered. A line that begins with a resource and its
//! version has a valid object. Each line below it has a response, and the differences of the object that was sent: a
//! list of JSON pointers, each with its value, or alone if the field was left out. A response is `ok`, the code of an
//! error, or its causes: reasons and fields, in order and each once. After `ok: ` follows a warning.
//!
//! `v1.34.tsv` has the answers of a kube-apiserver 1.34.3 with the features of 1.36 switched on. There a line may end in
//! `update` or `status`: the valid object is stored, and then replaced by a changed one. After `ok ` follow a pointer
//! into the object that comes back, and its value.
//!
//! Errors in a CRD have the field paths of `v1` here. Kubernetes reports those of its internal form, such as
//! `spec.validation` for `spec.versions[0].schema`.
//!
//! To add a case, write an object of your own, and let `recorded/record` get the answer from a kube-apiserver of the
//! table's version. Do not copy a manifest of another project, or an answer of Copepod.
//!
//! Left out are cases in which Copepod answers differently on purpose; `docs/reference/kubernetes.md` lists them.

use copepod_api::{RequestAction, Status};
use serde_json::{Value, json};

use super::fixture::{Fixture, body, request};
use crate::PreparedTxn;

const RECORDED: &[&str] = &[
    include_str!("recorded/core.tsv"),
    include_str!("recorded/extension.tsv"),
    include_str!("recorded/network.tsv"),
    include_str!("recorded/pods.tsv"),
    include_str!("recorded/storage.tsv"),
    include_str!("recorded/v1.34.tsv"),
    include_str!("recorded/workloads.tsv"),
];

/// Our response. Warnings count only if `expected` has one.
fn answer(result: Result<PreparedTxn, Status>, expected: &str) -> String {
    if let (Ok(done), Some((pointer, _))) =
        (&result, expected.strip_prefix("ok ").and_then(|rest| rest.split_once('=')))
    {
        return format!("ok {pointer}={}", body(&done.replies[0]).pointer(pointer).unwrap_or(&Value::Null));
    }
    let refusal = match (result, expected.strip_prefix("ok: ")) {
        (Err(refusal), _) => refusal,
        (Ok(_), None) => return "ok".to_owned(),
        (Ok(done), Some(told)) if done.replies[0].warnings.iter().any(|own| own == told) => return expected.to_owned(),
        (Ok(done), Some(_)) => return format!("ok: {}", done.replies[0].warnings.join("; ")),
    };
    if refusal.code() != 422 {
        return refusal.code().to_string();
    }
    let causes = refusal.details().and_then(|details| details.causes.clone()).unwrap_or_default();
    let mut causes: Vec<String> = causes
        .into_iter()
        .map(|cause| {
            let reason = cause.reason.unwrap_or_default();
            format!("{} {}", reason.strip_prefix("FieldValue").unwrap_or(&reason), cause.field.unwrap_or_default())
        })
        .collect();
    causes.sort();
    causes.dedup();
    causes.join("; ")
}

/// `object` with the changes in a line of the table.
fn changed(object: &Value, changes: &str) -> Value {
    let mut object = object.clone();
    let changes: Vec<Vec<Value>> = serde_json::from_str(changes).expect("a list of changes");
    for change in changes {
        let pointer = change[0].as_str().expect("a pointer");
        let Some((parent, field)) = pointer.rsplit_once('/') else {
            object = change[1].clone();
            continue;
        };
        let field = field.replace("~1", "/").replace("~0", "~");
        let parent = object.pointer_mut(parent).unwrap_or_else(|| panic!("nothing at {parent}"));
        match (parent, change.get(1)) {
            (Value::Array(items), Some(value)) => items[field.parse::<usize>().expect("an index")] = value.clone(),
            (Value::Object(fields), Some(value)) => drop(fields.insert(field, value.clone())),
            (Value::Object(fields), None) => drop(fields.remove(&field)),
            (other, _) => panic!("{pointer} leads into {other}"),
        }
    }
    object
}

#[test]
fn objects_are_judged_as_kubernetes_judges_them() {
    let mut fixture = Fixture::new();
    let (mut resource, mut good) = (("", ""), Value::Null);
    let (mut wrong, mut count) = (String::new(), 0);
    for line in RECORDED.iter().flat_map(|table| table.lines()) {
        let mut parts = line.split('\t');
        let (first, second) = (parts.next().unwrap_or_default(), parts.next().expect("two columns"));
        if !first.is_empty() {
            resource = first.rsplit_once('/').expect("a version");
            good = serde_json::from_str(second).expect("an object");
            continue;
        }
        let changes = parts.next().expect("changes");
        let sent = |target: &str, action| {
            let mut request = request(target, action);
            request.target.version = resource.1.into();
            request
        };
        let result = match parts.next() {
            None => fixture.decide(&[sent(resource.0, RequestAction::Create { object: changed(&good, changes) })]),
            Some(way) => {
                let mut world = Fixture::new();
                let stored = body(
                    &world
                        .one(sent(resource.0, RequestAction::Create { object: good.clone() }))
                        .expect("a valid object"),
                );
                let name = stored["metadata"]["name"].as_str().expect("a name");
                let target = format!("{}/{name}/{}", resource.0, if way == "status" { way } else { "" });
                world.decide(&[sent(&target, RequestAction::Update { object: changed(&stored, changes) })])
            }
        };
        let ours = answer(result, second);
        if ours != second {
            wrong += &format!(
                "{} {}\n  {changes}\n  Kubernetes: {second}\n  Copepod:    {ours}\n",
                resource.0, good["metadata"]["name"]
            );
        }
        count += 1;
    }
    assert!(wrong.is_empty(), "of {count} answers these differ:\n{wrong}");
}

/// This case is in no table: 1.34.3 accepts the pod, and 1.36.2 gave this answer for the same init container in another Job.
#[test]
fn an_init_container_with_restart_rules_needs_a_restart_policy() {
    let rules = json!([{"action": "x", "exitCodes": {"operator": ""}}]);
    let pod_spec = json!({
        "restartPolicy": "Never",
        "initContainers": [{"name": "extra", "image": "example.org/ledger:1", "restartPolicyRules": rules}],
        "containers": [{"name": "main", "image": "example.org/ledger:1"}],
    });
    let object = json!({"metadata": {"name": "ledger"}, "spec": {"template": {"spec": pod_spec}}});

    let result = Fixture::new().decide(&[request("jobs", RequestAction::Create { object })]);

    let expected = "Required spec.template.spec.initContainers[0].restartPolicy";
    assert_eq!(answer(result, expected), expected);
}

//! Signs approved CertificateSigningRequests whose signer is the cluster itself. Also deletes old requests, whoever
//! signs them.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    DeleteOptions, Key, Plan, Request, RequestAction, Resource, Timestamp, User,
    certificates::{AlternativeName, FORBIDDEN_GROUPS},
    json::set_field,
    k8s_openapi::api::certificates::v1::CertificateSigningRequest,
    time::{SignedDuration, rfc3339},
};
use copepod_identity::{CertificateAuthority, CertificateUsages, NODES_GROUP, VerifiedSigningRequest};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use super::Controller;

pub const CONTROLLER: Controller =
    Controller { name: "csrsigning-controller", wakes, all: |view| view.keys(&REQUESTS), reconcile };

const REQUESTS: Resource = Resource::known("certificates.k8s.io", "certificatesigningrequests");

/// The longest validity. A request for a longer one gets this.
const VALIDITY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// How long a request stays after its end, so that its author can fetch the result.
const ENDED_REQUEST_TTL: SignedDuration = SignedDuration::from_hours(1);

/// How long a request may wait for its approval, and then for its signer.
const PENDING_REQUEST_TTL: SignedDuration = SignedDuration::from_hours(24);

const NODE_USER: &str = "system:node:";

const SERVER_AUTH: &str = "server auth";
const CLIENT_AUTH: &str = "client auth";
const KEY_ENCIPHERMENT: &str = "key encipherment";

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    let is_news = event.kind != WatchEventKind::Deleted && event.object.key.resource == REQUESTS;
    is_news.then(|| event.object.key.clone()).into_iter().collect()
}

fn reconcile(authority: &CertificateAuthority, view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key) else { return plan };
    if object.meta.is_terminating() {
        return plan;
    }
    let user = User::system("system:controller:certificate-controller");
    let mut request = object.to_value();
    let end = end(&request);
    if end.is_some_and(|end| end <= now) {
        // Only at the revision that was read: an approval that comes at the last moment counts.
        let options = DeleteOptions {
            uid: Some(object.meta.uid.clone()),
            revision: Some(object.revision),
            ..DeleteOptions::default()
        };
        plan.push(Request::of::<CertificateSigningRequest>(
            &user,
            "",
            key.name(),
            "",
            RequestAction::Delete { options },
        ));
        return plan;
    }
    plan.requeue_at(end);
    if !is_to_be_signed(&request) {
        return plan;
    }
    match sign_request(authority, &request, now) {
        Ok(None) => return plan,
        Ok(Some(certificate)) => {
            set_field(&mut request, ["status", "certificate"], json!(BASE64_STANDARD.encode(certificate)))
        }
        Err(why) => {
            let at = rfc3339(now);
            let condition = json!({
                "type": "Failed", "status": "True", "reason": "SignerValidationFailure", "message": why,
                "lastUpdateTime": at, "lastTransitionTime": at,
            });
            match request.pointer_mut("/status/conditions").and_then(Value::as_array_mut) {
                Some(conditions) => conditions.push(condition),
                None => set_field(&mut request, ["status", "conditions"], json!([condition])),
            }
        }
    }
    let action = RequestAction::Update { object: request };
    plan.push(Request::of::<CertificateSigningRequest>(&user, "", key.name(), "status", action));
    plan
}

fn condition<'a>(request: &'a Value, wanted: &str) -> Option<&'a Value> {
    request["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == wanted)
}

fn is_issued(request: &Value) -> bool {
    request["status"]["certificate"].as_str().is_some_and(|certificate| !certificate.is_empty())
}

fn is_to_be_signed(request: &Value) -> bool {
    let has = |wanted: &str| condition(request, wanted).is_some();
    has("Approved") && !has("Denied") && !has("Failed") && !is_issued(request)
}

/// When a request is deleted.
fn end(request: &Value) -> Option<Timestamp> {
    let time = |value: &Value| value.as_str()?.parse::<Timestamp>().ok();
    let since = |wanted: &str| condition(request, wanted).and_then(|condition| time(&condition["lastUpdateTime"]));
    let (since, stays) = match since("Denied").or_else(|| since("Failed")) {
        Some(ended) => (ended, ENDED_REQUEST_TTL),
        None => match since("Approved") {
            Some(approved) => (approved, if is_issued(request) { ENDED_REQUEST_TTL } else { PENDING_REQUEST_TTL }),
            None => (time(&request["metadata"]["creationTimestamp"])?, PENDING_REQUEST_TTL),
        },
    };
    since.checked_add(stays).ok()
}

/// The certificate; `None` if it is another signer's; or why the request is refused.
fn sign_request(authority: &CertificateAuthority, request: &Value, now: Timestamp) -> Result<Option<String>, String> {
    let spec = &request["spec"];
    let signer = spec["signerName"].as_str().unwrap_or_default();
    let Some(signer) = signer.strip_prefix("kubernetes.io/") else { return Ok(None) };
    let requested_usages: Vec<&str> =
        spec["usages"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let pem = BASE64_STANDARD.decode(spec["request"].as_str().unwrap_or_default()).unwrap_or_default();
    let pem = String::from_utf8(pem).map_err(|_| "the request is not valid PEM".to_owned())?;
    let wanted = VerifiedSigningRequest::read(&pem).map_err(|error| error.to_string())?;
    let usages = match signer {
        "kube-apiserver-client" => {
            if let Some(group) = wanted.organizations().into_iter().find(|group| FORBIDDEN_GROUPS.contains(group)) {
                return Err(format!("the group {group:?} cannot be requested in a CSR"));
            }
            check_usages(&requested_usages, CLIENT_AUTH)?
        }
        "kube-apiserver-client-kubelet" => {
            check_node_subject(&wanted)?;
            if !wanted.names().is_empty() {
                return Err("a node's client certificate may not have subject alternative names".to_owned());
            }
            check_usages(&requested_usages, CLIENT_AUTH)?
        }
        "kubelet-serving" => {
            check_node_subject(&wanted)?;
            if wanted.names().is_empty() {
                return Err("at least one DNS name or IP address is required".to_owned());
            }
            let is_of_host =
                |name: &AlternativeName| matches!(name, AlternativeName::Dns(_) | AlternativeName::Address(_));
            if !wanted.names().iter().all(is_of_host) {
                return Err("only DNS names and IP addresses may be subject alternative names".to_owned());
            }
            check_usages(&requested_usages, SERVER_AUTH)?
        }
        _ => return Ok(None),
    };
    let seconds = spec["expirationSeconds"].as_u64().map_or(VALIDITY_MAX, Duration::from_secs);
    let certificate = authority.sign_verified(&wanted, usages, now, seconds.min(VALIDITY_MAX));
    certificate.map(Some).map_err(|error| error.to_string())
}

/// Checks the requested usages: the signer's own is needed, and others are allowed only if they belong to it.
fn check_usages(requested: &[&str], needed: &str) -> Result<CertificateUsages, String> {
    if !requested.contains(&needed) {
        return Err(format!("the usage {needed:?} is missing"));
    }
    let belongs = |usage: &str| [needed, "digital signature", KEY_ENCIPHERMENT].contains(&usage);
    match requested.iter().find(|usage| !belongs(usage)) {
        Some(other) => Err(format!("this signer does not allow the usage {other:?}")),
        None => Ok(CertificateUsages {
            server: needed == SERVER_AUTH,
            client: needed == CLIENT_AUTH,
            encipherment: requested.contains(&KEY_ENCIPHERMENT),
        }),
    }
}

fn check_node_subject(wanted: &VerifiedSigningRequest) -> Result<(), String> {
    if wanted.organizations() != [NODES_GROUP] {
        return Err(format!("the organization must be exactly {NODES_GROUP:?}"));
    }
    match wanted.common_name().starts_with(NODE_USER) {
        true => Ok(()),
        false => Err(format!("the common name must begin with {NODE_USER:?}")),
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, Txn};
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn request(signer: &str, group: &str, names: &[&str], usages: &[&str]) -> Value {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "system:node:n1");
        // A name has one value of each type; a second group is given by the number of the same type.
        let mut groups = group.split('+');
        params.distinguished_name.push(DnType::OrganizationName, groups.next().unwrap_or_default());
        for other in groups {
            params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 10]), other);
        }
        let pem = params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
        json!({"spec": {"signerName": signer, "request": BASE64_STANDARD.encode(pem), "usages": usages}})
    }

    #[test]
    fn each_signer_signs_what_it_is_for() {
        let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
        let client = &["digital signature", "client auth"][..];
        let server = &["digital signature", "server auth"][..];
        let cases = [
            ("kubernetes.io/kube-apiserver-client", "team", &[][..], client, "signed"),
            ("kubernetes.io/kube-apiserver-client", "dev+ops", &[], client, "signed"),
            ("kubernetes.io/kube-apiserver-client", "dev+system:masters", &[], client, "cannot be requested"),
            ("kubernetes.io/kube-apiserver-client", "system:masters", &[], client, "cannot be requested"),
            ("kubernetes.io/kube-apiserver-client", "system:servers", &[], client, "cannot be requested"),
            ("kubernetes.io/kube-apiserver-client", "team", &[], server, "\"client auth\" is missing"),
            ("kubernetes.io/kube-apiserver-client-kubelet", "system:nodes", &[], client, "signed"),
            ("kubernetes.io/kube-apiserver-client-kubelet", "team", &[], client, "organization must be"),
            ("kubernetes.io/kube-apiserver-client-kubelet", "system:nodes", &["n1"], client, "may not have"),
            ("kubernetes.io/kubelet-serving", "system:nodes", &["n1"], server, "signed"),
            ("kubernetes.io/kubelet-serving", "system:nodes", &[], server, "at least one DNS name"),
            ("kubernetes.io/kubelet-serving", "system:nodes", &["n1"], client, "\"server auth\" is missing"),
            ("example.com/own", "team", &[], client, "nobody"),
        ];
        for (signer, group, names, usages, expected) in cases {
            let found = match sign_request(&authority, &request(signer, group, names, usages), Timestamp::now()) {
                Ok(Some(_)) => "signed".to_owned(),
                Ok(None) => "nobody".to_owned(),
                Err(why) => why,
            };
            assert!(found.contains(expected), "{signer} {group}: {found}");
        }
    }

    #[test]
    fn requests_are_forgotten_an_hour_after_their_end_or_after_a_day() {
        let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
        let key = Key::new(REQUESTS, "", "r");
        let decided = |type_: &str, certificate: &str| {
            let condition = json!({"type": type_, "status": "True", "lastUpdateTime": "2026-11-23T20:00:00Z"});
            json!({"conditions": [condition], "certificate": certificate})
        };
        for (status, end) in [
            (json!({}), "2026-11-24T10:00:00Z"),
            (decided("Approved", ""), "2026-11-24T20:00:00Z"),
            (decided("Approved", "eA=="), "2026-11-23T21:00:00Z"),
            (decided("Denied", ""), "2026-11-23T21:00:00Z"),
            (decided("Failed", ""), "2026-11-23T21:00:00Z"),
        ] {
            let object = json!({
                "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
                "metadata": {"name": "r", "uid": "u", "creationTimestamp": "2026-11-23T10:00:00Z"},
                "spec": {"signerName": "example.com/own"}, "status": status,
            });
            let put = Op::Put { key: key.clone(), body: EncodedObject::encode(&object), expect: Precondition::Any };
            let (view, _) = View::default().apply(&Txn { ops: vec![put] }, Timestamp::UNIX_EPOCH).unwrap();
            let end: Timestamp = end.parse().unwrap();
            let before = reconcile(&authority, &view, &key, end - SignedDuration::from_secs(1));
            assert_eq!((before.requests.len(), before.requeue_at), (0, Some(end)), "{object}");
            let last = reconcile(&authority, &view, &key, end);
            assert!(matches!(&last.requests[..], [Request { action: RequestAction::Delete { .. }, .. }]), "{object}");
        }
    }

    #[test]
    fn only_what_was_approved_is_signed() {
        let with = |types: &[&str]| {
            let conditions: Vec<Value> = types.iter().map(|type_| json!({ "type": type_ })).collect();
            is_to_be_signed(&json!({"status": {"conditions": conditions}}))
        };
        assert!(with(&["Approved"]));
        assert!(!with(&[]) && !with(&["Denied"]) && !with(&["Approved", "Failed"]));
        let issued = json!({"status": {"conditions": [{"type": "Approved"}], "certificate": "x"}});
        assert!(!is_to_be_signed(&issued));
    }
}

//! CertificateSigningRequests: `certificates.k8s.io/v1`.
//!
//! Three parties write three parts of the object: the requester the spec, the approver the approval conditions, the
//! signer the certificate. Each subresource changes its own part and nothing else.

use copepod_access::{AccessRequest, RbacIndex, RequestAttributes, permissions::ExtraPermission};
use copepod_api::{
    CollectMap, Request, Status, StatusResult, Subresource,
    certificates::{FORBIDDEN_GROUPS, ORGANIZATION, SigningRequest, check_der, pem},
    time,
    validation::{field::FieldErrors, names},
};
use k8s_openapi::{ByteString, api::certificates::v1::CertificateSigningRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind},
    json::{self, at, list_at, text_at},
    validation::field_checks::{LocatedValue, each_with_path, immutable},
    write_txn::WriteTxn,
};

const GROUP: &str = "certificates.k8s.io";

const COLUMNS: &[TableColumn] = &[
    NAME,
    AGE,
    column("SignerName", "string", "The requested signer."),
    column("Requestor", "string", "The user who made the request."),
    column("RequestedDuration", "string", "The requested validity period."),
    column("Condition", "string", "The status of the request."),
];

const APPROVAL: Subresource = Subresource::fields("approval", &["get", "patch", "update"]);

/// The shortest `expirationSeconds`: no client renews its certificate more often than this.
const DURATION_MIN_SECONDS: i64 = 600;

/// Conditions that only approvers may write, through the subresource `approval`.
const APPROVALS: [&str; 2] = ["Approved", "Denied"];

const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![KindEntry::new(
        kind::<CertificateSigningRequest>(&[APPROVAL, STATUS]),
        Strategy {
            prepare: note_requester,
            authorize: |txn, request, new, old| match old {
                Some(old) => {
                    approvals_stay(request, new, old)?;
                    may_decide(txn, request, new, old)
                }
                None => may_be_asked(request, new),
            },
            validate,
            validate_update: |new, old, errors| {
                immutable(new, old, &["spec"], errors);
            },
            validate_status: |new, old, errors| {
                conditions(new, errors);
                if !text_at(old, "status.certificate").is_empty() {
                    immutable(new, old, &["status.certificate"], errors);
                } else if let Err(why) = certificates(at(new, "status.certificate")) {
                    errors.invalid("status.certificate", "<certificate data>", &why);
                }
                decisions_stay(new, old, errors);
            },
            parts: &[("approval", "conditions")],
            columns: COLUMNS,
            cells: |object, now| {
                let request = object.value();
                let duration = at(request, "spec.expirationSeconds").as_i64();
                let duration = duration.map_or_else(|| "<none>".to_owned(), time::format_seconds);
                vec![
                    entry::name(object),
                    entry::age(object, now),
                    json!(text_at(request, "spec.signerName")),
                    json!(text_at(request, "spec.username")),
                    json!(duration),
                    json!(state(request)),
                ]
            },
            fields: &[("spec.signerName", |request| entry::field_text(request, "spec.signerName"))],
            name_rule: names::dns_subdomain,
            ..Strategy::DEFAULT
        },
    )]
}

/// Records the requester, from the connection and not from what the object says, and the time of new conditions that
/// lack one.
fn note_requester(txn: &WriteTxn<'_>, request: &Request, object: &mut Value) {
    let now = time::rfc3339(txn.now);
    match &*request.target.subresource {
        "" => {
            let Some(spec) = json::object(object, "spec") else { return };
            let user = &request.user;
            json::set(spec, "username", &*user.name);
            json::set(spec, "groups", user.groups.iter().map(|group| json!(&**group)).collect::<Vec<_>>());
            match &user.uid {
                Some(uid) => json::set(spec, "uid", &**uid),
                None => json::remove(spec, "uid"),
            }
            let extra: serde_json::Map<String, Value> =
                user.extra.iter().map(|(key, values)| (key.to_string(), json!(values))).collect_map();
            if extra.is_empty() {
                json::remove(spec, "extra");
            } else {
                json::set(spec, "extra", extra);
            }
            if list_at(spec, "usages").is_empty() {
                json::set(spec, "usages", json!(["digital signature", "key encipherment"]));
            }
        }
        part => {
            let known = txn.get(&request.target.resource, "", &request.target.name).map(|known| known.uncached());
            let known = known.as_ref().map_or(&[][..], |known| list_at(known.value(), "status.conditions"));
            let Some(status) = object.get_mut("status") else { return };
            for condition in json::each(status, "conditions") {
                json::default(condition, "status", "True");
                let before = known.iter().find(|before| before["type"] == condition["type"]);
                if let Some(before) = before
                    && part == "status"
                    && APPROVALS.contains(&text_at(condition, "type"))
                {
                    // Signers send the approvals back with the rest of the status, and cannot change them.
                    condition.clone_from(before);
                    continue;
                }
                let since = before.filter(|before| before["status"] == condition["status"]);
                let since = since.map_or("", |before| text_at(before, "lastTransitionTime"));
                let since = if since.is_empty() { &*now } else { since };
                json::default(condition, "lastTransitionTime", since);
                json::default(condition, "lastUpdateTime", &*now);
            }
        }
    }
}

/// Rejects requests for groups that may do everything, whoever would approve them.
fn may_be_asked(request: &Request, new: &Value) -> StatusResult<()> {
    const SIGNER: &str = "kubernetes.io/kube-apiserver-client";
    if text_at(new, "spec.signerName") != SIGNER {
        return Ok(());
    }
    // Validation rejects a request that cannot be parsed.
    let Ok(signing_request) = signing_request(new) else { return Ok(()) };
    match signing_request.parts(ORGANIZATION).find(|group| FORBIDDEN_GROUPS.contains(group)) {
        Some(group) => {
            let why = format!("use of {SIGNER} signer with {group} group is not allowed");
            Err(Status::forbidden(&request.target.resource, text_at(new, "metadata.name"), why))
        }
        None => Ok(()),
    }
}

/// Parses the certificate request in `spec.request`.
fn signing_request(request: &Value) -> Result<SigningRequest, String> {
    let bytes = ByteString::deserialize(at(request, "spec.request")).map_err(|error| error.to_string())?;
    SigningRequest::read(&String::from_utf8_lossy(&bytes.0))
}

/// Approvals may only be written through the subresource `approval`. Otherwise everybody who may write the status could
/// approve.
fn approvals_stay(request: &Request, new: &Value, old: &Value) -> StatusResult<()> {
    if &*request.target.subresource == "approval" {
        return Ok(());
    }
    let mut errors = FieldErrors::default();
    for type_ in APPROVALS {
        if count(new, type_) > count(old, type_) {
            errors.forbidden("status.conditions", &format!("updates may not add a condition of type {type_:?}"));
        }
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid_as(GROUP, "CertificateSigningRequest", &request.target.name, errors)),
    }
}

/// An approver or signer needs permission for the signer that the request names, beside the permission to write the
/// subresource.
fn may_decide(txn: &WriteTxn<'_>, request: &Request, new: &Value, old: &Value) -> StatusResult<()> {
    let is_same = || {
        text_at(old, "status.certificate") == text_at(new, "status.certificate")
            && list_at(old, "status.conditions") == list_at(new, "status.conditions")
    };
    let deed = match &*request.target.subresource {
        "approval" => ExtraPermission::ApproveCertificate,
        "status" if !is_same() => ExtraPermission::SignCertificate,
        _ => return Ok(()),
    };
    let signer = text_at(old, "spec.signerName");
    let index = RbacIndex::of(&txn.view);
    let needed = deed.needs(RequestAttributes {
        group: GROUP,
        resource: "signers",
        name: signer,
        ..RequestAttributes::default()
    });
    let may = |name: &str| index.allows(&request.user, &AccessRequest::Object(RequestAttributes { name, ..needed }));
    // Permission for `example.com/*` covers all signers of that domain.
    let domain = signer.split('/').next().unwrap_or_default();
    if may(signer) || may(&format!("{domain}/*")) {
        return Ok(());
    }
    let why = format!("user not permitted to {} requests with signerName {signer:?}", needed.verb);
    Err(Status::forbidden(&request.target.resource, &request.target.name, why))
}

fn validate(request: &Value, errors: &mut FieldErrors) {
    let spec = LocatedValue { value: at(request, "spec"), path: "spec" };
    if !spec.is_set("request") {
        errors.required("spec.request", "");
    } else if let Err(why) = signing_request(request) {
        errors.invalid("spec.request", "<request data>", &format!("unable to parse csr: {why}"));
    }
    spec.required("signerName", errors);
    let signer = text_at(spec.value, "signerName");
    if !signer.is_empty()
        && !signer.split_once('/').is_some_and(|(domain, path)| domain.contains('.') && !path.is_empty())
    {
        errors.invalid(
            "spec.signerName",
            signer,
            "must be a fully qualified domain and path of the form \"example.com/signer-name\"",
        );
    }
    if !spec.is_set("usages") {
        errors.required("spec.usages", "");
    }
    let mut seen = Vec::new();
    for (path, usage) in each_with_path(request, "spec.usages") {
        let usage = usage.as_str().unwrap_or_default();
        if !USAGES.contains(&usage) {
            errors.not_supported(&path, usage, USAGES);
        }
        if seen.contains(&usage) {
            errors.duplicate(&path, usage);
        }
        seen.push(usage);
    }
    spec.at_least("expirationSeconds", DURATION_MIN_SECONDS, errors);
}

fn conditions(request: &Value, errors: &mut FieldErrors) {
    let has = |wanted: &str| {
        list_at(request, "status.conditions").iter().any(|condition| text_at(condition, "type") == wanted)
    };
    if has("Approved") && has("Denied") {
        errors.invalid("status.conditions", "Denied", "Approved and Denied conditions are mutually exclusive");
    }
    let mut types = Vec::new();
    for (path, condition) in each_with_path(request, "status.conditions") {
        let part = LocatedValue { value: condition, path: &path };
        part.required("type", errors);
        let type_ = text_at(condition, "type");
        if ["Approved", "Denied", "Failed"].contains(&type_) && text_at(condition, "status") != "True" {
            errors.not_supported(part.path_of("status"), text_at(condition, "status"), &["True"]);
        }
        if types.contains(&type_) {
            errors.duplicate(part.path_of("type"), type_);
        }
        types.push(type_);
    }
}

/// Approvals and denials are final.
fn decisions_stay(new: &Value, old: &Value, errors: &mut FieldErrors) {
    for type_ in ["Approved", "Denied", "Failed"] {
        if count(new, type_) < count(old, type_) {
            errors.forbidden("status.conditions", &format!("updates may not remove a condition of type {type_:?}"));
        }
    }
}

fn count(request: &Value, type_: &str) -> usize {
    list_at(request, "status.conditions").iter().filter(|condition| text_at(condition, "type") == type_).count()
}

/// Clients load the certificate as the signer provides it, so it must be PEM with certificates and nothing else.
fn certificates(field: &Value) -> Result<(), String> {
    const CERTIFICATE: &str = "CERTIFICATE";
    if field.as_str().is_none_or(str::is_empty) {
        return Ok(());
    }
    let bytes = ByteString::deserialize(field).map_err(|error| error.to_string())?;
    let blocks = pem::blocks(&String::from_utf8_lossy(&bytes.0))?;
    if blocks.is_empty() {
        return Err(format!("must contain at least one {CERTIFICATE} PEM block"));
    }
    for block in blocks {
        if block.label != CERTIFICATE {
            return Err(format!("only {CERTIFICATE} PEM blocks are allowed, found {:?}", block.label));
        }
        check_der(&block.content)?;
    }
    Ok(())
}

fn state(request: &Value) -> String {
    let types: Vec<&str> =
        list_at(request, "status.conditions").iter().map(|condition| text_at(condition, "type")).collect();
    let mut state = match types.as_slice() {
        types if types.contains(&"Denied") => "Denied".to_owned(),
        types if types.contains(&"Approved") => "Approved".to_owned(),
        _ => "Pending".to_owned(),
    };
    if types.contains(&"Failed") {
        state.push_str(",Failed");
    }
    if !text_at(request, "status.certificate").is_empty() {
        state.push_str(",Issued");
    }
    state
}

//! Decodes what a client sent into an object of a kind: checks its kind, its name and namespace, and its fields.

use std::collections::BTreeSet;

use copepod_api::{
    Kind, Patch, Request, RequestAction, Status, StatusResult, keep_first,
    request::FieldValidation,
    schema::{Schema, SchemaFindings},
    validation::field::FieldErrors,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::StatusCause;
use serde_json::Value;

use crate::{
    KindEntry,
    allowance::Allowance,
    deferred_work::CostlyStep,
    json::{self, find_text, text_at},
    validation::{object_meta, ratcheting, warnings::Warnings},
    write_txn::WriteTxn,
};

/// How many unknown fields an error or the warnings of a request name.
const FINDINGS_SHOWN_MAX: usize = 20;

/// What each value of a CustomResourceDefinition is charged: its patterns and rules are compiled to validate it.
const DEFINITION_COST: u64 = 10;

/// What the client sent, without nulls and unknown fields. Name and namespace are filled in from the request.
pub fn decode_object(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    mut object: Value,
) -> StatusResult<Value> {
    match_request_target(&entry.kind, request, &mut object)?;
    if entry.is_custom() {
        // A required field may be absent if the schema has a default for it.
        entry.schema().fill_defaults(&mut object);
    }
    dedup_owner_references(txn, &mut object);
    let mut findings = check_fields(entry, &mut object, Schema::check);
    let leaves_status = entry.is_custom() && entry.has_status() && request.target.subresource.is_empty();
    if leaves_status && !findings.errors.is_empty() {
        // Clients in Go send an empty status with a new object. It has no effect, so it may lack required fields.
        json::remove(&mut object, "status");
        findings = check_fields(entry, &mut object, Schema::check);
    }
    // An object that is older than a rule of its schema may keep its old errors when something else is changed.
    let findings = match !findings.errors.is_empty() {
        true => {
            ratchet(entry, findings, &object, txn.find(entry, &request.target).ok().as_ref().map(|live| live.value()))
        }
        false => findings,
    };
    apply_field_validation(txn, entry, request, &mut object, findings)?;
    Ok(object)
}

/// Removes owner references that occur twice in identical form.
fn dedup_owner_references(txn: &mut WriteTxn<'_>, object: &mut Value) {
    let owners = json::find_mut(object, "metadata.ownerReferences").and_then(Value::as_array_mut);
    let Some(owners) = owners.filter(|owners| owners.len() > 1) else { return };
    let mut seen = BTreeSet::new();
    let mut again = Vec::new();
    owners.retain(|owner| {
        let is_new = seen.insert(owner.to_string());
        if !is_new {
            again.push(text_at(owner, "uid").to_owned());
        }
        is_new
    });
    if !again.is_empty() {
        txn.warn(format!(
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in 1.20+, and may \
             reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            again.join(", ")
        ));
    }
}

/// Decodes a server-side apply. It has only some of the fields: the merged result must be valid, not the patch.
/// Defaults are not filled in, because the manager would come to own them.
pub fn decode_apply_patch(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    mut object: Value,
) -> StatusResult<Value> {
    match_request_target(&entry.kind, request, &mut object)?;
    let findings = check_fields(entry, &mut object, Schema::check_part);
    apply_field_validation(txn, entry, request, &mut object, findings)?;
    Ok(object)
}

/// Checks a custom resource that results from a server-side apply to `live`, after filling in the defaults of its
/// schema.
pub fn check_merged(entry: &KindEntry, object: &mut Value, live: Option<&Value>) -> StatusResult<()> {
    entry.schema().fill_defaults(object);
    let errors = ratchet(entry, entry.schema().check(object), object, live).errors;
    match errors.is_empty() {
        true => Ok(()),
        false => Err(against_schema(entry, object, errors)),
    }
}

/// Drops the errors that `object` has kept from `live` (ratcheting).
fn ratchet(entry: &KindEntry, mut findings: SchemaFindings, object: &Value, live: Option<&Value>) -> SchemaFindings {
    match live.filter(|_| !findings.errors.is_empty()) {
        Some(live) if entry.is_custom() => {
            findings.errors = ratcheting::ratchet(entry.schema(), (object, live), std::mem::take(&mut findings.errors));
        }
        Some(live) => findings.errors.remove_known(&entry.schema().check(live).errors),
        None => (),
    }
    findings
}

/// Finds schema errors and unknown fields with `check`.
fn check_fields(entry: &KindEntry, object: &mut Value, check: fn(&Schema, &Value) -> SchemaFindings) -> SchemaFindings {
    if !entry.is_custom() {
        entry.schema().fill_nulls(object);
    }
    check(entry.schema(), object)
}

/// Checks that the object has the kind, name and namespace of the request, and fills in what is absent.
fn match_request_target(kind: &Kind, request: &Request, object: &mut Value) -> StatusResult<()> {
    if !object.is_object() {
        return Err(Status::bad_request(format!("the body must be a JSON object of the kind {}", kind.name)));
    }
    for (field, expected) in [("apiVersion", kind.api_version()), ("kind", kind.name.to_string())] {
        match find_text(object, field) {
            None => json::set(object, field, expected),
            Some(found) if found == expected => {}
            // Programs join the empty name of the core group with its version.
            Some("/v1") if expected == "v1" => json::set(object, field, expected),
            Some(found) => {
                let why = format!("the {field} in the data ({found}) does not match the expected {field} ({expected})");
                return Err(if patches_stored(request) {
                    malformed(kind, request, &why)
                } else {
                    Status::bad_request(why)
                });
            }
        }
    }
    let target = &request.target;
    if object.get("metadata").is_some_and(Value::is_null) {
        json::remove(object, "metadata");
    }
    let Some(metadata) = json::object(object, "metadata") else {
        return Err(malformed(kind, request, "metadata: must be an object"));
    };
    for field in ["name", "namespace", "generateName"] {
        if metadata.get(field).is_some_and(|value| !value.is_string() && !value.is_null()) {
            return Err(malformed(kind, request, &format!("metadata.{field}: must be a string")));
        }
    }
    match find_text(metadata, "namespace") {
        // Cluster-scoped objects have no namespace, whatever the client sent.
        Some(_) if !kind.is_namespaced() => json::remove(metadata, "namespace"),
        Some(namespace) if namespace != &*target.namespace => {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        _ if kind.is_namespaced() => json::set(metadata, "namespace", &*target.namespace),
        _ => json::remove(metadata, "namespace"),
    }
    match find_text(metadata, "name") {
        Some(name) if !target.name.is_empty() && name != &*target.name => {
            let url = &target.name;
            Err(Status::bad_request(format!(
                "the name of the object ({name}) does not match the name on the URL ({url})"
            )))
        }
        None if is_of_whole_object(request) => Err(Status::bad_request(format!(
            "the name of the object ({} based on URL) was undeterminable: name must be provided",
            target.name
        ))),
        None if !target.name.is_empty() => {
            json::set(metadata, "name", &*target.name);
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Whether a client of Kubernetes sent the request. Such clients see objects in their Go form. Copepod's own commands
/// and components see them as they are stored.
pub fn is_of_kubernetes_client(request: &Request) -> bool {
    let manager = &request.options.field_manager;
    let is_own = manager.is_empty() || manager.starts_with("copepod") || **manager == *request.user.name;
    !is_own && request.options.purpose.is_none() && !request.user.is_part_of_cluster()
}

/// Gives the object of a subresource such as `scale` its type, if it names none. Evictions of `policy/v1beta1` have the
/// fields of `policy/v1`, and client-go still sends them.
pub fn complete_subresource_type(entry: &KindEntry, request: &mut Request) {
    let own_type = entry.kind.subresource(&request.target.subresource).and_then(|subresource| subresource.kind);
    let (RequestAction::Create { object } | RequestAction::Update { object }) = &mut request.action else { return };
    let Some((group, version, kind)) = own_type else { return };
    if kind == "Eviction" && object["apiVersion"] == "policy/v1beta1" {
        json::remove(object, "apiVersion");
    }
    json::default(
        object,
        "apiVersion",
        if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") },
    );
    json::default(object, "kind", kind);
}

fn is_apply(request: &Request) -> bool {
    matches!(request.action, RequestAction::Patch { patch: Patch::Apply(_) })
}

/// Whether what is decoded is the result of a patch, and not what the client sent.
fn patches_stored(request: &Request) -> bool {
    matches!(request.action, RequestAction::Patch { .. }) && !is_apply(request)
}

/// Whether the request leads to a whole object that replaces a stored one. If that has no name, its metadata were lost.
fn is_of_whole_object(request: &Request) -> bool {
    (matches!(request.action, RequestAction::Update { .. }) || patches_stored(request))
        && request.target.subresource.is_empty()
}

/// Rejects values of the wrong type. Rejects, reports or drops unknown fields, depending on `fieldValidation` of the
/// request.
fn apply_field_validation(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    object: &mut Value,
    findings: SchemaFindings,
) -> StatusResult<()> {
    // The metadata of a custom resource are typed like those of every object.
    let is_of_metadata = |cause: &StatusCause| {
        cause.reason.as_deref() == Some("FieldValueTypeInvalid")
            && cause.field.as_ref().is_some_and(|field| field.starts_with("metadata."))
    };
    let is_malformed = !entry.is_custom() || findings.errors.causes().iter().any(is_of_metadata);
    if is_malformed && !findings.errors.is_empty() {
        return Err(malformed(&entry.kind, request, &join_errors(findings.errors)));
    }
    if !findings.unknown.is_empty() {
        let sentences = keep_first(findings.unknown_sentences(), FINDINGS_SHOWN_MAX);
        match request.options.field_validation {
            FieldValidation::Ignore => {}
            // A manager cannot own a field that does not exist, so a warning is not enough.
            _ if is_apply(request) => return Err(undeclared_fields(entry, request, &findings)),
            FieldValidation::Warn => sentences.into_iter().for_each(|sentence| txn.warn(sentence)),
            FieldValidation::Strict => {
                let meant: Vec<String> = findings
                    .suggestions
                    .iter()
                    .map(|(unknown, meant)| format!("; did you mean {meant:?} where you wrote {unknown:?}?"))
                    .collect();
                let sentence = format!("strict decoding error: {}{}", sentences.join(", "), meant.concat());
                return Err(malformed(&entry.kind, request, &sentence));
            }
        }
        entry.schema().prune(object);
    }
    // After the unknown fields: a misspelt one is often why another is missing.
    if !findings.errors.is_empty() {
        return Err(against_schema(entry, object, findings.errors));
    }
    entry.schema().normalize(object);
    Ok(())
}

/// Cleans up an object that a webhook or policy changed: applies defaults, checks the schema, drops unknown fields.
pub fn normalize(entry: &KindEntry, object: &mut Value, old: Option<&Value>) -> StatusResult<()> {
    entry.apply_defaults(object);
    let findings = check_fields(entry, object, Schema::check);
    let findings = ratchet(entry, findings, object, old.filter(|_| entry.is_custom()));
    if !findings.errors.is_empty() && !entry.is_custom() {
        return Err(Status::internal(join_errors(findings.errors)));
    }
    if !findings.errors.is_empty() {
        let name = text_at(object, "metadata.name");
        return Err(Status::invalid(&entry.kind, name, findings.errors));
    }
    if !findings.unknown.is_empty() {
        entry.schema().prune(object);
    }
    entry.schema().normalize(object);
    Ok(())
}

/// The error for unknown fields in a server-side apply, in Kubernetes' words (KEP-555).
fn undeclared_fields(entry: &KindEntry, request: &Request, findings: &SchemaFindings) -> Status {
    let (kind, target) = (&entry.kind, &request.target);
    let name = if target.namespace.is_empty() {
        format!("/{}", target.name)
    } else {
        format!("{}/{}", target.namespace, target.name)
    };
    let fault = |path: &String| {
        let meant = findings.suggestions.get(path).map(|meant| format!(" (did you mean {meant:?}?)"));
        format!(".{path}: field not declared in schema{}", meant.unwrap_or_default())
    };
    let faults: Vec<String> = findings.unknown.iter().take(FINDINGS_SHOWN_MAX).map(fault).collect();
    let faults = match &faults[..] {
        [one] => one.clone(),
        many => format!("errors:\n  {}", many.join("\n  ")),
    };
    let api_version = kind.api_version();
    let kind = &kind.name;
    Status::bad_request(format!("failed to create typed patch object ({name}; {api_version}, Kind={kind}): {faults}"))
}

pub fn join_errors(errors: FieldErrors) -> String {
    let sentences: Vec<String> = errors
        .into_causes()
        .into_iter()
        .map(|cause| format!("{}: {}", cause.field.unwrap_or_default(), cause.message.unwrap_or_default()))
        .collect();
    sentences.join(", ")
}

/// The error for a body that is JSON, but not an object of this kind.
pub fn decode_error(kind: &Kind, why: &str) -> Status {
    let (version, name) = (&kind.version, &kind.name);
    Status::bad_request(format!("{name} in version \"{version}\" cannot be handled as a {name}: {why}"))
}

/// The same for the body of a request. If that is a patch, the result of applying it cannot be decoded.
fn malformed(kind: &Kind, request: &Request, why: &str) -> Status {
    if !patches_stored(request) {
        return decode_error(kind, why);
    }
    let mut errors = FieldErrors::default();
    errors.add("FieldValueInvalid", "patch", format!("Invalid value: {why}"));
    Status::invalid(kind, &request.target.name, errors)
}

/// The error for a custom resource that does not fit its schema. Its CEL rules rely on the shape that the schema
/// promises, and the client is told if it will hear more from them.
fn against_schema(entry: &KindEntry, object: &Value, mut errors: FieldErrors) -> Status {
    let is_of_shape = |cause: &StatusCause| cause.reason.as_deref() != Some("FieldValueInvalid");
    if errors.causes().iter().any(is_of_shape) && entry.definition().is_some_and(|definition| definition.has_rules()) {
        let why = "some validation rules were not checked because the object was invalid; correct the existing errors \
                   to complete validation";
        errors.invalid("<nil>", Value::Null, why);
    }
    Status::invalid(&entry.kind, text_at(object, "metadata.name"), errors)
}

/// Whether the desired state differs: anything but metadata and status.
pub fn desired_state_differs(new: &Value, old: &Value) -> bool {
    fn wants(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
        let fields = object.as_object().into_iter().flatten();
        fields.filter(|(field, _)| *field != "metadata" && *field != "status")
    }
    !wants(new).eq(wants(old))
}

/// Validates an object and the change from `old` to it.
///
/// What did not change is not validated again. So an object that was stored under older rules can still report its
/// status, lose a finalizer and be deleted; and when something else is changed, its old errors are ignored.
///
/// A change through a field subresource has update rules of its own.
pub fn validate(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &Request,
    object: &Value,
    old: Option<&Value>,
) -> StatusResult<()> {
    let step =
        CostlyStep { name: "validation", target: &request.target, inputs: [object, old.unwrap_or(&Value::Null)] };
    step.run(txn, |txn| check_rules(entry, request, (object, old), &txn.allowance).map(|()| None)).map(drop)
}

/// Adds the errors that `check` finds in an object, but for those that it finds in the old one too.
fn add_new_errors(
    (object, old): (&Value, Option<&Value>),
    errors: &mut FieldErrors,
    check: impl Fn(&Value, &mut FieldErrors),
) {
    let mut found = FieldErrors::default();
    check(object, &mut found);
    if let Some(old) = old.filter(|_| !found.is_empty()) {
        let mut before = FieldErrors::default();
        check(old, &mut before);
        found.remove_known(&before);
    }
    errors.merge(found);
}

fn check_rules(
    entry: &KindEntry,
    request: &Request,
    (object, old): (&Value, Option<&Value>),
    allowance: &Allowance,
) -> StatusResult<()> {
    let field_subresource = entry.field_subresource(&request.target.subresource);
    let mut errors = FieldErrors::default();
    add_new_errors((object, old), &mut errors, |object, errors| {
        object_meta::validate(&entry.kind, entry.is_custom(), entry.strategy.name_rule, object, errors)
    });
    if let Some(old) = old {
        object_meta::validate_update(object, old, &mut errors);
    }
    if old.is_none_or(|old| desired_state_differs(object, old)) {
        if &*entry.kind.group == "apiextensions.k8s.io" && !allowance.spend(DEFINITION_COST * json::n_values(object)) {
            return Ok(());
        }
        let mut found = FieldErrors::default();
        let validate = |object: &Value, errors: &mut FieldErrors| {
            (entry.strategy.validate)(object, errors);
            (entry.strategy.validate_typed)(object, errors)
        };
        validate(object, &mut found).map_err(|why| decode_error(&entry.kind, &why))?;
        if let Some(old) = old.filter(|_| !found.is_empty()) {
            let mut before = FieldErrors::default();
            let _ = validate(old, &mut before);
            found.remove_known(&before);
        }
        errors.merge(found);
        if !request.user.is_part_of_cluster() {
            add_new_errors((object, old), &mut errors, entry.strategy.validate_foreign);
        }
        if old.is_none() {
            (entry.strategy.validate_new)(object, &mut errors);
        }
        if let Some(old) = old {
            field_subresource
                .map_or(entry.strategy.validate_update, |field_subresource| field_subresource.validate_update)(
                object,
                old,
                &mut errors,
            );
        }
    }
    if let Some(old) = old
        && object.get("status") != old.get("status")
    {
        (entry.strategy.validate_status)(object, old, &mut errors);
        if !request.user.is_part_of_cluster() {
            add_new_errors((object, Some(old)), &mut errors, |object, errors| {
                (entry.strategy.validate_foreign_status)(object, old, errors);
            });
        }
    }
    let differs = old.is_none_or(|old| desired_state_differs(object, old) || object.get("status") != old.get("status"));
    if let Some(definition) = entry.definition().filter(|_| differs) {
        add_new_errors((object, old), &mut errors, |object, errors| {
            entry.schema().check_lists(object, errors);
            definition.validate_parts(object, errors);
        });
    }
    // Transition rules hold for every update, but must not keep the cluster from removing a finalizer.
    if (differs || !request.user.is_part_of_cluster()) && errors.is_empty() {
        entry.evaluate_rules((object, old), allowance, &mut errors);
    }
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(&entry.kind, text_at(object, "metadata.name"), errors)),
    }
}

/// Collects the warnings about an accepted object, when it is created and when its desired state changes.
pub fn warn(txn: &mut WriteTxn<'_>, entry: &KindEntry, object: &Value, old: Option<&Value>) {
    let mut warnings = Warnings::default();
    (entry.strategy.warn)(object, old, &mut warnings);
    object_meta::warn(entry.is_custom(), object, old, &mut warnings);
    warnings.into_sentences().into_iter().for_each(|sentence| txn.warn(sentence));
}

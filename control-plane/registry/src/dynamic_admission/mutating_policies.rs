//! MutatingAdmissionPolicy: changes that CEL expressions make to objects.

use std::sync::Arc;

use copepod_api::{
    Object, Resource, StatusResult,
    apply::{self, FieldManager},
    patch,
};
use copepod_cel::{Budget, Type, to_json};
use serde_json::Value;

use super::{
    GROUP,
    attributes::AdmissionAttributes,
    expressions::{self, CompiledExpression, compile},
    policies::{self, AdmissionPolicy, POLICY_COST_MAX, PolicyInvocation},
    validating_policies::refusal,
};
use crate::{
    json::{self, at, list_at, text_at},
    request_object::normalize,
    write_txn::WriteTxn,
};

pub const POLICIES: Resource = Resource::known(GROUP, "mutatingadmissionpolicies");
pub const BINDINGS: Resource = Resource::known(GROUP, "mutatingadmissionpolicybindings");

struct MutatingPolicy {
    policy: AdmissionPolicy,
    is_reinvoked: bool,
    changes: Vec<PolicyMutation>,
}

struct PolicyMutation {
    text: String,
    program: CompiledExpression,
    is_json_patch: bool,
}

impl MutatingPolicy {
    fn of(object: &Object) -> MutatingPolicy {
        let value = object.to_value();
        let (policy, mut declared) = AdmissionPolicy::of(object, &value);
        declared.makes_objects = true;
        let change = |mutation: &Value| {
            let is_json_patch = text_at(mutation, "patchType") == "JSONPatch";
            let text =
                text_at(mutation, if is_json_patch { "jsonPatch.expression" } else { "applyConfiguration.expression" });
            PolicyMutation {
                text: text.to_owned(),
                program: compile(text, &declared, &result_type(is_json_patch)),
                is_json_patch,
            }
        };
        let changes = list_at(&value, "spec.mutations").iter().map(change).collect();
        MutatingPolicy { policy, is_reinvoked: text_at(&value, "spec.reinvocationPolicy") == "IfNeeded", changes }
    }
}

/// The type that the expression of a mutation must have.
pub fn result_type(is_json_patch: bool) -> [Type; 1] {
    [if is_json_patch { Type::list(Type::object("JSONPatch", [])) } else { Type::object("Object", []) }]
}

/// Applies all mutating policies in the order of their names. Policies that ask for reinvocation run once more if
/// others changed the object after them. Returns the object if anything changed.
pub fn mutate(
    txn: &mut WriteTxn<'_>,
    attributes: &AdmissionAttributes<'_>,
    object: &Value,
) -> StatusResult<Option<Value>> {
    let policies = txn.view.derived(&POLICIES, |policies| {
        policies.filter_map(|policy| policy.derived(MutatingPolicy::of)).collect::<Vec<Arc<MutatingPolicy>>>()
    });
    let Some(policies) = policies.filter(|_| !object.is_null() && attributes.is_of_kind()) else { return Ok(None) };
    let mut object = object.clone();
    let mut last_change = None;
    for (place, mutating) in policies.iter().enumerate() {
        if apply_policy(txn, mutating, attributes, &mut object)? {
            last_change = Some(place);
        }
    }
    for mutating in policies[..last_change.unwrap_or(0)].iter().filter(|mutating| mutating.is_reinvoked) {
        apply_policy(txn, mutating, attributes, &mut object)?;
    }
    Ok(last_change.map(|_| object))
}

/// Returns whether the policy changed the object.
fn apply_policy(
    txn: &mut WriteTxn<'_>,
    mutating: &MutatingPolicy,
    attributes: &AdmissionAttributes<'_>,
    object: &mut Value,
) -> StatusResult<bool> {
    let bindings = policies::bindings(&txn.view, &BINDINGS);
    let own = &mutating.policy;
    let before = object.clone();
    let failed = |binding: &str, why: &str, object: &Value| {
        let words = format!("policy '{}' with binding '{binding}' denied request: {why}", own.name);
        Err(refusal(attributes, attributes.name(object), words, 422, "Invalid", why))
    };
    for case in policies::invocations(txn, own, &bindings, attributes, &before) {
        let case = match case {
            Ok(case) => case,
            Err(_) if own.may_fail => continue,
            Err(unfit) => return failed(unfit.binding.map_or("", |binding| &binding.name), &unfit.why, object),
        };
        txn.allowance.evaluate(POLICY_COST_MAX, |budget| {
            for change in &mutating.changes {
                match apply_mutation(txn, attributes, change, &case, object, budget) {
                    Ok(new) => *object = new,
                    Err(_) if own.may_fail => {}
                    Err(why) => return failed(&case.binding.name, &why, object),
                }
            }
            Ok(true)
        })?;
    }
    Ok(*object != before)
}

/// The object after one mutation.
fn apply_mutation(
    txn: &WriteTxn<'_>,
    attributes: &AdmissionAttributes<'_>,
    change: &PolicyMutation,
    case: &PolicyInvocation<'_>,
    object: &Value,
    budget: &mut Budget,
) -> Result<Value, String> {
    let program = change.program.as_ref().map_err(Clone::clone)?;
    let schema = attributes.entry.schema();
    let seen = schema.go_form(object);
    let names = case.variables.with_object(&seen);
    let value =
        program.evaluate_once(&names, budget).map_err(|fault| expressions::fault_message(&fault, &change.text))?;
    let value = to_json(&value).map_err(|fault| expressions::fault_message(&fault, &change.text))?;
    let mut new = if change.is_json_patch {
        patch::json(&seen, &value).map_err(|error| format!("JSON Patch: {error}"))?
    } else {
        merge_configuration(txn, attributes, object, &value)?
    };
    schema.keep_stored_form(&mut new, object);
    normalize(attributes.entry, &mut new, attributes.old).map_err(|status| status.message().to_owned())?;
    Ok(new)
}

/// Merges like a server-side apply, but records no ownership of fields.
fn merge_configuration(
    txn: &WriteTxn<'_>,
    attributes: &AdmissionAttributes<'_>,
    object: &Value,
    configuration: &Value,
) -> Result<Value, String> {
    let metadata = at(configuration, "metadata");
    for field in ["name", "namespace", "uid", "resourceVersion", "managedFields"] {
        if !at(metadata, field).is_null() {
            return Err(format!("metadata.{field} may not be changed by an apply configuration"));
        }
    }
    let mut live = object.clone();
    let owned = json::object(&mut live, "metadata").map(|metadata| {
        let owned = metadata.get("managedFields").cloned();
        json::remove(metadata, "managedFields");
        owned
    });
    let manager = FieldManager {
        name: "mutating-admission-policy".to_owned(),
        subresource: String::new(),
        api_version: attributes.entry.kind.api_version(),
    };
    let merged = apply::apply(attributes.entry.schema(), Some(&live), configuration, &manager, true, txn.now);
    let mut merged = merged.map_err(|error| error.to_string())?;
    if let Some(metadata) = json::object(&mut merged, "metadata") {
        match owned.flatten() {
            Some(owned) => json::set(metadata, "managedFields", owned),
            None => json::remove(metadata, "managedFields"),
        }
    }
    Ok(merged)
}

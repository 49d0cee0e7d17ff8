//! ValidatingAdmissionPolicy: CEL rules that writes must satisfy.

use std::sync::Arc;

use copepod_api::{Object, Resource, Status, StatusResult};
use copepod_cel::{Budget, CelValue, EvalError, Type};
use serde_json::Value;

use super::{
    GROUP,
    attributes::AdmissionAttributes,
    expressions::{self, CompiledExpression, compile},
    policies::{self, AdmissionPolicy, POLICY_COST_MAX, PolicyBinding, PolicyInvocation},
};
use crate::{
    json::{list_at, text_at},
    write_txn::WriteTxn,
};

pub const POLICIES: Resource = Resource::known(GROUP, "validatingadmissionpolicies");
pub const BINDINGS: Resource = Resource::known(GROUP, "validatingadmissionpolicybindings");

/// The size of a message that an expression may produce.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;

struct ValidatingPolicy {
    policy: AdmissionPolicy,
    rules: Vec<PolicyValidation>,
    /// `auditAnnotations`. Their values are not recorded, but one that fails counts as a failed rule.
    notes: Vec<(String, CompiledExpression)>,
}

struct PolicyValidation {
    text: String,
    program: CompiledExpression,
    message: String,
    message_program: Option<CompiledExpression>,
    reason: String,
}

impl ValidatingPolicy {
    fn of(object: &Object) -> ValidatingPolicy {
        let value = object.to_value();
        let (policy, declared) = AdmissionPolicy::of(object, &value);
        let rule = |rule: &Value| {
            let message = text_at(rule, "messageExpression");
            PolicyValidation {
                text: text_at(rule, "expression").to_owned(),
                program: compile(text_at(rule, "expression"), &declared, &[Type::Bool]),
                message: text_at(rule, "message").to_owned(),
                message_program: (!message.is_empty()).then(|| compile(message, &declared, &[Type::String])),
                reason: text_at(rule, "reason").to_owned(),
            }
        };
        let rules = list_at(&value, "spec.validations").iter().map(rule).collect();
        let note = |note: &Value| {
            let text = text_at(note, "valueExpression");
            (text.to_owned(), compile(text, &declared, &[Type::String, Type::Null]))
        };
        let notes = list_at(&value, "spec.auditAnnotations").iter().map(note).collect();
        ValidatingPolicy { policy, rules, notes }
    }
}

/// A violation of a policy by a write.
struct Violation {
    message: String,
    reason: String,
}

/// Checks a write against all policies. If several reject it, the first by name counts.
pub fn validate(txn: &mut WriteTxn<'_>, attributes: &AdmissionAttributes<'_>, object: &Value) -> StatusResult<()> {
    let policies = txn.view.derived(&POLICIES, |policies| {
        policies.filter_map(|policy| policy.derived(ValidatingPolicy::of)).collect::<Vec<Arc<ValidatingPolicy>>>()
    });
    let Some(policies) = policies else { return Ok(()) };
    let bindings = policies::bindings(&txn.view, &BINDINGS);
    let mut refused = None;
    for validating in policies.iter() {
        let own = &validating.policy;
        for case in policies::invocations(txn, own, &bindings, attributes, object) {
            match case {
                Ok(case) => {
                    let objections =
                        txn.allowance.evaluate(POLICY_COST_MAX, |budget| violations(validating, &case, budget));
                    enforce(txn, &own.name, case.binding, objections, attributes, object, &mut refused);
                }
                Err(_) if own.may_fail => {}
                Err(unfit) => {
                    let Some(binding) = unfit.binding else { continue };
                    let objection = Violation { message: unfit.why, reason: String::new() };
                    let mut binding = binding.clone();
                    if unfit.is_configuration {
                        binding.actions = vec!["Deny".to_owned()];
                    }
                    enforce(txn, &own.name, &binding, vec![objection], attributes, object, &mut refused);
                }
            }
        }
    }
    refused.map_or(Ok(()), Err)
}

fn violations(validating: &ValidatingPolicy, case: &PolicyInvocation<'_>, budget: &mut Budget) -> Vec<Violation> {
    let mut objections = Vec::new();
    for rule in &validating.rules {
        let value = evaluate(&rule.program, case, budget);
        let objection = match value {
            Ok(CelValue::Bool(true)) => continue,
            Ok(_) => Violation { message: message(rule, case, budget), reason: rule.reason.clone() },
            Err(_) if validating.policy.may_fail => continue,
            Err(fault) => {
                Violation { message: expressions::fault_message(&fault, &rule.text), reason: rule.reason.clone() }
            }
        };
        objections.push(objection);
        if budget.is_spent() {
            return objections;
        }
    }
    for (text, program) in validating.notes.iter().filter(|_| !validating.policy.may_fail) {
        if let Err(fault) = evaluate(program, case, budget) {
            objections.push(Violation { message: expressions::fault_message(&fault, text), reason: String::new() });
        }
    }
    objections
}

fn evaluate(
    program: &CompiledExpression,
    case: &PolicyInvocation<'_>,
    budget: &mut Budget,
) -> Result<CelValue, EvalError> {
    match program {
        Ok(program) => program.evaluate_once(&case.variables, budget),
        Err(why) => Err(EvalError::Failed(why.clone())),
    }
}

fn message(rule: &PolicyValidation, case: &PolicyInvocation<'_>, budget: &mut Budget) -> String {
    let made = rule.message_program.as_ref().and_then(|program| match evaluate(program, case, budget) {
        Ok(CelValue::String(text)) => Some(text.trim().to_owned()),
        _ => None,
    });
    let is_fit = |text: &String| !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n');
    match made.filter(is_fit) {
        Some(text) => text,
        None if rule.message.is_empty() => format!("failed expression: {}", rule.text.trim()),
        None => rule.message.trim().to_owned(),
    }
}

/// Applies the actions of a binding to violations: rejects the write, or warns. There is no audit log.
fn enforce(
    txn: &mut WriteTxn<'_>,
    policy: &str,
    binding: &PolicyBinding,
    objections: Vec<Violation>,
    attributes: &AdmissionAttributes<'_>,
    object: &Value,
    refused: &mut Option<Status>,
) {
    let binding_name = &binding.name;
    for Violation { message, reason } in objections {
        for action in &binding.actions {
            match &**action {
                "Warn" => txn.warn(format!(
                    "Validation failed for ValidatingAdmissionPolicy '{policy}' with binding '{binding_name}': {message}"
                )),
                "Deny" if refused.is_none() => {
                    let why = format!(
                        "ValidatingAdmissionPolicy '{policy}' with binding '{binding_name}' denied request: {message}"
                    );
                    let (code, reason) = reason_of(&reason);
                    let about = attributes.old.unwrap_or(object);
                    let name = attributes.name(if object.is_null() { about } else { object });
                    *refused = Some(refusal(attributes, name, why, code, reason, &message));
                }
                _ => {}
            }
        }
    }
}

fn reason_of(reason: &str) -> (u16, &str) {
    match reason {
        "Forbidden" => (403, reason),
        "Unauthorized" => (401, reason),
        "RequestEntityTooLarge" => (413, reason),
        _ => (422, "Invalid"),
    }
}

/// An error like `forbidden`, with a reason of its own.
pub fn refusal(
    attributes: &AdmissionAttributes<'_>,
    name: &str,
    why: String,
    code: u16,
    reason: &str,
    message: &str,
) -> Status {
    let forbidden = Status::forbidden(&attributes.entry.kind.resource(), name, why);
    let mut status = Status::new(code, reason, forbidden.message());
    if let Some(details) = forbidden.details() {
        *status.details_mut() = details.clone();
    }
    status.with_cause("", "", message)
}

//! Disruption budgets: `policy/v1`.

use copepod_api::{
    FromJson, Object, Timestamp,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use k8s_openapi::{api::policy::v1::PodDisruptionBudget, apimachinery::pkg::util::intstr::IntOrString};
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind},
    json::{at, find, find_number},
    validation::{field_checks::LocatedValue, label_selector},
};

const COLUMNS: &[TableColumn] = &[
    NAME,
    column("Min Available", "string", "The minimum number of available pods."),
    column("Max Unavailable", "string", "The maximum number of unavailable pods."),
    column("Allowed Disruptions", "integer", "How many pods may be evicted now."),
    AGE,
];

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![pod_disruption_budget()]
}

fn pod_disruption_budget() -> KindEntry {
    KindEntry::new(
        kind::<PodDisruptionBudget>(&[STATUS]),
        Strategy {
            validate_typed: |object, errors| {
                validate(&PodDisruptionBudget::from_value(object)?, errors);
                label_selector::validate(at(object, "spec.selector"), &FieldPath::root("spec.selector"), errors);

                Ok(())
            },
            validate_foreign_status: |budget, _, errors| {
                for field in [
                    "status.currentHealthy",
                    "status.desiredHealthy",
                    "status.disruptionsAllowed",
                    "status.expectedPods",
                ] {
                    LocatedValue::whole(budget).at_least(field, 0, errors);
                }
            },
            columns: COLUMNS,
            cells,
            generation: true,
            revision_required: true,
            name_rule: names::path_segment,
            ..Strategy::DEFAULT
        },
    )
}

fn validate(budget: &PodDisruptionBudget, errors: &mut FieldErrors) {
    let path = FieldPath::root("spec");
    let Some(spec) = &budget.spec else { return };
    if spec.min_available.is_some() && spec.max_unavailable.is_some() {
        let why = "minAvailable and maxUnavailable cannot be both set";
        errors.invalid(path, spec, why);
    }
    for (field, value) in [("minAvailable", &spec.min_available), ("maxUnavailable", &spec.max_unavailable)] {
        match value {
            Some(IntOrString::Int(number)) if *number < 0 => {
                errors.invalid(path.at(field), number, "must be greater than or equal to 0");
            }
            Some(IntOrString::String(text)) => {
                let percent = text
                    .strip_suffix('%')
                    .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))
                    .and_then(|digits| digits.parse::<u64>().ok());
                match percent {
                    None => errors.invalid(
                        path.at(field),
                        text,
                        "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%')",
                    ),
                    Some(percent) if percent > 100 => {
                        errors.invalid(path.at(field), text, "must not be greater than 100%");
                    }
                    Some(_) => {}
                }
            }
            _ => {}
        }
    }

    match spec.unhealthy_pod_eviction_policy.as_deref() {
        None | Some("AlwaysAllow" | "IfHealthyBudget") => {}
        Some(other) => {
            errors.not_supported(path.at("unhealthyPodEvictionPolicy"), other, &["AlwaysAllow", "IfHealthyBudget"]);
        }
    }
}

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let budget = object.value();
    let amount = |path: &str| match find(budget, path) {
        Some(Value::String(text)) => json!(text),
        Some(Value::Number(number)) => json!(number.to_string()),
        _ => json!("N/A"),
    };
    vec![
        entry::name(object),
        amount("spec.minAvailable"),
        amount("spec.maxUnavailable"),
        json!(find_number(budget, "status.disruptionsAllowed").unwrap_or(0)),
        entry::age(object, now),
    ]
}

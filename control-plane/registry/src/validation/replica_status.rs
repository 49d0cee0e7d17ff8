//! Validates the status of a workload: counts of its pods.

use copepod_api::validation::field::FieldErrors;
use serde_json::Value;

use crate::{
    json::{at, map_at},
    validation::field_checks::LocatedValue,
};

/// Pairs of counts of which the first is part of the second, in every kind that has both.
const PARTS: &[(&str, &str)] = &[
    ("availableReplicas", "readyReplicas"),
    ("availableReplicas", "replicas"),
    ("currentReplicas", "replicas"),
    ("fullyLabeledReplicas", "replicas"),
    ("readyReplicas", "replicas"),
    ("updatedReplicas", "replicas"),
];

pub fn validate(new: &Value, old: &Value, errors: &mut FieldErrors) {
    not_negative(new, errors);
    let count = |object: &Value, field: &str| at(object, "status")[field].as_i64();
    for (part, whole) in PARTS {
        if let Some(number) = count(new, part).filter(|number| *number > count(new, whole).unwrap_or(0)) {
            errors.invalid(format_args!("status.{part}"), number, &format!("cannot be greater than status.{whole}"));
        }
    }
    let collisions = count(new, "collisionCount");
    if collisions < count(old, "collisionCount") {
        errors.invalid("status.collisionCount", collisions, "cannot be decremented");
    }
}

/// Every number at the top of the status is a count or a generation.
pub fn not_negative(object: &Value, errors: &mut FieldErrors) {
    let status = LocatedValue { value: at(object, "status"), path: "status" };
    map_at(object, "status").for_each(|(field, _)| status.at_least(field, 0, errors));
}

//! Topology spread constraints: how pods are distributed over nodes and zones.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::validation::{
    field::{FieldErrors, FieldPath},
    names,
};
use serde_json::Value;

use crate::{
    json::{at, has, list_at, map_at, text_at},
    validation::{
        field_checks::{one_of_at, report_invalid},
        label_selector,
    },
};

const POLICIES: &[&str] = &["Honor", "Ignore"];
const UNSATISFIABLE: &[&str] = &["DoNotSchedule", "ScheduleAnyway"];

pub fn validate(constraints: &[Value], path: &FieldPath<'_>, errors: &mut FieldErrors) {
    super::affinity::check_term_count(constraints, path, errors);
    let mut left: BTreeMap<[&str; 2], usize> = BTreeMap::new();
    constraints.iter().for_each(|constraint| *left.entry(kind(constraint)).or_default() += 1);
    for (index, constraint) in constraints.iter().enumerate() {
        let path = path.index(index);
        let skew = at(constraint, "maxSkew").as_i64().unwrap_or(0);
        if skew <= 0 {
            errors.invalid(path.at("maxSkew"), skew, "must be greater than zero");
        }
        let topology = text_at(constraint, "topologyKey");
        if topology.is_empty() {
            errors.required(path.at("topologyKey"), "can not be empty");
        }
        let when = text_at(constraint, "whenUnsatisfiable");
        if !UNSATISFIABLE.contains(&when) {
            errors.not_supported(path.at("whenUnsatisfiable"), when, UNSATISFIABLE);
        }
        let later = left.entry(kind(constraint)).or_default();
        *later -= 1;
        if *later > 0 {
            errors.duplicate(path.at("{topologyKey, whenUnsatisfiable}"), format!("{{{topology}, {when}}}"));
        }
        if let Some(least) = at(constraint, "minDomains").as_i64() {
            let path = path.at("minDomains");
            if least <= 0 {
                errors.invalid(path, least, "must be greater than zero");
            }
            if when != "DoNotSchedule" {
                let why = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {when}");
                errors.invalid(path, least, &why);
            }
        }
        for field in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            one_of_at(constraint, field, path.at(field), POLICIES, errors);
        }
        label_keys(constraint, &path.at("matchLabelKeys"), errors);
        label_selector::validate(at(constraint, "labelSelector"), &path.at("labelSelector"), errors);
    }
}

/// The fields that must be unique among the constraints.
fn kind(constraint: &Value) -> [&str; 2] {
    ["topologyKey", "whenUnsatisfiable"].map(|field| text_at(constraint, field))
}

/// `matchLabelKeys`: labels whose values are taken from the pod. They must not be in the selector as well.
fn label_keys(constraint: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let keys = list_at(constraint, "matchLabelKeys");
    if !keys.is_empty() && !has(constraint, "labelSelector") {
        return errors.forbidden(path, "must not be specified when labelSelector is not set");
    }
    let expressions = list_at(constraint, "labelSelector.matchExpressions").iter();
    let labels = map_at(constraint, "labelSelector.matchLabels").map(|(key, _)| key);
    let selected: BTreeSet<&str> = expressions.map(|expression| text_at(expression, "key")).chain(labels).collect();
    for (index, key) in keys.iter().enumerate() {
        let key = key.as_str().unwrap_or_default();
        report_invalid(names::label_key(key), key, path.index(index), errors);
        if selected.contains(key) {
            errors.invalid(path.index(index), key, "exists in both matchLabelKeys and labelSelector");
        }
    }
}

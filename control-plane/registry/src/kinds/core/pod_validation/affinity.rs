//! Node affinity and pod affinity.

use std::collections::BTreeSet;

use copepod_api::validation::{
    field::{FieldErrors, FieldPath},
    names,
};
use serde_json::Value;

use crate::{
    json::{at, has, list_at, text_at},
    validation::{field_checks::report_invalid, label_selector},
};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// For each list of pod affinity terms, and for topology spread constraints. Pods have a few. The scheduler counts pods
/// on all nodes for each term, and checks the anti-affinity of placed pods for the pods of every namespace.
const TERMS_MAX: usize = 100;

pub fn validate(affinity: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let nodes = path.at("nodeAffinity");
    let node_affinity = at(affinity, "nodeAffinity");
    if has(node_affinity, REQUIRED) {
        node_selector(at(node_affinity, REQUIRED), &nodes.at(REQUIRED), errors);
    }
    for (index, preferred) in list_at(node_affinity, PREFERRED).iter().enumerate() {
        let path = nodes.at(PREFERRED);
        let path = path.index(index);
        weight(preferred, &path, errors);
        // An impossible label value only makes the preference ineffective, so it is accepted.
        node_term(at(preferred, "preference"), false, &path.at("preference"), errors);
    }
    for field in ["podAffinity", "podAntiAffinity"] {
        let (pod_affinity, path) = (at(affinity, field), path.at(field));
        for list in [REQUIRED, PREFERRED] {
            check_term_count(list_at(pod_affinity, list), &path.at(list), errors);
        }
        for (index, term) in list_at(pod_affinity, REQUIRED).iter().enumerate() {
            pod_term(term, &path.at(REQUIRED).index(index), errors);
        }
        for (index, preferred) in list_at(pod_affinity, PREFERRED).iter().enumerate() {
            let path = path.at(PREFERRED);
            let path = path.index(index);
            weight(preferred, &path, errors);
            pod_term(at(preferred, "podAffinityTerm"), &path.at("podAffinityTerm"), errors);
        }
    }
}

pub fn check_term_count(terms: &[Value], path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if terms.len() > TERMS_MAX {
        errors.too_many(path, terms.len(), TERMS_MAX);
    }
}

fn weight(preferred: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let weight = at(preferred, "weight").as_i64().unwrap_or(0);
    if !(1..=100).contains(&weight) {
        errors.invalid(path.at("weight"), weight, "must be in the range 1-100");
    }
}

/// Validates the node selector of a pod or volume: a list of terms, one of which must match.
pub fn node_selector(selector: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let path = path.at("nodeSelectorTerms");
    let terms = list_at(selector, "nodeSelectorTerms");
    if terms.is_empty() {
        errors.required(path, "must have at least one node selector term");
    }
    for (index, term) in terms.iter().enumerate() {
        node_term(term, true, &path.index(index), errors);
    }
}

fn node_term(term: &Value, checks_values: bool, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (index, requirement) in list_at(term, "matchExpressions").iter().enumerate() {
        let path = path.at("matchExpressions");
        let path = path.index(index);
        let values = list_at(requirement, "values");
        match (text_at(requirement, "operator"), values.len()) {
            ("In" | "NotIn", 0) => {
                errors.required(path.at("values"), "must be specified when `operator` is 'In' or 'NotIn'");
            }
            ("In" | "NotIn", _) | ("Exists" | "DoesNotExist", 0) | ("Gt" | "Lt", 1) => {}
            ("Exists" | "DoesNotExist", _) => {
                let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errors.forbidden(path.at("values"), why);
            }
            ("Gt" | "Lt", _) => {
                let why = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                errors.required(path.at("values"), why);
            }
            (other, _) => errors.invalid(path.at("operator"), other, "not a valid selector operator"),
        }
        let key = text_at(requirement, "key");
        report_invalid(names::label_key(key), key, path.at("key"), errors);
        for (index, value) in values.iter().enumerate().filter(|_| checks_values) {
            let value = value.as_str().unwrap_or_default();
            report_invalid(names::label_value(value), value, path.at("values").index(index), errors);
        }
    }
    for (index, requirement) in list_at(term, "matchFields").iter().enumerate() {
        node_field(requirement, &path.at("matchFields").index(index), errors);
    }
}

/// Fields can be matched by `metadata.name` only.
fn node_field(requirement: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let values = list_at(requirement, "values");
    match text_at(requirement, "operator") {
        "In" | "NotIn" if values.len() == 1 => {}
        "In" | "NotIn" => {
            let why = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            errors.required(path.at("values"), why);
        }
        other => errors.invalid(path.at("operator"), other, "not a valid selector operator"),
    }
    let key = text_at(requirement, "key");
    if key != "metadata.name" {
        return errors.invalid(path.at("key"), key, "not a valid field selector key");
    }
    for (index, value) in values.iter().enumerate() {
        let value = value.as_str().unwrap_or_default();
        report_invalid(names::dns_subdomain(value), value, path.at("values").index(index), errors);
    }
}

fn pod_term(term: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for field in ["labelSelector", "namespaceSelector"] {
        label_selector::validate(at(term, field), &path.at(field), errors);
    }
    for namespace in list_at(term, "namespaces") {
        let namespace = namespace.as_str().unwrap_or_default();
        report_invalid(names::dns_label(namespace), namespace, path.at("namespace"), errors);
    }
    let has_selector = has(term, "labelSelector");
    let mismatching: BTreeSet<&str> =
        list_at(term, "mismatchLabelKeys").iter().map(|key| key.as_str().unwrap_or_default()).collect();
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        let (keys, path) = (list_at(term, field), path.at(field));
        if !keys.is_empty() && !has_selector {
            errors.forbidden(path, "must not be specified when labelSelector is not set");
            continue;
        }
        for (index, key) in keys.iter().enumerate() {
            let text = key.as_str().unwrap_or_default();
            report_invalid(names::label_key(text), text, path.index(index), errors);
            if field == "matchLabelKeys" && mismatching.contains(text) {
                errors.invalid(path.index(index), text, "exists in both matchLabelKeys and mismatchLabelKeys");
            }
        }
    }
    let topology = text_at(term, "topologyKey");
    if topology.is_empty() {
        errors.required(path.at("topologyKey"), "can not be empty");
    }
    report_invalid(names::label_key(topology), topology, path.at("topologyKey"), errors);
}

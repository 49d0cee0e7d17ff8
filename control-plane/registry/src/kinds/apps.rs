//! Workloads: `apps/v1`.

mod controllerrevision;
mod daemonset;
mod deployment;
pub(super) mod replicaset;
mod statefulset;

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, pulled_images,
    selector::LabelSelector,
    validation::field::{FieldErrors, FieldPath},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    KindEntry,
    json::{at, find, find_text, list_at, map_at},
    kinds::core::pod::validate_template,
    validation::label_selector,
};

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![
        controllerrevision::entry(),
        daemonset::entry(),
        deployment::entry(),
        replicaset::entry(),
        statefulset::entry(),
    ]
}

/// Validates the selector and the pod template of a workload, and that the selector matches the template.
pub(crate) fn validate_selector_and_template(
    spec: &Value,
    template: &Value,
    path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) {
    match validate_selector(spec, template, path, errors) {
        Ok(()) => validate_template(template, &path.at("template"), errors),
        Err(why) => errors.invalid(path.at("selector"), at(spec, "selector"), &why),
    }
}

/// Returns an error if the selector cannot be compared with the template.
fn validate_selector(
    spec: &Value,
    template: &Value,
    path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) -> Result<(), String> {
    let value = at(spec, "selector");
    let selects_all = list_at(value, "matchExpressions").is_empty() && map_at(value, "matchLabels").next().is_none();
    let shown = path.at("selector");
    if value.is_null() {
        errors.required(shown, "it must select the labels of the template");
    } else {
        label_selector::validate(value, &shown, errors);
        if selects_all {
            errors.invalid(shown, json!({}), "empty selector is invalid for deployment");
        }
    }
    let labels = map_at(template, "metadata.labels");
    let labels: BTreeMap<String, String> =
        labels.map(|(key, value)| (key.to_owned(), value.as_str().unwrap_or_default().to_owned())).collect_map();
    let typed = label_selector::typed_selector(value).ok_or("it is not a label selector")?;
    let path = path.at("template");
    let selector = LabelSelector::from_typed(&typed)?;
    if value.is_null() || !selects_all && !selector.matches(&labels) {
        errors.invalid(path.at("metadata").at("labels"), &labels, "`selector` does not match template `labels`");
    }
    Ok(())
}

/// Validates a number of pods or a percentage. Returns the number without its unit, so that callers can check it for
/// zero.
fn int_or_percent(
    value: &Value,
    path: FieldPath<'_>,
    percent_max: Option<i64>,
    errors: &mut FieldErrors,
) -> Option<i64> {
    let Value::String(text) = value else {
        let number = value.as_i64()?;
        if number < 0 {
            errors.invalid(path, number, "must be greater than or equal to 0");
        }
        return Some(number).filter(|number| *number >= 0);
    };
    let digits = text.strip_suffix('%').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let percent: Option<i64> = digits.and_then(|digits| digits.parse().ok());
    match percent {
        None => errors.invalid(
            path,
            text,
            "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%')",
        ),
        Some(percent) if percent_max.is_some_and(|max| percent > max) => {
            errors.invalid(path, text, "must not be greater than 100%");
        }
        Some(_) => {}
    }
    percent
}

fn immutable_selector(new: &Value, old: &Value, errors: &mut FieldErrors) {
    if find(new, "spec.selector") != find(old, "spec.selector") {
        let path = FieldPath::root("spec");
        errors.invalid(path.at("selector"), find(new, "spec.selector"), "field is immutable");
    }
}

/// The table cells that describe a workload's pods: container names, images, selector.
pub(crate) fn pod_template_cells(workload: &Value) -> [Value; 3] {
    let containers = list_at(workload, "spec.template.spec.containers");
    let names: Vec<_> = containers.iter().filter_map(|container| find_text(container, "name")).collect();
    let images = containers.iter().filter_map(|container| find_text(container, "image"));
    let images: Vec<_> = images.map(|image| pulled_images::unpinned(image).map_or(image, |(tag, _)| tag)).collect();

    let selector = find(workload, "spec.selector")
        .and_then(|selector| meta::LabelSelector::deserialize(selector).ok())
        .and_then(|selector| LabelSelector::from_typed(&selector).ok())
        .map(|selector| selector.to_string());
    [json!(names.join(",")), json!(images.join(",")), json!(selector.unwrap_or_else(|| "<none>".to_owned()))]
}

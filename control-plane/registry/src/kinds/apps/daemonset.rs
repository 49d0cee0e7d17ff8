//! DaemonSets.

use copepod_api::{
    CollectMap,
    selector::LabelSelector,
    validation::field::{FieldErrors, FieldPath},
};
use k8s_openapi::api::apps::v1::DaemonSet;
use serde_json::{Value, json};

use super::{immutable_selector, int_or_percent, pod_template_cells, validate_selector};
use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind, wide_column},
    json::{self, at, default, default_if_absent, find_number, map_at, object, text_at},
    kinds::core::pod::{template_defaults, validate_template, warn_about_spec_template},
    validation::{field_checks::LocatedValue, replica_status},
};

const COLUMNS: &[TableColumn] = &[
    NAME,
    column("Desired", "integer", "The number of nodes that should run the pod."),
    column("Current", "integer", "The number of nodes that run the pod."),
    column("Ready", "integer", "The number of nodes where the pod is ready."),
    column("Up-to-date", "integer", "The number of nodes where the pod is up to date."),
    column("Available", "integer", "The number of nodes where the pod is available."),
    column("Node Selector", "string", "The node selector of the pod template."),
    AGE,
    wide_column("Containers", "The container names in the pod template."),
    wide_column("Images", "The container images in the pod template."),
    wide_column("Selector", "The pod selector."),
];

pub fn entry() -> KindEntry {
    KindEntry::new(
        kind::<DaemonSet>(&[STATUS]),
        Strategy {
            default: defaults,
            validate: |set, errors| {
                let (spec, path) = (at(set, "spec"), FieldPath::root("spec"));
                let template = at(spec, "template");
                // Unlike with other workloads, the template is also checked beside a selector that says nothing.
                let _ = validate_selector(spec, template, &path, errors);
                validate_template(template, &path.at("template"), errors);
                validate(set, errors);
            },
            validate_update: immutable_selector,
            validate_foreign_status: replica_status::validate,
            admit: |_, set| {
                note_template_generation(set, template_generation(set).max(1));
                Ok(())
            },
            admit_update: |_, set, old| {
                let old = old.value();
                let is_changed = at(set, "spec.template") != at(old, "spec.template");
                note_template_generation(set, template_generation(old).saturating_add(is_changed.into()));
                Ok(())
            },
            warn: warn_about_spec_template,
            columns: COLUMNS,
            cells: |object, now| {
                let set = object.value();
                let count = |field: &str| json!(find_number(set, &format!("status.{field}")).unwrap_or(0));
                let nodes = map_at(set, "spec.template.spec.nodeSelector");
                let nodes = nodes.map(|(key, value)| (key.to_owned(), value.as_str().unwrap_or_default().to_owned()));
                let nodes = LabelSelector::from_map(&nodes.collect_map()).to_string();
                let mut cells = vec![
                    entry::name(object),
                    count("desiredNumberScheduled"),
                    count("currentNumberScheduled"),
                    count("numberReady"),
                    count("updatedNumberScheduled"),
                    count("numberAvailable"),
                    json!(if nodes.is_empty() { "<none>" } else { &nodes }),
                    entry::age(object, now),
                ];
                cells.extend(pod_template_cells(set));
                cells
            },
            generation: true,
            ..Strategy::DEFAULT
        },
    )
}

/// Counts changes of the template. Nothing here reads it, but older tools wait for it to change.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(set: &Value) -> i64 {
    at(set, "metadata.annotations")[TEMPLATE_GENERATION].as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// A set that was stored without the annotation gets it with its next template.
fn note_template_generation(set: &mut Value, generation: i64) {
    if generation > 0
        && let Some(annotations) = object(set, "metadata").and_then(|metadata| object(metadata, "annotations"))
    {
        json::set(annotations, TEMPLATE_GENERATION, generation.to_string());
    }
}

fn defaults(set: &mut Value) {
    let Some(spec) = object(set, "spec") else { return };
    default(spec, "revisionHistoryLimit", 10);
    if let Some(strategy) = object(spec, "updateStrategy") {
        default(strategy, "type", "RollingUpdate");
        if strategy["type"] == "RollingUpdate"
            && let Some(rolling) = object(strategy, "rollingUpdate")
        {
            default_if_absent(rolling, "maxUnavailable", 1);
            default_if_absent(rolling, "maxSurge", 0);
        }
    }
    template_defaults(spec);
    if let Some(status) = set.get_mut("status") {
        for field in ["currentNumberScheduled", "desiredNumberScheduled", "numberMisscheduled", "numberReady"] {
            default(status, field, 0);
        }
    }
}

fn validate(set: &Value, errors: &mut FieldErrors) {
    let spec = LocatedValue { value: at(set, "spec"), path: "spec" };
    spec.at_least("minReadySeconds", 0, errors);
    spec.at_least("revisionHistoryLimit", 0, errors);
    spec.one_of("updateStrategy.type", &["OnDelete", "RollingUpdate"], errors);
    let rolling = at(spec.value, "updateStrategy.rollingUpdate");
    // The other fields count only for rolling updates.
    if text_at(spec.value, "updateStrategy.type") != "RollingUpdate" {
        return;
    }
    let path = FieldPath::root("spec");
    let path = path.at("updateStrategy");
    let path = path.at("rollingUpdate");
    let number =
        |field, errors: &mut FieldErrors| int_or_percent(at(rolling, field), path.at(field), Some(100), errors);
    match (number("maxUnavailable", errors), number("maxSurge", errors)) {
        (Some(0), Some(0) | None) => {
            errors.required(path.at("maxUnavailable"), "cannot be 0 when maxSurge is 0");
        }
        (Some(1..), surge @ Some(1..)) => {
            errors.invalid(path.at("maxSurge"), surge, "may not be set when maxUnavailable is non-zero");
        }
        _ => {}
    }
}

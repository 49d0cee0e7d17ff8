//! Jobs.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Object, StatusResult, Timestamp,
    k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta,
    selector::LabelSelector,
    time,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use k8s_openapi::api::batch::v1::Job;
use serde_json::{Value, json};

use super::job_policies;
use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, kind, wide_column},
    json::{self, at, default, default_if_absent, each, find_number, find_text, has, list_at, map_at, object, text_at},
    kinds::{
        apps::pod_template_cells,
        core::pod::{template_defaults, validate_any_template, warn_about_workload},
    },
    validation::{
        field_checks::{self, LocatedValue, immutable, report_invalid},
        label_selector, replica_status,
    },
    write_txn::WriteTxn,
};

const COLUMNS: &[TableColumn] = &[
    NAME,
    column("Status", "string", "The status of the Job."),
    column("Completions", "string", "The number of succeeded pods."),
    column("Duration", "string", "The duration of the Job so far."),
    AGE,
    wide_column("Containers", "The container names in the pod template."),
    wide_column("Images", "The container images in the pod template."),
    wide_column("Selector", "The pod selector."),
];

/// The labels that a job selects its pods by, in their new and their old form.
const UID: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
const NAMES: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];

/// The status of an indexed job lists its completions.
const INDEXED_MAX: i64 = 1_000_000;

const INDEXED_PARALLELISM_MAX: i64 = 100_000;
const MANAGER_MAX: usize = 63;

pub fn entry() -> KindEntry {
    KindEntry::new(
        kind::<Job>(&[STATUS]),
        Strategy {
            default: defaults,
            admit,
            validate: |job, errors| {
                validate_spec(&LocatedValue { value: at(job, "spec"), path: "spec" }, errors);
                validate_selector(job, errors);
                validate_pod_host_names(job, errors);
            },
            validate_update,
            validate_foreign_status: |job, _, errors| validate_status(job, errors),
            admit_update: |_, job, old| {
                if !old.meta.labels.is_empty() {
                    label_like_pods(job);
                }
                Ok(())
            },
            warn: warn_about_workload,
            fields: &[("status.successful", |job| Some(at(job, "status.succeeded").as_i64().unwrap_or(0).to_string()))],
            columns: COLUMNS,
            cells,
            generation: true,
            ..Strategy::DEFAULT
        },
    )
}

pub fn defaults(job: &mut Value) {
    let Some(spec) = object(job, "spec") else { return };
    if at(spec, "completions").is_null() && at(spec, "parallelism").is_null() {
        default(spec, "completions", 1);
    }
    default(spec, "parallelism", 1);
    default_if_absent(spec, "completionMode", "NonIndexed");
    default(spec, "suspend", false);
    default(spec, "manualSelector", false);
    let per_index = !at(spec, "backoffLimitPerIndex").is_null();
    default(spec, "backoffLimit", if per_index { i64::from(i32::MAX) } else { 6 });
    let replaces = !at(spec, "podFailurePolicy").is_null();
    default_if_absent(spec, "podReplacementPolicy", if replaces { "Failed" } else { "TerminatingOrFailed" });
    if let Some(policy) = spec.get_mut("podFailurePolicy") {
        for rule in each(policy, "rules") {
            for condition in each(rule, "onPodConditions") {
                default(condition, "status", "True");
            }
        }
    }
    template_defaults(spec);
}

fn admit(_: &mut WriteTxn<'_>, job: &mut Value) -> StatusResult<()> {
    generate_selector(job);
    label_like_pods(job);
    Ok(())
}

/// A job selects its pods by its own uid, unless `manualSelector` is set.
fn generate_selector(job: &mut Value) {
    let (uid, name) = (text_at(job, "metadata.uid").to_owned(), text_at(job, "metadata.name").to_owned());
    let Some(spec) = object(job, "spec").filter(|spec| spec["manualSelector"] != true) else { return };
    let labels = object(spec, "template").and_then(|template| object(template, "metadata"));
    if let Some(labels) = labels.and_then(|metadata| object(metadata, "labels")) {
        for label in UID {
            json::set(labels, label, uid.as_str());
        }
        for label in NAMES {
            json::set(labels, label, name.as_str());
        }
    }
    if let Some(matched) = object(spec, "selector").and_then(|selector| object(selector, "matchLabels")) {
        json::set(matched, UID[0], uid.as_str());
    }
}

/// A job without labels has those of its pods, so that `kubectl get jobs -l job-name=NAME` finds it.
fn label_like_pods(job: &mut Value) {
    // Wrong labels are reported where they were written.
    let is_valid = |(key, value): (&str, &Value)| {
        names::label_key(key).is_ok() && value.as_str().is_some_and(|value| names::label_value(value).is_ok())
    };
    if map_at(job, "metadata.labels").next().is_none() && map_at(job, "spec.template.metadata.labels").all(is_valid) {
        let template = at(job, "spec.template.metadata").clone();
        object(job, "metadata").into_iter().for_each(|metadata| json::copy_field(metadata, "labels", &template));
    }
}

/// Pods of an indexed job are named after their index, and the name is their host name.
fn validate_pod_host_names(job: &Value, errors: &mut FieldErrors) {
    if text_at(job, "spec.completionMode") != "Indexed" {
        return;
    }
    let name = text_at(job, "metadata.name");
    let last = format!("{name}-{}", (at(job, "spec.completions").as_i64().unwrap_or(0) - 1).max(0));
    if let Err(why) = names::dns_label(&last) {
        let why = format!("will not able to create pod with invalid DNS label: {last}: {why}");
        errors.invalid("metadata.name", name, &why);
    }
}

fn validate_selector(job: &Value, errors: &mut FieldErrors) {
    let value = at(job, "spec.selector");
    let path = FieldPath::root("spec");
    let path = path.at("selector");
    if value.is_null() {
        errors.required(path, "");
    }
    label_selector::validate(value, &path, errors);
    let Some(typed) = label_selector::typed_selector(value) else { return };
    let labels = map_at(job, "spec.template.metadata.labels");
    let labels: BTreeMap<String, String> =
        labels.map(|(key, value)| (key.to_owned(), value.as_str().unwrap_or_default().to_owned())).collect_map();
    // The error in the selector has been reported already.
    let Ok(parsed) = LabelSelector::from_typed(&typed) else { return };
    if typed == meta::LabelSelector::default() || !parsed.matches(&labels) {
        let why = "`selector` does not match template `labels`";
        errors.invalid("spec.template.metadata.labels", &labels, why);
    }
    let own = UID.map(|label| (label.to_owned(), text_at(job, "metadata.uid").to_owned()));
    if at(job, "spec.manualSelector") != true && !value.is_null() && !parsed.matches(&BTreeMap::from(own)) {
        errors.invalid(path, value, "`selector` not auto-generated");
    }
}

/// Validates the spec of a job, also that in the template of a CronJob.
pub fn validate_spec(spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        spec.at_least(field, 0, errors);
    }
    spec.one_of_if_set("completionMode", &["Indexed", "NonIndexed"], errors);
    indexes(spec, errors);
    managed_by(spec, errors);
    let replaces: &[&str] = match at(spec.value, "podFailurePolicy").is_null() {
        true => &["Failed", "TerminatingOrFailed"],
        // With a failure policy a terminating pod must not be replaced, because it can still fail in a way that ends
        // the job.
        false => &["Failed"],
    };
    field_checks::one_of_at(spec.value, "podReplacementPolicy", spec.path_of("podReplacementPolicy"), replaces, errors);
    job_policies::validate_failure_policy(spec, errors);
    job_policies::validate_success_policy(spec, errors);
    let (root, steps) = spec.path.split_once('.').map_or((spec.path, None), |(root, rest)| (root, Some(rest)));
    let root = FieldPath::root(root);
    let inner = steps.map(|step| root.at(step));
    let path = inner.as_ref().unwrap_or(&root);
    let path = path.at("template");
    let template = at(spec.value, "template");
    if text_at(template, "spec.restartPolicy") == "Always" {
        let spec_path = path.at("spec");
        errors.required(spec_path.at("restartPolicy"), "valid values: \"OnFailure\", \"Never\"");
    }
    validate_any_template(template, &path, &["Always", "Never", "OnFailure"], errors);
}

fn indexes(spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let completions = at(spec.value, "completions").as_i64();
    if text_at(spec.value, "completionMode") == "Indexed" {
        if completions.is_none() {
            errors.required(spec.path_of("completions"), "when completion mode is Indexed");
        }
        if completions.is_some_and(|completions| completions > INDEXED_MAX) {
            let why = format!("must be less than or equal to {INDEXED_MAX} when completion mode is Indexed");
            errors.invalid(spec.path_of("completions"), completions, &why);
        }
        spec.at_most("parallelism", INDEXED_PARALLELISM_MAX, errors);
    } else if ["", "NonIndexed"].contains(&text_at(spec.value, "completionMode")) {
        for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
            if !at(spec.value, field).is_null() {
                errors.invalid(spec.path_of(field), at(spec.value, field), "requires indexed completion mode");
            }
        }
    }
    let failed = at(spec.value, "maxFailedIndexes").as_i64();
    if failed.is_some() && at(spec.value, "backoffLimitPerIndex").is_null() {
        errors.required(spec.path_of("backoffLimitPerIndex"), "when maxFailedIndexes is specified");
    }
    if failed.is_some() && completions.is_some() && failed > completions {
        errors.invalid(spec.path_of("maxFailedIndexes"), failed, "must be less than or equal to completions");
    }
}

/// Validates `managedBy`: the job is managed by another controller (KEP-4368).
fn managed_by(spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    let path = spec.path_of("managedBy");
    match text_at(spec.value, "managedBy") {
        "" if at(spec.value, "managedBy").is_null() => {}
        "" => errors.required(path, "must be a domain-prefixed path (such as \"acme.io/foo\")"),
        name if name.len() > MANAGER_MAX => errors.too_long(path, MANAGER_MAX),
        name => report_invalid(field_checks::domain_prefixed_path(name), name, path, errors),
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut FieldErrors) {
    immutable(
        new,
        old,
        &[
            "spec.selector",
            "spec.completionMode",
            "spec.podFailurePolicy",
            "spec.backoffLimitPerIndex",
            "spec.managedBy",
            "spec.successPolicy",
        ],
        errors,
    );
    let is_indexed = text_at(new, "spec.completionMode") == "Indexed";
    let elastic = is_indexed && at(new, "spec.completions") == at(new, "spec.parallelism");
    if !elastic {
        immutable(new, old, &["spec.completions"], errors);
    }
    let fixed = |job: &Value| {
        let mut template = at(job, "spec.template").clone();
        if is_at_rest(old) {
            remove_placement(&mut template);
        }
        template
    };
    if fixed(new) != fixed(old) {
        errors.invalid("spec.template", at(new, "spec.template"), "field is immutable");
    }
}

/// Whether the job is suspended and has no pods: it has not started, or its controller has stopped it.
fn is_at_rest(job: &Value) -> bool {
    let is_stopped = || {
        list_at(job, "status.conditions")
            .iter()
            .any(|condition| condition["type"] == "Suspended" && condition["status"] == "True")
    };
    at(job, "spec.suspend") == true
        && find_number(job, "status.active").unwrap_or(0) == 0
        && (!has(job, "status.startTime") || is_stopped())
}

/// Removes what a queue may change in the template of a job at rest: where its pods run, and what they get there.
fn remove_placement(template: &mut Value) {
    if let Some(metadata) = object(template, "metadata") {
        ["labels", "annotations"].iter().for_each(|field| json::remove(metadata, field));
    }
    let Some(spec) = object(template, "spec") else { return };
    ["nodeSelector", "tolerations", "schedulingGates"].iter().for_each(|field| json::remove(spec, field));
    object(spec, "affinity").into_iter().for_each(|affinity| json::remove(affinity, "nodeAffinity"));
    for list in ["containers", "initContainers"] {
        each(spec, list).for_each(|container| json::remove(container, "resources"));
    }
}

/// Validates what another controller says of a job that it manages.
fn validate_status(job: &Value, errors: &mut FieldErrors) {
    replica_status::not_negative(job, errors);
    let status = LocatedValue { value: at(job, "status"), path: "status" };
    let count = |field: &str| find_number(status.value, field).unwrap_or(0);
    if count("ready") > count("active") {
        errors.invalid("status.ready", count("ready"), "cannot set more ready pods than active");
    }
    let is_complete = |condition: &Value| condition["type"] == "Complete" && condition["status"] == "True";
    if let Some(time) = find_text(status.value, "completionTime")
        && !list_at(status.value, "conditions").iter().any(is_complete)
    {
        errors.invalid(
            "status.completionTime",
            time,
            "cannot set completionTime when there is no Complete=True condition",
        );
    }
    for (field, is_possible, needs) in [
        ("completedIndexes", text_at(job, "spec.completionMode") == "Indexed", "completionMode Indexed"),
        ("failedIndexes", has(job, "spec.backoffLimitPerIndex"), "backoffLimitPerIndex"),
    ] {
        let Some(text) = find_text(status.value, field) else { continue };
        let counted = match is_possible {
            true => job_policies::count_indexes(text, find_number(job, "spec.completions")).map(drop),
            false => Err(format!("requires {needs}")),
        };
        report_invalid(counted, text, status.path_of(field), errors);
    }
    let mut seen = BTreeSet::new();
    for list in ["uncountedTerminatedPods.succeeded", "uncountedTerminatedPods.failed"] {
        status.each(list, |uid| match uid.text() {
            "" => errors.invalid(uid.path, "", "must not be empty"),
            text if !seen.insert(text.to_owned()) => errors.duplicate(uid.path, text),
            _ => {}
        });
    }
}

fn cells(object: &Object, now: Timestamp) -> Vec<Value> {
    let job = object.value();
    let has = |type_: &str| {
        let conditions = list_at(job, "status.conditions");
        conditions.iter().any(|condition| text_at(condition, "type") == type_ && text_at(condition, "status") == "True")
    };
    let state = match () {
        () if has("Complete") => "Complete",
        () if has("Failed") => "Failed",
        () if object.meta.is_terminating() => "Terminating",
        () if has("Suspended") => "Suspended",
        () if has("FailureTarget") => "FailureTarget",
        () if has("SuccessCriteriaMet") => "SuccessCriteriaMet",
        () => "Running",
    };
    let succeeded = at(job, "status.succeeded").as_i64().unwrap_or(0);
    let completions = match (at(job, "spec.completions").as_i64(), at(job, "spec.parallelism").as_i64()) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, Some(parallelism @ 2..)) => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    };
    let time = |path: &str| text_at(job, path).parse::<Timestamp>().ok();
    let duration = match (time("status.startTime"), time("status.completionTime")) {
        (None, _) => String::new(),
        (Some(start), end) => time::format_duration(end.unwrap_or(now).duration_since(start)),
    };
    let mut cells =
        vec![entry::name(object), json!(state), json!(completions), json!(duration), entry::age(object, now)];
    cells.extend(pod_template_cells(job));
    cells
}

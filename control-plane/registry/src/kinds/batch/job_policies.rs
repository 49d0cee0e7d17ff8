//! Failure policies (KEP-3329) and success policies (KEP-3998) of jobs.

use copepod_api::validation::{field::FieldErrors, names};

use crate::{
    json::{at, has, list_at, text_at},
    validation::field_checks::{self, LocatedValue},
};

const ACTIONS: &[&str] = &["Count", "FailIndex", "FailJob", "Ignore"];
const RULES_MAX: usize = 20;
const VALUES_MAX: usize = 255;

pub fn validate_failure_policy(spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    if !has(spec.value, "podFailurePolicy") {
        return;
    }
    let restart = text_at(spec.value, "template.spec.restartPolicy");
    if !matches!(restart, "" | "Never" | "Always") {
        let why = "only \"Never\" is supported when podFailurePolicy is specified";
        errors.invalid(spec.path_of("template.spec.restartPolicy"), restart, why);
    }
    let n_rules = list_at(spec.value, "podFailurePolicy.rules").len();
    if n_rules > RULES_MAX {
        return errors.too_many(spec.path_of("podFailurePolicy.rules"), n_rules, RULES_MAX);
    }
    for (own, rule) in field_checks::each_with_path(spec.value, "podFailurePolicy.rules") {
        let path = spec.path_of(&own);
        let rule = LocatedValue { value: rule, path: &path };
        rule.required("action", errors);
        rule.one_of("action", ACTIONS, errors);
        if text_at(rule.value, "action") == "FailIndex" && !has(spec.value, "backoffLimitPerIndex") {
            errors.invalid(rule.path_of("action"), "FailIndex", "requires the backoffLimitPerIndex to be set");
        }
        if has(rule.value, "onExitCodes") {
            exit_codes(&rule, spec, errors);
        }
        rule.each("onPodConditions", |condition| {
            condition.always_named("type", names::qualified_name, errors);
            condition.one_of("status", &["False", "True", "Unknown"], errors);
        });
        match (has(rule.value, "onExitCodes"), rule.is_set("onPodConditions")) {
            (true, true) => {
                errors.invalid(&path, "", "specifying both OnExitCodes and OnPodConditions is not supported");
            }
            (false, false) => {
                errors.invalid(&path, "", "specifying one of OnExitCodes and OnPodConditions is required");
            }
            _ => {}
        }
    }
}

fn exit_codes(rule: &LocatedValue<'_>, spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    rule.required("onExitCodes.operator", errors);
    rule.one_of("onExitCodes.operator", &["In", "NotIn"], errors);
    let container = text_at(rule.value, "onExitCodes.containerName");
    let lists = ["containers", "initContainers"].map(|list| list_at(spec.value, &format!("template.spec.{list}")));
    if has(rule.value, "onExitCodes.containerName")
        && !lists.into_iter().flatten().any(|one| text_at(one, "name") == container)
    {
        let why = "must be one of the container or initContainer names in the pod template";
        errors.invalid(rule.path_of("onExitCodes.containerName"), container, why);
    }
    let (values, path) = (list_at(rule.value, "onExitCodes.values"), rule.path_of("onExitCodes.values"));
    if values.len() > VALUES_MAX {
        return errors.too_many(&path, values.len(), VALUES_MAX);
    }
    if values.is_empty() {
        errors.invalid(&path, values, "at least one value is required");
    }
    if !values.is_sorted_by_key(|value| value.as_i64()) {
        errors.invalid(&path, values, "must be ordered");
    }
    for (index, value) in values.iter().enumerate() {
        if text_at(rule.value, "onExitCodes.operator") == "In" && value == 0 {
            errors.invalid(format!("{path}[{index}]"), 0, "must not be 0 for the In operator");
        }
        if values[..index].contains(value) {
            errors.duplicate(format!("{path}[{index}]"), value);
        }
    }
}

pub fn validate_success_policy(spec: &LocatedValue<'_>, errors: &mut FieldErrors) {
    if !has(spec.value, "successPolicy") {
        return;
    }
    if text_at(spec.value, "completionMode") != "Indexed" {
        let why = "requires indexed completion mode";
        return errors.invalid(spec.path_of("successPolicy"), at(spec.value, "successPolicy"), why);
    }
    let stated = list_at(spec.value, "successPolicy.rules");
    if stated.is_empty() {
        errors.required(spec.path_of("successPolicy.rules"), "at least one rules must be specified");
    }
    if stated.len() > RULES_MAX {
        errors.too_many(spec.path_of("successPolicy.rules"), stated.len(), RULES_MAX);
    }
    let completions = at(spec.value, "completions").as_i64();
    for (own, rule) in field_checks::each_with_path(spec.value, "successPolicy.rules") {
        let path = spec.path_of(&own);
        let rule = LocatedValue { value: rule, path: &path };
        let (count, indexes) = (at(rule.value, "succeededCount").as_i64(), at(rule.value, "succeededIndexes"));
        if count.is_none() && indexes.is_null() {
            errors.required(&path, "at least one of succeededCount or succeededIndexes must be specified");
        }
        rule.at_least("succeededCount", 0, errors);
        let named = indexes.as_str().map(|text| count_indexes(text, completions));
        match named {
            Some(Err(why)) => errors.invalid(rule.path_of("succeededIndexes"), indexes, &why),
            Some(Ok(named)) if count.is_some_and(|count| count > named) => {
                let why = format!(
                    "must be less than or equal to {named} (the number of indexes in the specified succeededIndexes field)"
                );
                errors.invalid(rule.path_of("succeededCount"), count, &why);
            }
            _ => {}
        }
        if let Some(all) = completions.filter(|all| count.is_some_and(|count| count > *all)) {
            let why = format!("must be less than or equal to {all} (the number of specified completions)");
            errors.invalid(rule.path_of("succeededCount"), count, &why);
        }
    }
}

/// The number of indexes in a text like `1,3-5`. They must be in order and below `completions`.
pub fn count_indexes(text: &str, completions: Option<i64>) -> Result<i64, String> {
    let (mut count, mut next) = (0, 0);
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| {
            let number = text.parse::<i32>().map(i64::from);
            number.map_err(|_| format!("cannot convert string to integer for index: \"{text}\""))
        };
        let (first, last) = (number(first)?, number(last)?);
        if first < next || last < first {
            return Err(format!("non-increasing order at \"{part}\""));
        }
        if completions.is_some_and(|all| last >= all) {
            return Err(format!("too large index: \"{last}\""));
        }
        count += last - first + 1;
        next = last + 1;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn indexes_are_counted() {
        assert_eq!(count_indexes("1,3-5", Some(6)), Ok(4));
        for wrong in ["", "a", "2,1", "3-2", "1,1", "6", "1-", "0-9223372036854775807"] {
            assert!(count_indexes(wrong, Some(6)).is_err(), "{wrong}");
        }
    }

    #[test]
    fn values_are_told_where_they_stand() {
        let value: Value = serde_json::json!({"podFailurePolicy": {"rules": [
            {"action": "Count", "onExitCodes": {"operator": "In", "values": [1, 0, 1]}},
        ]}});
        let mut errors = FieldErrors::default();
        validate_failure_policy(&LocatedValue { value: &value, path: "spec" }, &mut errors);
        let fields: Vec<_> = errors.causes().iter().map(|cause| cause.field.clone().unwrap()).collect();
        let path = "spec.podFailurePolicy.rules[0].onExitCodes.values";
        assert_eq!(fields, [path.to_owned(), format!("{path}[1]"), format!("{path}[2]")]);
    }
}

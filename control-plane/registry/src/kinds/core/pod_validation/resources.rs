//! Requests and limits of containers and of whole pods.
//!
//! Sources: KEP-2837 for pod-level resources, KEP-1287 for resizing.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Quantity, resource_quota,
    validation::{
        field::{FieldErrors, FieldPath},
        names,
    },
};
use serde_json::Value;

use crate::{
    json::{at, has, list_at, map_at, text_at},
    validation::{
        field_checks::{parse_quantity, report_invalid},
        resource_names::{self, HUGE_PAGES},
    },
};

const RESIZE_POLICIES: &[&str] = &["NotRequired", "RestartContainer"];
const RESIZED: &[&str] = &["cpu", "memory"];

/// Checks the name of a resource.
type Rule = fn(&str, &FieldPath<'_>, &mut FieldErrors);

pub fn of_container(container: &Value, claims: &BTreeSet<&str>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let path = path.at("resources");
    validate(at(container, "resources"), for_containers, &path, errors);
    of_claims(list_at(container, "resources.claims"), claims, &path.at("claims"), errors);
}

/// Validates the overhead of the pod's runtime.
pub fn of_overhead(overhead: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if !overhead.is_null() {
        validate(&serde_json::json!({"limits": overhead}), for_containers, path, errors);
    }
}

/// Validates references to the pod's claims. A container may name each only once.
fn of_claims(claims: &[Value], known: &BTreeSet<&str>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for (index, claim) in claims.iter().enumerate() {
        let path = path.index(index);
        let (name, request) = (text_at(claim, "name"), text_at(claim, "request"));
        if name.is_empty() {
            errors.required(path, "");
        } else {
            if !seen.insert((name, request)) {
                errors.duplicate(path, name);
            }
            if !known.contains(name) {
                errors.not_found(path, name);
            }
        }
        if !request.is_empty() {
            report_invalid(names::dns_label(request), request, path.at("request"), errors);
        }
    }
}

/// Validates what happens to a container when its resources change.
pub fn resize_policies(container: &Value, restart_policy: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for (index, policy) in list_at(container, "resizePolicy").iter().enumerate() {
        let (resource, restart) = (text_at(policy, "resourceName"), text_at(policy, "restartPolicy"));
        if !seen.insert(resource) {
            errors.duplicate(path.index(index), resource);
        }
        for (value, known) in [(resource, RESIZED), (restart, RESIZE_POLICIES)] {
            crate::validation::field_checks::one_of(value, path, known, errors);
        }
        if restart_policy == "Never" && restart != "NotRequired" {
            errors.invalid(path, restart, "must be 'NotRequired' when pod `restartPolicy` is 'Never'");
        }
    }
}

/// A container that runs to completion cannot be restarted for a resize.
pub fn never_restarts(container: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (index, policy) in list_at(container, "resizePolicy").iter().enumerate() {
        if text_at(policy, "restartPolicy") == "RestartContainer" {
            let why = "must not be set to 'RestartContainer' for non-sidecar initContainers";
            errors.invalid(path.index(index).at("restartPolicy"), "RestartContainer", why);
        }
    }
}

/// Validates pod-level resources: they must cover what the containers request.
pub fn of_pod(spec: &Value, claims: &BTreeSet<&str>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let whole = at(spec, "resources");
    if whole.is_null() {
        return;
    }
    let path = path.at("resources");
    if has(whole, "claims") {
        errors.forbidden(path.at("claims"), "claims cannot be set for Resources at pod-level");
        of_claims(list_at(whole, "claims"), claims, &path.at("claims"), errors);
    }
    validate(whole, for_pods, &path, errors);
    let stated = |part: &Value, field: &str| -> BTreeMap<String, Quantity> {
        map_at(part, field)
            .filter_map(|(name, amount)| Some((name.to_owned(), parse_quantity(amount).ok()?)))
            .collect_map()
    };
    let (requests, limits) = (stated(whole, "requests"), stated(whole, "limits"));
    for (name, sum) in resource_quota::container_amounts(spec, "requests") {
        if let Some(own) = requests.get(&name).filter(|own| sum > **own) {
            let why = format!("must be greater than or equal to aggregate container requests of {sum}");
            errors.invalid(path.at("requests").key(&name), own.to_string(), &why);
        }
    }
    for (name, sum) in resource_quota::container_amounts(spec, "limits") {
        if let Some(own) = limits.get(&name).filter(|own| name.starts_with(HUGE_PAGES) && sum > **own) {
            let why = format!("must be greater than or equal to aggregate container limits of {sum}");
            errors.invalid(path.at("limits").key(&name), own.to_string(), &why);
        }
    }
    for (index, container) in list_at(spec, "containers").iter().enumerate() {
        for (name, limit) in stated(container, "resources.limits") {
            if let Some(whole) = limits.get(&name).filter(|whole| limit > **whole) {
                let why = format!("must be less than or equal to pod limits of {whole}");
                let path = path.at("containers");
                errors.invalid(path.index(index).key(&name).at("limits"), limit.to_string(), &why);
            }
        }
    }
}

fn for_containers(name: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    report_invalid(resource_names::of_containers(name), name, path, errors);
}

fn for_pods(name: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if let Err(why) = resource_names::any(name) {
        errors.invalid(path, name, &why);
    } else if !RESIZED.contains(&name) && !name.starts_with(HUGE_PAGES) {
        errors.not_supported(path, name, &["cpu", HUGE_PAGES, "memory"]);
    }
}

fn validate(resources: &Value, rule: Rule, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let limits = amounts(resources, "limits", rule, path, errors);
    let requests = amounts(resources, "requests", rule, path, errors);
    for (name, wanted) in &requests {
        let is_shared = resource_names::is_shared(name);
        match limits.get(name) {
            None if is_shared => {}
            None => errors.required(path.at("limits"), "Limit must be set for non overcommitable resources"),
            Some(limit) if !is_shared && limit != wanted => {
                let why = format!("must be equal to {name} limit of {limit}");
                errors.invalid(path.at("requests"), wanted.to_string(), &why);
            }
            Some(limit) if wanted > limit => {
                let why = format!("must be less than or equal to {name} limit of {limit}");
                errors.invalid(path.at("requests"), wanted.to_string(), &why);
            }
            Some(_) => {}
        }
    }
    let stated = || limits.keys().chain(requests.keys());
    if stated().any(|name| name.starts_with(HUGE_PAGES)) && !stated().any(|name| RESIZED.contains(name)) {
        errors.forbidden(path, "HugePages require cpu or memory");
    }
}

fn amounts<'a>(
    resources: &'a Value,
    field: &str,
    rule: Rule,
    path: &FieldPath<'_>,
    errors: &mut FieldErrors,
) -> BTreeMap<&'a str, Quantity> {
    let path = path.at(field);
    let mut parsed = BTreeMap::new();
    for (name, value) in map_at(resources, field) {
        let path = path.key(name);
        rule(name, &path, errors);
        let amount = match parse_quantity(value) {
            Ok(amount) => amount,
            Err(why) => {
                errors.invalid(path, value, &why);
                continue;
            }
        };
        if amount.is_negative() {
            errors.invalid(path, value, "must be greater than or equal to 0");
        }
        if !resource_names::is_native(name) && !amount.is_whole() {
            errors.invalid(path, value, "must be an integer");
        }
        if let Some(page) = name.strip_prefix(HUGE_PAGES).and_then(|size| Quantity::parse(size).ok())
            && (page.value() <= 0 || amount.value() % page.value() != 0)
        {
            errors.invalid(path, value, &format!("is not positive integer multiple of {page}"));
        }
        parsed.insert(name, amount);
    }
    parsed
}

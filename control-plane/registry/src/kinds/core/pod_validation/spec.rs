//! The spec of a pod, except for its containers and volumes.

use std::collections::BTreeSet;

use copepod_api::validation::{
    field::{FieldErrors, FieldPath},
    names,
};
use serde_json::Value;

use super::{affinity, containers, operating_system, resource_claims, security_context, topology_spread, volumes};
use crate::{
    json::{at, has, list_at, text_at},
    kinds::core::pod_validation::resources,
    validation::{
        addresses,
        field_checks::{one_of, one_of_at, report_invalid},
        object_meta,
    },
};

const RESTART_POLICIES: &[&str] = &["Always", "Never", "OnFailure"];
const DNS_POLICIES: &[&str] = &["ClusterFirst", "ClusterFirstWithHostNet", "Default", "None"];
const PREEMPTION_POLICIES: &[&str] = &["Never", "PreemptLowerPriority"];
const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "PreferNoSchedule"];
const OPERATORS: &[&str] = &["Equal", "Exists"];

/// The limits of the C library.
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCH_BYTES_MAX: usize = 2048;

/// The kernel's limit for host names.
const HOST_NAME_MAX: usize = 64;

/// `pod` is the name of the pod; a template has none.
pub fn validate(spec: &Value, pod: Option<&str>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if !containers::check_count(spec, path, errors) {
        return;
    }
    let scene = containers::PodReferences {
        volumes: volumes::validate(list_at(spec, "volumes"), pod, &path.at("volumes"), errors),
        claims: resource_claims::validate(list_at(spec, "resourceClaims"), &path.at("resourceClaims"), errors),
        grace: at(spec, "terminationGracePeriodSeconds").as_i64(),
        restart_policy: text_at(spec, "restartPolicy"),
        has_own_users: at(spec, "hostUsers") == false,
        is_pod: pod.is_some(),
    };
    containers::validate(spec, &scene, path, errors);
    resources::of_pod(spec, &scene.claims, path, errors);
    host_network(spec, &scene, path, errors);
    one_of(text_at(spec, "restartPolicy"), path.at("restartPolicy"), RESTART_POLICIES, errors);
    one_of(text_at(spec, "dnsPolicy"), path.at("dnsPolicy"), DNS_POLICIES, errors);
    if let Some(labels) = at(spec, "nodeSelector").as_object() {
        object_meta::labels(labels, &path.at("nodeSelector"), errors);
    }
    security_context::of_pod(spec, path, errors);
    if has(spec, "affinity") {
        affinity::validate(at(spec, "affinity"), &path.at("affinity"), errors);
    }
    dns(spec, &path.at("dnsConfig"), errors);
    gates(spec, path, errors);
    topology_spread::validate(
        list_at(spec, "topologySpreadConstraints"),
        &path.at("topologySpreadConstraints"),
        errors,
    );
    referenced_names(spec, path, errors);
    if let Some(seconds) = at(spec, "activeDeadlineSeconds").as_i64()
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        errors.invalid(path.at("activeDeadlineSeconds"), seconds, "must be between 1 and 2147483647, inclusive");
    }
    for (index, toleration) in list_at(spec, "tolerations").iter().enumerate() {
        validate_toleration(toleration, &path.at("tolerations").index(index), errors);
    }
    host_aliases(spec, &path.at("hostAliases"), errors);
    one_of_at(spec, "preemptionPolicy", path.at("preemptionPolicy"), PREEMPTION_POLICIES, errors);
    resources::of_overhead(at(spec, "overhead"), &path.at("overhead"), errors);
    operating_system::validate(spec, path, errors);
}

fn referenced_names(spec: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (field, rule) in [
        ("nodeName", names::dns_subdomain as fn(&str) -> Result<(), String>),
        ("serviceAccountName", names::dns_subdomain),
        ("priorityClassName", names::dns_subdomain),
        ("hostname", names::dns_label),
        ("subdomain", names::dns_label),
    ] {
        let name = text_at(spec, field);
        if !name.is_empty() {
            report_invalid(rule(name), name, path.at(field), errors);
        }
    }
    if has(spec, "runtimeClassName") {
        let name = text_at(spec, "runtimeClassName");
        report_invalid(names::dns_subdomain(name), name, path.at("runtimeClassName"), errors);
    }
    if has(spec, "hostnameOverride") {
        let (name, path) = (text_at(spec, "hostnameOverride"), path.at("hostnameOverride"));
        report_invalid(names::dns_subdomain(name), name, path, errors);
        if name.len() > HOST_NAME_MAX {
            errors.too_long(path, HOST_NAME_MAX);
        }
        for (field, is_in_the_way) in [
            ("hostNetwork", at(spec, "hostNetwork") == true),
            ("setHostnameAsFQDN", at(spec, "setHostnameAsFQDN") == true),
        ] {
            if is_in_the_way {
                errors.forbidden(path, &format!("may not be specified when `{field}` is true"));
            }
        }
    }
}

/// A pod in the node's network uses the node's ports, so host ports must equal container ports.
fn host_network(spec: &Value, scene: &containers::PodReferences<'_>, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if at(spec, "hostNetwork") != true {
        return;
    }
    for (index, container) in list_at(spec, "containers").iter().enumerate() {
        for (nth, port) in list_at(container, "ports").iter().enumerate() {
            let number = |field: &str| at(port, field).as_i64().unwrap_or(0);
            let (host_port, own) = (number("hostPort"), number("containerPort"));
            if (scene.is_pod || host_port != 0) && host_port != own {
                let path = path.at("containers");
                let path = path.index(index);
                let why = "must match `containerPort` when `hostNetwork` is true";
                errors.invalid(path.at("ports").index(nth).at("hostPort"), host_port, why);
            }
        }
    }
}

fn dns(spec: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let config = at(spec, "dnsConfig");
    let servers = list_at(config, "nameservers");
    if text_at(spec, "dnsPolicy") == "None" && servers.is_empty() {
        let why = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        return match config.is_null() {
            true => errors.required(path, "must provide `dnsConfig` when `dnsPolicy` is None"),
            false => errors.required(path.at("nameservers"), why),
        };
    }
    if servers.len() > NAMESERVERS_MAX {
        let why = format!("must not have more than {NAMESERVERS_MAX} nameservers");
        errors.invalid(path.at("nameservers"), servers, &why);
    }
    for (index, server) in servers.iter().enumerate() {
        address(server, path.at("nameservers").index(index), errors);
    }
    let searches: Vec<&str> = list_at(config, "searches").iter().filter_map(Value::as_str).collect();
    if searches.len() > SEARCHES_MAX {
        let why = format!("must not have more than {SEARCHES_MAX} search paths");
        errors.invalid(path.at("searches"), &searches, &why);
    }
    if searches.join(" ").len() > SEARCH_BYTES_MAX {
        let why =
            format!("must not have more than {SEARCH_BYTES_MAX} characters (including spaces) in the search list");
        errors.invalid(path.at("searches"), &searches, &why);
    }
    for (index, search) in searches.iter().enumerate().filter(|(_, search)| **search != ".") {
        // Service names and search domains may begin with an underscore.
        let plain = search.strip_suffix('.').unwrap_or(search).replace('_', "a");
        report_invalid(names::dns_subdomain(&plain), search, path.at("searches").index(index), errors);
    }
    for (index, option) in list_at(config, "options").iter().enumerate() {
        if text_at(option, "name").is_empty() {
            errors.required(path.at("options").index(index), "must not be empty");
        }
    }
}

fn address(value: &Value, path: FieldPath<'_>, errors: &mut FieldErrors) {
    let text = value.as_str().unwrap_or_default();
    report_invalid(addresses::ip(text), text, path, errors);
}

fn host_aliases(spec: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (index, alias) in list_at(spec, "hostAliases").iter().enumerate() {
        let path = path.index(index);
        address(at(alias, "ip"), path.at("ip"), errors);
        for (index, name) in list_at(alias, "hostnames").iter().enumerate() {
            let name = name.as_str().unwrap_or_default();
            report_invalid(names::dns_subdomain(name), name, path.at("hostnames").index(index), errors);
        }
    }
}

/// Validates scheduling gates and readiness gates.
fn gates(spec: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (index, gate) in list_at(spec, "readinessGates").iter().enumerate() {
        let kind = text_at(gate, "conditionType");
        let path = path.at("readinessGates");
        report_invalid(names::qualified_name(kind), kind, path.index(index).at("conditionType"), errors);
    }
    let mut seen = BTreeSet::new();
    for (index, gate) in list_at(spec, "schedulingGates").iter().enumerate() {
        let name = text_at(gate, "name");
        let path = path.at("schedulingGates");
        report_invalid(names::qualified_name(name), name, path.index(index), errors);
        if !seen.insert(name) {
            errors.duplicate(path.index(index), name);
        }
    }
}

pub fn validate_toleration(toleration: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let [key, operator, value, effect] = ["key", "operator", "value", "effect"].map(|field| text_at(toleration, field));
    if !key.is_empty() {
        report_invalid(names::label_key(key), key, path.at("key"), errors);
    } else if operator != "Exists" {
        let why = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        errors.invalid(path.at("operator"), operator, why);
    }
    if has(toleration, "tolerationSeconds") && effect != "NoExecute" {
        errors.invalid(path.at("effect"), effect, "effect must be 'NoExecute' when `tolerationSeconds` is set");
    }
    match operator {
        "" | "Equal" => report_invalid(names::label_value(value), value, path.at("operator"), errors),
        "Exists" if value.is_empty() => {}
        "Exists" => errors.invalid(path.at("operator"), value, "value must be empty when `operator` is 'Exists'"),
        other => errors.not_supported(path.at("operator"), other, OPERATORS),
    }
    if !effect.is_empty() && !EFFECTS.contains(&effect) {
        errors.not_supported(path.at("effect"), effect, EFFECTS);
    }
}

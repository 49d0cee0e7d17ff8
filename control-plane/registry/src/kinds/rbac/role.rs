//! Roles and ClusterRoles: lists of permissions.

use copepod_access::escalation::check_role;
use copepod_api::{
    Object, Timestamp, from_value_strictly,
    selector::LabelSelector,
    validation::field::{FieldErrors, FieldPath},
};
use k8s_openapi::api::rbac::v1::{AggregationRule, ClusterRole, PolicyRule, Role};
use serde::Deserialize;
use serde_json::{Value, json};

use super::authorize;
use crate::{
    KindEntry,
    entry::{self, NAME, Strategy, TableColumn, column, kind},
    json::text_at,
    validation::{field_checks::LocatedValue, label_selector},
};

const COLUMNS: &[TableColumn] = &[NAME, column("Created At", "date", "When the object was created.")];

const SHARED: Strategy = Strategy {
    authorize: |txn, request, new, old| {
        authorize(txn, request, new, old, |index, user, role| check_role(index, user, role, old))
    },
    columns: COLUMNS,
    cells,
    name_rule: copepod_api::validation::names::path_segment,
    creates_on_update: true,
    ..Strategy::DEFAULT
};

pub fn entry() -> KindEntry {
    KindEntry::new(
        kind::<Role>(&[]),
        Strategy {
            validate_typed: |object, errors| {
                let role = Role::deserialize(object).map_err(|error| error.to_string())?;
                rules(role.rules.as_deref().unwrap_or_default(), true, errors);
                Ok(())
            },
            ..SHARED
        },
    )
}

pub fn cluster_entry() -> KindEntry {
    KindEntry::new(
        kind::<ClusterRole>(&[]),
        Strategy {
            validate_typed: |object, errors| {
                let role: ClusterRole = from_value_strictly(object)?;
                rules(role.rules.as_deref().unwrap_or_default(), false, errors);
                role.aggregation_rule.iter().for_each(|rule| aggregation(rule, errors));
                LocatedValue::whole(object).each("aggregationRule.clusterRoleSelectors", |selector| {
                    label_selector::validate(selector.value, &FieldPath::root(selector.path), errors);
                });
                Ok(())
            },
            ..SHARED
        },
    )
}

fn rules(rules: &[PolicyRule], is_namespaced: bool, errors: &mut FieldErrors) {
    let path = FieldPath::root("rules");
    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        let (urls, resources) = (rule.non_resource_urls.iter().flatten(), rule.resources.iter().flatten());
        let (groups, names) = (rule.api_groups.iter().flatten(), rule.resource_names.iter().flatten());
        let (urls, n_resources, n_groups, n_names) =
            (urls.collect::<Vec<_>>(), resources.count(), groups.count(), names.count());
        if rule.verbs.is_empty() {
            errors.required(path.at("verbs"), "verbs must contain at least one value");
        }
        if !urls.is_empty() {
            if is_namespaced {
                let why = "namespaced rules cannot apply to non-resource URLs";
                errors.invalid(path.at("nonResourceURLs"), &urls, why);
            }
            if n_resources + n_groups + n_names > 0 {
                let why = "rules cannot apply to both regular resources and non-resource URLs";
                errors.invalid(path.at("nonResourceURLs"), &urls, why);
            }
            continue;
        }
        if n_groups == 0 {
            errors.required(path.at("apiGroups"), "resource rules must supply at least one api group");
        }
        if n_resources == 0 {
            errors.required(path.at("resources"), "resource rules must supply at least one resource");
        }
    }
}

fn aggregation(rule: &AggregationRule, errors: &mut FieldErrors) {
    let path = FieldPath::root("aggregationRule");
    let path = path.at("clusterRoleSelectors");
    let selectors = rule.cluster_role_selectors.as_deref().unwrap_or_default();
    if selectors.is_empty() {
        errors.required(path, "at least one clusterRoleSelector required if aggregationRule is non-nil");
    }
    for (index, selector) in selectors.iter().enumerate() {
        if let Err(why) = LabelSelector::from_typed(selector) {
            errors.invalid(path.index(index), selector, &why);
        }
    }
}

fn cells(object: &Object, _: Timestamp) -> Vec<Value> {
    let created = text_at(object.value(), "metadata.creationTimestamp");
    vec![entry::name(object), json!(created)]
}

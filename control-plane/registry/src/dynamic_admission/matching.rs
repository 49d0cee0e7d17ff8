//! Matches writes with the rules and selectors of webhooks and policies.

use std::sync::Arc;

use copepod_api::{CollectMap, resource::NAMESPACES, selector::LabelSelector};
use serde_json::Value;

use super::attributes::{AdmissionAttributes, AdmissionOperation};
use crate::{
    Catalog, KindEntry,
    json::{at, list_at, text_at},
    validation::label_selector::typed_selector,
    write_txn::WriteTxn,
};

/// The writes that a webhook or policy applies to, read from a webhook, or from `matchConstraints` or `matchResources`.
#[derive(Clone, Debug)]
pub struct MatchConstraints {
    rules: Vec<MatchRule>,
    excluded: Vec<MatchRule>,
    /// Whether writes through other versions of the same kind match as well.
    is_equivalent: bool,
    namespaces: LabelSelector,
    objects: LabelSelector,
}

#[derive(Clone, Debug)]
struct MatchRule {
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    operations: Vec<String>,
    names: Vec<String>,
    scope: String,
}

/// A write as one version of its kind sees it, to be compared with a rule.
struct MatchCandidate<'a> {
    entry: &'a KindEntry,
    attributes: &'a AdmissionAttributes<'a>,
    object: &'a Value,
}

impl MatchConstraints {
    pub fn of(value: &Value, rules: &str) -> MatchConstraints {
        let read = |field: &str| list_at(value, field).iter().map(MatchRule::of).collect();
        MatchConstraints {
            rules: read(rules),
            excluded: read("excludeResourceRules"),
            is_equivalent: text_at(value, "matchPolicy") != "Exact",
            namespaces: selector(at(value, "namespaceSelector")),
            objects: selector(at(value, "objectSelector")),
        }
    }

    /// The version in which the webhook or policy wants to see the object; `None` if it does not apply to the write.
    ///
    /// `everything`: whether an empty list of rules matches all writes, as in the bindings of policies.
    pub fn find(
        &self,
        txn: &WriteTxn<'_>,
        attributes: &AdmissionAttributes<'_>,
        object: &Value,
        everything: bool,
    ) -> Option<MatchedVersion> {
        if !self.selects_namespace(txn, attributes, object) || !self.selects_object(attributes, object) {
            return None;
        }
        if self.matched(txn, &self.excluded, attributes, object).is_some() {
            return None;
        }
        if everything && self.rules.is_empty() {
            return Some(MatchedVersion::Same);
        }
        self.matched(txn, &self.rules, attributes, object)
    }

    fn matched(
        &self,
        txn: &WriteTxn<'_>,
        rules: &[MatchRule],
        attributes: &AdmissionAttributes<'_>,
        object: &Value,
    ) -> Option<MatchedVersion> {
        let seen = MatchCandidate { entry: attributes.entry, attributes, object };
        if rules.iter().any(|rule| rule.matches(&seen)) {
            return Some(MatchedVersion::Same);
        }
        if rules.is_empty() || !self.is_equivalent {
            return None;
        }
        let catalog = Catalog::of(&txn.view);
        let same = |entry: &&Arc<KindEntry>| {
            entry.resource() == attributes.entry.resource()
                && entry.kind.api_version() != attributes.entry.kind.api_version()
        };
        let others: Vec<&Arc<KindEntry>> = catalog.entries().iter().filter(same).collect();
        let is_meant =
            |rule: &MatchRule, entry: &KindEntry| rule.matches(&MatchCandidate { entry, attributes, object });
        let found = rules.iter().find_map(|rule| others.iter().find(|entry| is_meant(rule, entry)));
        found.map(|entry| MatchedVersion::Other(Arc::clone(entry)))
    }

    fn selects_namespace(&self, txn: &WriteTxn<'_>, attributes: &AdmissionAttributes<'_>, object: &Value) -> bool {
        if self.namespaces.is_everything() {
            return true;
        }
        if attributes.is_about_namespace()
            && [AdmissionOperation::Create, AdmissionOperation::Update].contains(&attributes.operation)
        {
            return self.namespaces.matches(&labels(object));
        }
        let namespace = attributes.namespace(object);
        if namespace.is_empty() {
            return true;
        }
        let found = txn.get(&NAMESPACES, "", namespace);
        found.is_some_and(|namespace| self.namespaces.matches(&namespace.meta.labels))
    }

    fn selects_object(&self, attributes: &AdmissionAttributes<'_>, object: &Value) -> bool {
        let has = |object: &Value| object.get("metadata").is_some() && self.objects.matches(&labels(object));
        self.objects.is_everything() || has(object) || attributes.old.is_some_and(has)
    }
}

/// The version in which the object is shown.
pub enum MatchedVersion {
    Same,
    Other(Arc<KindEntry>),
}

impl MatchedVersion {
    pub fn entry<'a>(&'a self, attributes: &AdmissionAttributes<'a>) -> &'a KindEntry {
        match self {
            MatchedVersion::Same => attributes.entry,
            MatchedVersion::Other(entry) => entry,
        }
    }
}

fn labels(object: &Value) -> std::collections::BTreeMap<String, String> {
    let labels = crate::json::map_at(object, "metadata.labels");
    labels.filter_map(|(key, value)| Some((key.to_owned(), value.as_str()?.to_owned()))).collect_map()
}

/// An absent selector selects everything. One that cannot be read would not have been stored.
pub(super) fn selector(value: &Value) -> LabelSelector {
    let parsed = typed_selector(value).and_then(|typed| LabelSelector::from_typed(&typed).ok());
    parsed.unwrap_or_else(LabelSelector::nothing)
}

fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == "*" || item == wanted)
}

impl MatchRule {
    fn of(value: &Value) -> MatchRule {
        let texts = |field: &str| list_at(value, field).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        MatchRule {
            groups: texts("apiGroups"),
            versions: texts("apiVersions"),
            resources: texts("resources"),
            operations: texts("operations"),
            names: texts("resourceNames"),
            scope: text_at(value, "scope").to_owned(),
        }
    }

    fn matches(&self, seen: &MatchCandidate<'_>) -> bool {
        let (kind, attributes) = (&seen.entry.kind, seen.attributes);
        let is_scope = match &*self.scope {
            "Namespaced" => kind.is_namespaced(),
            "Cluster" => !kind.is_namespaced(),
            _ => true,
        };
        let is_resource = |resource: &String| {
            let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            (resource == "*" || resource == kind.plural)
                && (subresource == "*" || subresource == &*attributes.target.subresource)
        };
        is_scope
            && has(&self.groups, &kind.group)
            && has(&self.versions, &kind.version)
            && has(&self.operations, attributes.operation.name())
            && self.resources.iter().any(is_resource)
            && (self.names.is_empty() || self.names.iter().any(|name| name == attributes.name(seen.object)))
    }
}

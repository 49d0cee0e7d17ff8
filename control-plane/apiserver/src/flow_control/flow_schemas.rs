//! Classifies requests by FlowSchemas, and computes the seats of each priority level from PriorityLevelConfigurations.

use std::{collections::BTreeMap, sync::Arc};

use copepod_access::{AccessRequest, SERVICE_ACCOUNT_PREFIX};
use copepod_api::{
    CollectMap, User,
    k8s_openapi::api::flowcontrol::v1::{
        FlowSchema, FlowSchemaSpec, NonResourcePolicyRule, PolicyRulesWithSubjects, PriorityLevelConfiguration,
        ResourcePolicyRule, Subject,
    },
};
use http::HeaderValue;

use super::priority_levels::{PriorityLevelLimits, QueuingConfig};

/// Upper limits for an administrator's values: more queues than this do not help and cost memory.
const QUEUES_MAX: i32 = 1_024;
const QUEUE_LENGTH_MAX: i32 = 1_000;

/// The flow schemas in the order in which they are tried, and the priority levels that they name.
#[derive(Default)]
pub struct FlowControlConfig {
    schemas: Vec<(FlowSchemaSpec, Arc<FlowSchemaNames>)>,
    levels: BTreeMap<Arc<str>, ConfiguredLevel>,
}

struct ConfiguredLevel {
    uid: Option<HeaderValue>,
    limits: PriorityLevelLimits,
}

/// The flow schema, priority level and flow of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlowClassification {
    pub names: Arc<FlowSchemaNames>,
    /// Separates the flows of one schema: the user or the namespace.
    pub distinguisher: Option<Arc<str>>,
}

/// A flow schema and its priority level.
#[derive(Debug, PartialEq, Eq)]
pub struct FlowSchemaNames {
    pub schema: Arc<str>,
    pub schema_uid: Option<HeaderValue>,
    pub level: Arc<str>,
    pub level_uid: Option<HeaderValue>,
}

fn uid_header(uid: Option<&str>) -> Option<HeaderValue> {
    HeaderValue::from_str(uid.filter(|uid| !uid.is_empty())?).ok()
}

impl FlowControlConfig {
    /// `seats`: the total that all levels share.
    pub fn new(mut schemas: Vec<FlowSchema>, levels: &[PriorityLevelConfiguration], seats: u32) -> FlowControlConfig {
        let shares: u64 = levels.iter().map(shares).sum();
        let levels: BTreeMap<Arc<str>, ConfiguredLevel> = levels
            .iter()
            .map(|level| {
                let uid = uid_header(level.metadata.uid.as_deref());
                let nominal = (u64::from(seats) * self::shares(level)).div_ceil(shares.max(1)) as u32;
                let limits = limits(level, nominal);
                (level.metadata.name.as_deref().unwrap_or_default().into(), ConfiguredLevel { uid, limits })
            })
            .collect_map();
        schemas.sort_by_key(|schema| {
            let precedence = schema.spec.as_ref().and_then(|spec| spec.matching_precedence).unwrap_or(1_000);
            (precedence, schema.metadata.name.clone())
        });
        // A schema whose priority level does not exist is ignored.
        let with_names = |FlowSchema { metadata, spec, .. }| {
            let spec: FlowSchemaSpec = spec?;
            let (level, stated) = levels.get_key_value(spec.priority_level_configuration.name.as_str())?;
            let names = FlowSchemaNames {
                schema: metadata.name.unwrap_or_default().into(),
                schema_uid: uid_header(metadata.uid.as_deref()),
                level: level.clone(),
                level_uid: stated.uid.clone(),
            };
            Some((spec, Arc::new(names)))
        };
        let schemas = schemas.into_iter().filter_map(with_names).collect();
        FlowControlConfig { schemas, levels }
    }

    pub fn limits(&self) -> BTreeMap<Arc<str>, PriorityLevelLimits> {
        self.levels.iter().map(|(name, stated)| (name.clone(), stated.limits.clone())).collect_map()
    }

    /// The first schema that matches; otherwise the last one, which is `catch-all`.
    pub fn classify(&self, user: &User, access: &AccessRequest<'_>) -> Option<FlowClassification> {
        let applies = |spec: &FlowSchemaSpec| spec.rules.iter().flatten().any(|rule| matches(rule, user, access));
        let (spec, names) = self.schemas.iter().find(|(spec, _)| applies(spec)).or(self.schemas.last())?;
        let distinguisher = match spec.distinguisher_method.as_ref().map(|method| method.type_.as_str()) {
            Some("ByUser") => Some(user.name.clone()),
            Some("ByNamespace") => Some(access.namespace().into()),
            _ => None,
        };
        Some(FlowClassification { names: names.clone(), distinguisher })
    }
}

fn shares(level: &PriorityLevelConfiguration) -> u64 {
    let spec = level.spec.as_ref();
    let limited =
        spec.and_then(|spec| spec.limited.as_ref()).map(|limited| limited.nominal_concurrency_shares.unwrap_or(30));
    let exempt =
        spec.and_then(|spec| spec.exempt.as_ref()).map(|exempt| exempt.nominal_concurrency_shares.unwrap_or(0));
    limited.or(exempt).unwrap_or(0).max(0) as u64
}

fn limits(level: &PriorityLevelConfiguration, seats: u32) -> PriorityLevelLimits {
    let Some(limited) = level.spec.as_ref().and_then(|spec| spec.limited.as_ref()) else {
        return PriorityLevelLimits::Exempt;
    };
    let percent = |percent: i32| (u64::from(seats) * percent.max(0) as u64 / 100) as u32;
    let response = limited.limit_response.as_ref().filter(|response| response.type_ == "Queue");
    let queuing = response.map(|response| {
        let queuing = response.queuing.clone().unwrap_or_default();
        QueuingConfig {
            queues: queuing.queues.unwrap_or(64).clamp(1, QUEUES_MAX) as usize,
            hand_size: queuing.hand_size.unwrap_or(8).clamp(1, QUEUES_MAX) as usize,
            length: queuing.queue_length_limit.unwrap_or(50).clamp(1, QUEUE_LENGTH_MAX) as usize,
        }
    });
    PriorityLevelLimits::Limited {
        seats,
        lendable: percent(limited.lendable_percent.unwrap_or(0)).min(seats),
        borrowing_limit: limited.borrowing_limit_percent.map(percent),
        queuing,
    }
}

fn matches(rule: &PolicyRulesWithSubjects, user: &User, access: &AccessRequest<'_>) -> bool {
    rule.subjects.iter().any(|subject| matches_subject(subject, user))
        && match access {
            AccessRequest::Object(_) => rule.resource_rules.iter().flatten().any(|rule| matches_object(rule, access)),
            AccessRequest::Path { verb, path } => {
                rule.non_resource_rules.iter().flatten().any(|rule| matches_path(rule, verb, path))
            }
        }
}

fn matches_subject(subject: &Subject, user: &User) -> bool {
    let is_named = |wanted: &str| wanted == "*" || wanted == &*user.name;
    if let Some(wanted) = &subject.user {
        return is_named(&wanted.name);
    }
    if let Some(wanted) = &subject.group {
        return wanted.name == "*" || user.is_in(&wanted.name);
    }
    let Some(wanted) = &subject.service_account else { return false };
    let account = user.name.strip_prefix(SERVICE_ACCOUNT_PREFIX).and_then(|account| account.split_once(':'));
    account
        .is_some_and(|(namespace, name)| wanted.namespace == namespace && (wanted.name == "*" || wanted.name == name))
}

fn has(list: &[String], value: &str) -> bool {
    list.iter().any(|item| item == "*" || item == value)
}

fn matches_object(rule: &ResourcePolicyRule, access: &AccessRequest<'_>) -> bool {
    let AccessRequest::Object(access) = access else { return false };
    let is_there = match access.namespace {
        "" => rule.cluster_scope.unwrap_or(false),
        namespace => has(rule.namespaces.as_deref().unwrap_or_default(), namespace),
    };
    is_there
        && has(&rule.verbs, access.verb)
        && has(&rule.api_groups, access.group)
        && has(&rule.resources, &access.full_resource())
}

fn matches_path(rule: &NonResourcePolicyRule, verb: &str, path: &str) -> bool {
    has(&rule.verbs, verb)
        && rule.non_resource_urls.iter().any(|pattern| match pattern.strip_suffix("/*") {
            _ if pattern == "*" || pattern == path => true,
            Some(prefix) => path.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('/')),
            None => false,
        })
}

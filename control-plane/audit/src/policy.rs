//! Which requests are recorded, and how much of them: Kubernetes' audit Policy. The first rule that matches decides.

use copepod_api::{
    audit::{AuditEvent, AuditLevel, AuditObjectRef, AuditStage},
    decode::{self, DecodeLimits},
};
use serde::Deserialize;

#[derive(Clone, Debug)]
pub struct AuditPolicy {
    rules: Vec<AuditRule>,
    /// Applies to refused requests before all rules. A Policy cannot express this, so only the default has it.
    refusals: Option<AuditRule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PolicyFile {
    api_version: String,
    kind: String,
    #[serde(default, rename = "metadata")]
    _metadata: serde_json::Value,
    rules: Vec<serde_json::Value>,
    #[serde(default)]
    omit_stages: Vec<AuditStage>,
    #[serde(default)]
    omit_managed_fields: bool,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AuditRule {
    pub level: AuditLevel,
    #[serde(default)]
    pub omit_stages: Vec<AuditStage>,
    pub omit_managed_fields: Option<bool>,
    #[serde(default)]
    users: Vec<String>,
    #[serde(default)]
    user_groups: Vec<String>,
    #[serde(default)]
    verbs: Vec<String>,
    #[serde(default)]
    resources: Vec<GroupResources>,
    #[serde(default)]
    namespaces: Vec<String>,
    #[serde(default, rename = "nonResourceURLs")]
    paths: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

impl Default for AuditPolicy {
    fn default() -> AuditPolicy {
        let policy = AuditPolicy::parse(include_str!("default_policy.yaml")).expect("a test reads this file");
        AuditPolicy { refusals: policy.rules.last().cloned(), ..policy }
    }
}

impl AuditPolicy {
    /// Unknown fields are errors: a misspelled condition would make its rule match everything.
    pub fn parse(text: &str) -> Result<AuditPolicy, String> {
        let documents = decode::documents(text, &DecodeLimits::default());
        let documents = documents.map_err(|error| error.to_string())?;
        let [document] = &documents[..] else { return Err("expected one Policy".to_owned()) };
        if let Some(duplicate) = document.duplicates.first() {
            return Err(format!("line {}: duplicate field {:?}", duplicate.line, duplicate.key));
        }
        let file = PolicyFile::deserialize(&document.value).map_err(|error| error.to_string())?;
        if file.api_version != "audit.k8s.io/v1" || file.kind != "Policy" {
            return Err("expected apiVersion audit.k8s.io/v1 and kind Policy".to_owned());
        }
        if file.rules.is_empty() {
            return Err("rules: at least one rule is required".to_owned());
        }
        let rule = |(index, rule): (usize, &serde_json::Value)| -> Result<AuditRule, String> {
            let failed = |why: String| format!("rules[{index}]: {why}");
            let mut rule = AuditRule::deserialize(rule).map_err(|error| failed(error.to_string()))?;
            rule.check().map_err(|why| failed(why.to_owned()))?;
            rule.omit_stages.extend(&file.omit_stages);
            rule.omit_managed_fields.get_or_insert(file.omit_managed_fields);
            Ok(rule)
        };
        Ok(AuditPolicy { rules: file.rules.iter().enumerate().map(rule).collect::<Result<_, _>>()?, refusals: None })
    }

    /// Whether any rule records events of this stage.
    pub fn has_stage(&self, stage: AuditStage) -> bool {
        self.rules.iter().any(|rule| !rule.omit_stages.contains(&stage))
    }

    /// The rule under which a request is recorded; `None` if it is not.
    pub fn rule_for(&self, event: &AuditEvent) -> Option<&AuditRule> {
        let refusals = self.refusals.as_ref().filter(|_| event.is_refusal());
        let rule = refusals.or_else(|| self.rules.iter().find(|rule| rule.matches(event)));
        rule.filter(|rule| rule.level != AuditLevel::None)
    }
}

/// An empty list of a rule allows everything.
fn allows(list: &[String], test: impl Fn(&str) -> bool) -> bool {
    list.is_empty() || list.iter().any(|entry| test(entry))
}

impl AuditRule {
    fn check(&self) -> Result<(), &'static str> {
        let is_path = |path: &String| {
            path == "*" || path.starts_with('/') && !path.strip_suffix('*').unwrap_or(path).contains('*')
        };
        let is_for_resources = !self.resources.is_empty() || !self.namespaces.is_empty();
        if is_for_resources && !self.paths.is_empty() {
            Err("a rule cannot have both nonResourceURLs and resources or namespaces")
        } else if !self.paths.iter().all(is_path) {
            Err("nonResourceURLs: a path starts with /, and * can only be its last character")
        } else if self.resources.iter().any(|it| it.resources.is_empty() && !it.resource_names.is_empty()) {
            Err("resourceNames requires resources")
        } else if self.resources.iter().any(|it| it.group.contains('/')) {
            Err("resources: a group has no version, as in apps")
        } else {
            Ok(())
        }
    }

    fn matches(&self, event: &AuditEvent) -> bool {
        let path = || event.path();
        let is_path =
            |own: &str| own.strip_suffix('*').map_or_else(|| own == path(), |prefix| path().starts_with(prefix));
        allows(&self.users, |user| user == &*event.user.username)
            && allows(&self.user_groups, |group| event.user.groups.iter().any(|own| &**own == group))
            && allows(&self.verbs, |verb| verb == event.verb)
            && match &event.object_ref {
                None => self.resources.is_empty() && self.namespaces.is_empty() && allows(&self.paths, is_path),
                Some(object) => {
                    self.paths.is_empty()
                        && allows(&self.namespaces, |namespace| namespace == object.namespace)
                        && (self.resources.is_empty() || self.resources.iter().any(|it| it.matches(object)))
                }
            }
    }
}

impl GroupResources {
    fn matches(&self, object: &AuditObjectRef) -> bool {
        let is_resource = |pattern: &str| {
            let after = pattern.strip_prefix(object.resource.as_str());
            let is_own =
                |rest: &str| rest.strip_prefix('/').or(rest.is_empty().then_some("")) == Some(&object.subresource);
            pattern == "*" || after == Some("/*") || after.or(pattern.strip_prefix('*')).is_some_and(is_own)
        };
        (self.group == object.api_group || self.group == "*")
            && allows(&self.resources, is_resource)
            && allows(&self.resource_names, |name| name == object.name)
    }
}

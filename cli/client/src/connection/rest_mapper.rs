//! Maps names to kinds. Those of Kubernetes are built in; others are looked up in the server's discovery when needed.

use copepod_api::{
    Kind,
    kind::{CowStr, SchemaSource, Scope},
    schema::edit_distance,
};
use kube_core::discovery::v2::APIGroupDiscoveryList;
use serde_json::Value;
use tokio::sync::OnceCell;

use super::Client;
use crate::{
    error::{CliError, CliResult, FailureCause},
    output::list,
};

pub fn built_in() -> impl Iterator<Item = &'static Kind> {
    copepod_api::kind::built_in_kinds().iter()
}

/// The built-in kind with this name, in any of its forms.
pub fn built_in_named(word: &str) -> Option<&'static Kind> {
    built_in().find(|kind| is_named(kind, &word.to_lowercase()))
}

/// The kinds that are not built in. They only make labels nicer.
pub async fn other_kinds(client: &Client) -> Vec<&'static Kind> {
    RestMapper::new(client).served().await.unwrap_or_default().to_vec()
}

/// The kinds known to a command.
pub struct RestMapper<'a> {
    client: &'a Client,
    /// Kinds defined in the manifests at hand, whether or not the server serves them yet.
    defined: Vec<&'static Kind>,
    /// Custom resources and kinds of extension API servers. Requested from the server once, and only when needed.
    served: OnceCell<Vec<&'static Kind>>,
}

impl<'a> RestMapper<'a> {
    pub fn new(client: &'a Client) -> RestMapper<'a> {
        RestMapper { client, defined: Vec::new(), served: OnceCell::new() }
    }

    /// Adds the kinds of an object that is a CustomResourceDefinition.
    pub fn define(&mut self, object: &Value) {
        if object["kind"] == "CustomResourceDefinition" {
            self.defined.extend(defined(object).map(kept));
        }
    }

    /// The kinds of an argument: one kind by its name, or all of a category such as `all`.
    pub async fn kinds_for(&self, word: &str) -> CliResult<Vec<&'static Kind>> {
        let is_in = |kind: &&'static Kind| kind.categories.iter().any(|category| category == word);
        if !built_in().any(|kind| is_in(&kind)) {
            return Ok(vec![self.kind_for(word).await?]);
        }
        Ok(built_in().chain(self.served().await?.iter().copied()).filter(is_in).collect())
    }

    /// A kind by any of its names: plural, singular, short name or kind, optionally with `.group` or `.version.group`.
    pub async fn kind_for(&self, word: &str) -> CliResult<&'static Kind> {
        if let Some(kind) = built_in_named(word) {
            return Ok(kind);
        }
        let served = self.served().await?;
        let lower = word.to_lowercase();
        let mut kinds = served.iter().copied().chain(std::iter::once_with(|| kept(component_statuses())));
        kinds.find(|kind| is_named(kind, &lower)).ok_or_else(|| unknown(word, served))
    }

    /// The kind of an object, by its apiVersion and kind.
    pub async fn of(&self, object: &Value) -> CliResult<&'static Kind> {
        let version = object["apiVersion"].as_str().unwrap_or_default();
        let name = object["kind"].as_str().unwrap_or_default();
        if version.is_empty() || name.is_empty() {
            return Err(CliError::new("apiVersion and kind are required"));
        }
        let is_meant = |kind: &&'static Kind| kind.name == name && kind.api_version() == version;
        if let Some(kind) = built_in().chain(self.defined.iter().copied()).find(is_meant) {
            return Ok(kind);
        }
        let served = self.served().await?;
        if let Some(kind) = served.iter().copied().find(is_meant) {
            return Ok(kind);
        }
        let failure = CliError::new(format!("no kind {name} in {version}"));
        let mut all = built_in().chain(self.defined.iter().copied()).chain(served.iter().copied());
        Err(match all.find(|kind| kind.name.eq_ignore_ascii_case(name)) {
            Some(kind) => {
                failure.hint(format!("did you mean apiVersion: {}, kind: {}?", kind.api_version(), kind.name))
            }
            None if is_custom(version) => failure
                .hint("no CRD defines this kind: apply its CustomResourceDefinition first, or in the same command"),
            None => failure,
        })
    }

    /// All kinds that the server serves and that are not built in.
    pub async fn served(&self) -> CliResult<&[&'static Kind]> {
        let ask = || async {
            let answer = self.client.discovery().await?;
            let is_new = |kind: &Kind| built_in().all(|known| known.resource() != kind.resource());
            Ok(discovered(answer).filter(is_new).map(kept).collect())
        };
        self.served.get_or_try_init(ask).await.map(Vec::as_slice)
    }
}

/// Whether an apiVersion belongs to a group outside Kubernetes.
fn is_custom(version: &str) -> bool {
    version.split_once('/').is_some_and(|(group, _)| built_in().all(|kind| kind.group != group))
}

/// Keeps a kind for the life of the process, like the built-in ones.
fn kept(kind: Kind) -> &'static Kind {
    Box::leak(Box::new(kind))
}

/// `name` is in lower case.
fn is_named(kind: &Kind, name: &str) -> bool {
    let (name, of) = name.split_once('.').map_or((name, None), |(name, of)| (name, Some(of)));
    let is_name = kind.plural == name
        || kind.singular == name
        || kind.short.iter().any(|short| short == name)
        || kind.name.to_lowercase() == name;
    is_name && of.is_none_or(|of| kind.group == of || format!("{}.{}", kind.version, kind.group) == of)
}

fn unknown(word: &str, served: &[&'static Kind]) -> CliError {
    let failure = CliError::new(format!("unknown resource type {word:?}")).caused_by(FailureCause::UnknownType);
    let lower = word.to_lowercase();
    let name = lower.split('.').next().unwrap_or_default();

    // Any short word is within three edits of some type.
    let distance_max = (name.len() / 2).min(3);
    let kinds = built_in().chain(served.iter().copied());
    match kinds.map(|kind| (edit_distance(&kind.plural, name), &kind.plural)).min_by_key(|(distance, _)| *distance) {
        Some((distance, near)) if distance <= distance_max => failure.hint(format!("did you mean {near}?")),
        _ => failure,
    }
}

/// The kinds of an aggregated discovery document, in its order: each group's preferred version comes first.
pub fn discovered(document: APIGroupDiscoveryList) -> impl Iterator<Item = Kind> {
    let text = |text: Option<String>| CowStr::from(text.unwrap_or_default());
    document.items.into_iter().flat_map(move |group| {
        let name = text(group.metadata.and_then(|metadata| metadata.name));
        group.versions.into_iter().flat_map(move |served| {
            let (group, version) = (name.clone(), text(served.version));
            served.resources.into_iter().map(move |resource| Kind {
                group: group.clone(),
                version: version.clone(),
                name: text(resource.response_kind.and_then(|it| it.kind)),
                plural: text(resource.resource),
                singular: text(resource.singular_resource),
                short: resource.short_names.into_iter().map(CowStr::from).collect(),
                categories: resource.categories.into_iter().map(CowStr::from).collect(),
                scope: scope(&resource.scope.into()),
                ..blank()
            })
        })
    })
}

/// The kinds of a CustomResourceDefinition, one for each version.
fn defined(definition: &Value) -> impl Iterator<Item = Kind> {
    let (spec, names) = (&definition["spec"], &definition["spec"]["names"]);
    list(&spec["versions"]).iter().filter(|version| version["served"] == true).map(move |version| Kind {
        group: text(&spec["group"]),
        version: text(&version["name"]),
        name: text(&names["kind"]),
        plural: text(&names["plural"]),
        singular: names["singular"].as_str().map_or_else(|| text(&names["kind"]).to_lowercase(), str::to_owned).into(),
        short: list(&names["shortNames"]).iter().map(text).collect(),
        scope: scope(&spec["scope"]),
        ..blank()
    })
}

/// Returns the kind of `get cs`. It is never stored, so it is not built in, and `/apis` does not list the core group.
fn component_statuses() -> Kind {
    Kind {
        version: "v1".into(),
        name: "ComponentStatus".into(),
        plural: "componentstatuses".into(),
        singular: "componentstatus".into(),
        short: vec!["cs".into()],
        scope: Scope::Cluster,
        ..blank()
    }
}

fn blank() -> Kind {
    Kind {
        group: "".into(),
        version: "".into(),
        name: "".into(),
        plural: "".into(),
        singular: "".into(),
        short: Vec::new(),
        categories: Vec::new(),
        scope: Scope::Namespaced,
        subresources: Vec::new(),
        schema: SchemaSource::Document(Value::Null.into()),
    }
}

fn text(value: &Value) -> CowStr {
    value.as_str().unwrap_or_default().to_owned().into()
}

fn scope(value: &Value) -> Scope {
    if value == "Cluster" { Scope::Cluster } else { Scope::Namespaced }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_kind_has_many_names() {
        let kind = Kind {
            group: "files.example.com".into(),
            version: "v1".into(),
            name: "CronTab".into(),
            plural: "crontabs".into(),
            singular: "crontab".into(),
            short: vec!["ct".into()],
            ..blank()
        };
        for name in ["crontabs", "crontab", "ct", "crontabs.files.example.com", "ct.v1.files.example.com"] {
            assert!(is_named(&kind, name), "{name}");
        }
        for name in ["cron", "crontabs.v1", "crontabs.example.com", "crontabs.v2.files.example.com"] {
            assert!(!is_named(&kind, name), "{name}");
        }
        assert_eq!(built_in_named("Deployments.v1.apps").map(|kind| &*kind.name), Some("Deployment"));
        assert_eq!(built_in_named("svc").map(|kind| &*kind.plural), Some("services"));
    }

    #[test]
    fn discovery_and_a_definition_tell_the_same() {
        let resource = json!({
            "resource": "teams", "singularResource": "team", "shortNames": ["tm"], "scope": "Cluster",
            "responseKind": {"group": "example.com", "version": "v2", "kind": "Team"},
        });
        let versions = json!([{"version": "v2", "resources": [resource]}]);
        let document = json!({"items": [{"metadata": {"name": "example.com"}, "versions": versions}]});
        let definition = json!({"spec": {
            "group": "example.com", "scope": "Cluster", "names": {"plural": "teams", "kind": "Team", "shortNames": ["tm"]},
            "versions": [{"name": "v1", "served": false}, {"name": "v2", "served": true}],
        }});
        let told = |kind: Kind| {
            let is_namespaced = kind.is_namespaced();
            (kind.api_version(), kind.name, kind.plural, kind.singular, kind.short, is_namespaced)
        };
        let discovered: Vec<_> = discovered(serde_json::from_value(document).unwrap()).map(told).collect();
        let defined: Vec<_> = defined(&definition).map(told).collect();
        assert_eq!(discovered, defined);
        assert_eq!(defined.len(), 1, "what is not served cannot be spoken of");
    }

    #[test]
    fn only_a_similar_type_is_suggested() {
        assert_eq!(unknown("deploymnets", &[]).hint.as_deref(), Some("did you mean deployments?"));
        assert_eq!(unknown("web", &[]).hint, None);
    }
}

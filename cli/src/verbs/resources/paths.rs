//! API paths of arguments: `deploy/web` is `/apis/apps/v1/namespaces/default/deployments/web`.

use copepod_api::Kind;
pub use copepod_api::percent_encoding::encode;
use serde_json::{Value, json};

use crate::verbs::resources::rest_mapper::{RestMapper, built_in};
use crate::{
    client::Client,
    error::{CliError, CliResult},
};

/// The path of a kind's objects in a namespace. `word` is any name of the kind.
pub async fn collection_of(client: &Client, word: &str, namespace: &str) -> CliResult<String> {
    Ok(collection(RestMapper::new(client).kind_for(word).await?, Some(namespace)))
}

/// The path of a kind's objects, in all namespaces if none is given.
pub fn collection(kind: &Kind, namespace: Option<&str>) -> String {
    let root = if kind.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", kind.group) };
    let version = &kind.version;
    match namespace.filter(|_| kind.is_namespaced()) {
        Some(namespace) => format!("{root}/{version}/namespaces/{namespace}/{}", kind.plural),
        None => format!("{root}/{version}/{}", kind.plural),
    }
}

pub fn path(kind: &Kind, namespace: &str, name: &str) -> String {
    format!("{}/{name}", collection(kind, Some(namespace)))
}

/// Parses `TYPE/NAME` arguments, or a type followed by names.
pub async fn parse(client: &Client, words: &[String]) -> CliResult<Vec<(&'static Kind, Option<String>)>> {
    let all = RestMapper::new(client);
    let mut targets = Vec::new();
    if words.iter().any(|word| word.contains('/')) {
        for word in words {
            let (of, name) = word.split_once('/').ok_or_else(|| {
                CliError::new(format!("{word:?} must have the form TYPE/NAME, like the other arguments"))
            })?;
            targets.push((all.kind_for(of).await?, Some(name.to_owned())));
        }
        return Ok(targets);
    }
    let [kinds, names @ ..] = words else {
        return Err(CliError::new("specify TYPE, TYPE/NAME, or TYPE followed by names"));
    };
    for word in kinds.split(',') {
        match names {
            [] => targets.extend(all.kinds_for(word).await?.into_iter().map(|of| (of, None))),
            names => {
                let of = all.kind_for(word).await?;
                targets.extend(names.iter().map(|name| (of, Some(name.clone()))));
            }
        }
    }
    Ok(targets)
}

/// Parses arguments that have to name exactly one object.
pub async fn one(client: &Client, words: &[String]) -> CliResult<(&'static Kind, String)> {
    match parse(client, words).await?.as_slice() {
        [(kind, Some(name))] => Ok((kind, name.clone())),
        _ => Err(CliError::new("specify exactly one TYPE/NAME")),
    }
}

/// Refuses `-n` with a cluster-scoped kind. It would not limit the command, and by that mistake people have deleted all
/// their objects.
pub fn check_scope(kind: &Kind, namespace: Option<&str>) -> CliResult {
    match namespace {
        Some(namespace) if !kind.is_namespaced() => {
            Err(CliError::new(format!("{} are cluster-scoped, so -n {namespace} does not apply to them", kind.plural))
                .hint("remove -n to confirm"))
        }
        _ => Ok(()),
    }
}

/// The name of an object in output: `deployment.apps/web`.
pub fn label(kind: &Kind, name: &str) -> String {
    let dot = if kind.group.is_empty() { "" } else { "." };
    format!("{}{dot}{}/{name}", kind.singular, kind.group)
}

/// An object as Copepod's own endpoints name it.
pub fn place(kind: &Kind, namespace: &str, name: &str) -> Value {
    json!({"group": kind.group, "plural": kind.plural, "namespace": namespace, "name": name})
}

/// The label of an object that is named so; `kinds` are those that are not built in.
pub fn label_of(place: &Value, kinds: &[&'static Kind]) -> String {
    let [group, plural, name] = ["group", "plural", "name"].map(|field| place[field].as_str().unwrap_or_default());
    let kind = built_in().chain(kinds.iter().copied()).find(|kind| kind.plural == plural && kind.group == group);
    kind.map_or_else(|| format!("{plural}/{name}"), |kind| label(kind, name))
}

/// All items of a list, read page by page.
pub async fn items(client: &Client, path: &str) -> CliResult<Vec<Value>> {
    let separator = if path.contains('?') { '&' } else { '?' };
    let mut items = Vec::new();
    let mut token = String::new();
    loop {
        let page = client.get(&format!("{path}{separator}limit=500{token}")).await?;
        let mut list = page.map_err(|status| crate::client::refused(&status))?;
        if let Value::Array(page) = list["items"].take() {
            items.extend(page);
        }
        match list["metadata"]["continue"].as_str().filter(|text| !text.is_empty()) {
            Some(next) => token = format!("&continue={}", encode(next)),
            None => return Ok(items),
        }
    }
}

//! The objects that arguments name, and how output names them.

pub mod names;
pub mod pods;

use std::io::IsTerminal;

use copepod_api::Kind;
use copepod_api::transactions::ObjectPlace;
pub use copepod_project::manifest::label;
use serde_json::{Value, json};

use self::names::NameUse;
use crate::{
    connection::{
        Client,
        rest_mapper::{RestMapper, built_in, built_in_named},
    },
    error::{CliError, CliResult, FailureCause},
    output::printable,
};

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

/// Parses arguments as `parse` does, and also accepts names without a type. A word that is a type remains one.
pub async fn resolve(
    client: &Client,
    namespace: &str,
    words: &[String],
) -> CliResult<Vec<(&'static Kind, Option<String>)>> {
    let mut targets = parse_or_find(client, namespace, words, NameUse::Object).await?;
    for (kind, name) in &mut targets {
        if let Some(name) = name {
            *name = names::object_name(kind, name);
        }
    }
    Ok(targets)
}

/// Resolves arguments as `resolve` does. A single name may also be that of deleted workloads that the history has.
pub async fn resolve_with_deleted(
    client: &Client,
    namespace: &str,
    words: &[String],
) -> CliResult<Vec<(&'static Kind, Option<String>)>> {
    let unknown = match resolve(client, namespace, words).await {
        Err(error) if words.len() == 1 && error.cause == Some(FailureCause::UnknownName) => error,
        resolved => return resolved,
    };

    let mut targets = Vec::new();
    for kind in names::WORKLOADS.into_iter().filter_map(built_in_named) {
        let name = names::object_name(kind, &words[0]);
        let question = json!({"objects": [place(kind, namespace, &name)], "all": true, "limit": 1});
        let answer = client.post("/copepod/v1/history", &question).await?;
        if answer.is_ok_and(|answer| answer["transactions"][0].is_object()) {
            targets.push((kind, Some(name)));
        }
    }
    if targets.is_empty() { Err(unknown) } else { Ok(targets) }
}

/// Resolves the arguments of a deletion. A name without a type must be the only argument, because the first of several
/// words may be a mistyped type.
pub async fn for_deletion(
    client: &Client,
    namespace: &str,
    words: &[String],
) -> CliResult<Vec<(&'static Kind, Option<String>)>> {
    if words.len() > 1 {
        return parse(client, words).await;
    }
    parse_or_find(client, namespace, words, NameUse::Deletion).await
}

/// Resolves arguments that must refer to exactly one object.
pub async fn one(client: &Client, namespace: &str, words: &[String]) -> CliResult<(&'static Kind, String)> {
    only(client, namespace, words, NameUse::Object).await
}

/// Resolves arguments as `one` does, except that a name without a type must be a workload's.
pub async fn one_workload(client: &Client, namespace: &str, words: &[String]) -> CliResult<(&'static Kind, String)> {
    only(client, namespace, words, NameUse::Workload).await
}

/// Reads the workload that `NAME` or `TYPE/NAME` refers to.
pub async fn workload(client: &Client, namespace: &str, word: &str) -> CliResult<(&'static Kind, Value)> {
    let Some((of, name)) = word.split_once('/') else {
        let found = names::find(client, namespace, word, NameUse::Workload).await?;
        return Ok((found.kind, found.object));
    };

    let kind = RestMapper::new(client).kind_for(of).await?;
    if !names::is_workload(kind) {
        return Err(CliError::new(format!("{word} is not a workload"))
            .hint("specify a Compose service, a Deployment, a StatefulSet, a DaemonSet, a CronJob or a Job"));
    }
    let object = client.api_of(kind, namespace).get(&names::object_name(kind, name)).await??;
    Ok((kind, object))
}

/// Reads a workload as `workload` does, also for a Compose service that shares it with others. Then it also returns the
/// service's container.
pub async fn service(
    client: &Client,
    namespace: &str,
    word: &str,
) -> CliResult<(&'static Kind, Value, Option<String>)> {
    if word.contains('/') {
        return workload(client, namespace, word).await.map(|(kind, object)| (kind, object, None));
    }
    let found = names::find(client, namespace, word, NameUse::Service).await?;
    Ok((found.kind, found.object, found.container))
}

async fn only(
    client: &Client,
    namespace: &str,
    words: &[String],
    usage: NameUse,
) -> CliResult<(&'static Kind, String)> {
    // A type alone is not an object, so a service may be called `jobs` or `ingress`.
    if let [word] = words
        && !word.contains('/')
    {
        return match names::find(client, namespace, word, usage).await {
            Ok(found) => Ok((found.kind, found.name().to_owned())),
            Err(error) if error.cause == Some(FailureCause::UnknownName) && built_in_named(word).is_some() => {
                Err(CliError::new(format!("{word} is a type; specify one object, as {word}/NAME")))
            }
            Err(error) => Err(error),
        };
    }

    match resolve(client, namespace, words).await?.as_slice() {
        [(kind, Some(name))] => Ok((kind, name.clone())),
        _ => Err(CliError::new("specify exactly one NAME or TYPE/NAME")),
    }
}

async fn parse_or_find(
    client: &Client,
    namespace: &str,
    words: &[String],
    usage: NameUse,
) -> CliResult<Vec<(&'static Kind, Option<String>)>> {
    let may_be_names = !words.iter().any(|word| word.contains(['/', ',']));
    let unknown_type = match parse(client, words).await {
        Err(error) if may_be_names && error.cause == Some(FailureCause::UnknownType) => error,
        parsed => return parsed,
    };

    let mut targets = Vec::new();
    for word in words {
        match names::find(client, namespace, word, usage).await {
            Ok(found) => targets.push((found.kind, Some(found.name().to_owned()))),
            Err(error) if targets.is_empty() && error.cause == Some(FailureCause::UnknownName) => {
                let message =
                    format!("{}, and namespace {namespace} has no workload of that name", unknown_type.message);
                return Err(CliError { message, hint: unknown_type.hint.or(error.hint), cause: error.cause });
            }
            Err(error) => return Err(error),
        }
    }
    Ok(targets)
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

/// Checks `-n` for a deletion. As in kubectl, it is ignored for a named object, unless data may be deleted with that.
pub fn check_deletion_scope(kind: &Kind, is_named: bool, namespace: Option<&str>) -> CliResult {
    let is_custom = built_in().all(|known| known.resource() != kind.resource());
    let has_data = ["namespaces", "nodes", "persistentvolumes", "customresourcedefinitions"].contains(&&*kind.plural);
    if is_named && !is_custom && !has_data {
        return Ok(());
    }
    check_scope(kind, namespace)
}

/// Shortens the label of a built-in object for people, as servers also write it: `deployment/web`.
pub fn shortened(label: &str) -> String {
    match label.split_once('/').and_then(|(of, name)| Some((built_in_named(of)?, name))) {
        Some((kind, name)) => format!("{}/{name}", kind.singular),
        None => label.to_owned(),
    }
}

/// Shortens a label on a terminal. Scripts that read standard output get kubectl's form.
pub fn for_stdout(label: String) -> String {
    if std::io::stdout().is_terminal() { shortened(&label) } else { label }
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

pub fn label_at(place: &ObjectPlace, kinds: &[&'static Kind]) -> String {
    label_of(&json!(place), kinds)
}

/// With the namespace, unless that goes without saying.
pub fn label_in(place: &Value, kinds: &[&'static Kind], usual: &str) -> String {
    let label = label_of(place, kinds).replace(char::is_control, " ");
    match printable(&place["namespace"]) {
        namespace if namespace.is_empty() || namespace == usual => label,
        namespace => format!("{label} in {namespace}"),
    }
}

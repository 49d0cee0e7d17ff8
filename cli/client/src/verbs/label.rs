//! `copepod label` and `copepod annotate`.

use clap::Args;
use serde_json::{Map, Value, json};

use super::object_changes::ObjectChangeFlags;
use crate::{
    connection::Client,
    error::{CliError, CliResult},
};

#[derive(Args)]
pub struct LabelArgs {
    /// Objects (NAME, TYPE/NAME... or TYPE NAME...), followed by the changes. KEY=VALUE sets a key, and KEY- removes it
    #[arg(required = true)]
    what: Vec<String>,
    #[command(flatten)]
    flags: ObjectChangeFlags,
}

#[derive(Clone, Copy)]
pub enum MetadataMap {
    Labels,
    Annotations,
}

pub async fn run(args: LabelArgs, map: MetadataMap, client: &Client, namespace: Option<&str>) -> CliResult {
    let client = &client.keeping_connections();
    let (words, changes) = parse(&args.what)?;

    let objects = args.flags.select(client, namespace, words).await?;
    args.flags.patch_all(client, &objects, &|object| patch(object, map, &changes, args.flags.overwrite)).await
}

/// Splits the operands into objects and changes. A key to remove has the value null.
fn parse(words: &[String]) -> CliResult<(&[String], Map<String, Value>)> {
    let first = words.iter().position(|word| word.contains('=') || word.ends_with('-'));
    let Some(first) = first.filter(|first| *first > 0) else {
        return Err(CliError::new("specify the objects, and then KEY=VALUE to set a key or KEY- to remove it"));
    };

    let mut changes = Map::new();
    for word in &words[first..] {
        let (key, value) = match word.split_once('=') {
            Some((key, value)) => (key, json!(value)),
            None => (word.strip_suffix('-').unwrap_or_default(), Value::Null),
        };
        if key.is_empty() {
            return Err(CliError::new(format!("{word:?} must be KEY=VALUE or KEY-")).hint("put all objects first"));
        }
        if changes.insert(key.to_owned(), value).is_some() {
            return Err(CliError::new(format!("the key {key:?} is given twice")));
        }
    }
    Ok((&words[..first], changes))
}

fn patch(
    object: &Value,
    map: MetadataMap,
    changes: &Map<String, Value>,
    may_overwrite: bool,
) -> CliResult<(Value, &'static str)> {
    let field = match map {
        MetadataMap::Labels => "labels",
        MetadataMap::Annotations => "annotations",
    };
    let existing = &object["metadata"][field];

    let mut changes = changes.clone();
    changes.retain(|key, value| existing[key] != *value);
    for (key, value) in &changes {
        if !may_overwrite && !value.is_null() && !existing[key].is_null() {
            return Err(CliError::new(format!("{key} already has the value {}", existing[key]))
                .hint("pass --overwrite to replace it"));
        }
    }

    let outcome = match map {
        MetadataMap::Annotations => "annotated",
        MetadataMap::Labels if changes.is_empty() => "not labeled",
        MetadataMap::Labels if changes.values().all(Value::is_null) => "unlabeled",
        MetadataMap::Labels => "labeled",
    };
    Ok((json!({"metadata": {field: changes}}), outcome))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn label(line: &str, may_overwrite: bool) -> CliResult<(Value, &'static str)> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let object = json!({"metadata": {"labels": {"app": "v1"}}});

        let (patch, outcome) = patch(&object, MetadataMap::Labels, &parse(&words)?.1, may_overwrite)?;
        Ok((patch["metadata"]["labels"].clone(), outcome))
    }

    #[test]
    fn keys_are_set_and_removed_but_overwritten_only_on_request() {
        assert_eq!(label("po a b x.io/k=a=b- e=", false).unwrap(), (json!({"x.io/k": "a=b-", "e": ""}), "labeled"));
        assert_eq!(label("web app-", false).unwrap(), (json!({"app": null}), "unlabeled"));
        assert_eq!(label("web app=v1 absent-", false).unwrap(), (json!({}), "not labeled"));
        assert_eq!(label("web app=v2", true).unwrap(), (json!({"app": "v2"}), "labeled"));

        for refused in ["web app=v2", "web", "a=b", "po a=b web", "web =b", "web a=b a-"] {
            assert!(label(refused, false).is_err(), "{refused}");
        }
    }
}

//! `copepod taint`.

use clap::Args;
use copepod_api::json::{self, at, list, text};
use serde_json::{Value, json};

use super::object_changes::ObjectChangeFlags;
use crate::{
    connection::Client,
    error::{CliError, CliResult},
};

const EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];

#[derive(Args)]
pub struct TaintArgs {
    /// Node names, followed by the taints. KEY=VALUE:EFFECT or KEY:EFFECT adds a taint, KEY:EFFECT- removes it, and
    /// KEY- removes all taints with that key
    #[arg(required = true)]
    what: Vec<String>,
    #[command(flatten)]
    flags: ObjectChangeFlags,
}

enum TaintChange<'a> {
    Add { key: &'a str, value: &'a str, effect: &'a str },
    Remove { key: &'a str, effect: Option<&'a str> },
}

pub async fn run(args: TaintArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let client = &client.keeping_connections();
    let Some(first) = args.what.iter().position(|word| word.contains(['=', ':']) || word.ends_with('-')) else {
        return Err(CliError::new("specify a taint after the nodes, such as gpu=true:NoSchedule"));
    };
    let changes = args.what[first..].iter().map(|word| parse(word)).collect::<CliResult<Vec<_>>>()?;

    let mut words = args.what[..first].to_vec();
    let has_type = words.first().is_some_and(|word| word.contains('/') || ["no", "node", "nodes"].contains(&&**word));
    if !has_type {
        words.insert(0, "nodes".to_owned());
    }
    let nodes = args.flags.select(client, namespace, &words).await?;
    if let Some(other) = nodes.iter().find(|object| !object.kind.group.is_empty() || object.kind.name != "Node") {
        return Err(CliError::new(format!("{} is not a node, and only nodes have taints", other.label())));
    }

    args.flags.patch_all(client, &nodes, &|node| patch(node, &changes, args.flags.overwrite)).await
}

fn parse(word: &str) -> CliResult<TaintChange<'_>> {
    let taint = word.strip_suffix('-').unwrap_or(word);
    let (pair, effect) = taint.split_once(':').map_or((taint, None), |(pair, effect)| (pair, Some(effect)));
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    let is_valid = !key.is_empty() && effect.is_none_or(|effect| EFFECTS.contains(&effect));

    match effect {
        _ if is_valid && word.ends_with('-') => Ok(TaintChange::Remove { key, effect }),
        Some(effect) if is_valid => Ok(TaintChange::Add { key, value, effect }),
        _ => Err(CliError::new(format!("invalid taint {word:?}"))
            .hint("use KEY=VALUE:EFFECT or KEY:EFFECT, with the effect NoSchedule, PreferNoSchedule or NoExecute")),
    }
}

fn patch(node: &Value, changes: &[TaintChange<'_>], may_overwrite: bool) -> CliResult<(Value, &'static str)> {
    let mut taints = list(at(node, "spec.taints")).to_vec();

    for change in changes {
        match *change {
            TaintChange::Remove { key, effect } => {
                if !taints.iter().any(|taint| is_match(taint, key, effect)) {
                    let effect = effect.map(|effect| format!(":{effect}")).unwrap_or_default();
                    return Err(CliError::new(format!("taint \"{key}{effect}\" not found")));
                }
                taints.retain(|taint| !is_match(taint, key, effect));
            }
            TaintChange::Add { key, value, effect } => {
                let mut new = json!({"key": key, "effect": effect});
                if !value.is_empty() {
                    json::set(&mut new, "value", value);
                }

                match taints.iter().position(|taint| is_match(taint, key, Some(effect))) {
                    None => taints.push(new),
                    Some(index) if text(&taints[index]["value"]) == value => (),
                    Some(index) if may_overwrite => taints[index] = new,
                    Some(_) => {
                        return Err(CliError::new(format!("the taint {key}:{effect} already has another value"))
                            .hint("pass --overwrite to replace it"));
                    }
                }
            }
        }
    }

    let outcome = match changes.iter().filter(|change| matches!(change, TaintChange::Add { .. })).count() {
        0 => "untainted",
        n_added if n_added == changes.len() && !may_overwrite => "tainted",
        _ => "modified",
    };
    Ok((json!({"spec": {"taints": taints}}), outcome))
}

fn is_match(taint: &Value, key: &str, effect: Option<&str>) -> bool {
    taint["key"] == key && effect.is_none_or(|effect| taint["effect"] == effect)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_keeps_the_other_taints() {
        let soft = json!({"key": "gpu", "value": "a", "effect": "NoSchedule"});
        let hard = json!({"key": "gpu", "effect": "NoExecute", "timeAdded": "2030-01-01T00:00:00Z"});
        let node = json!({"spec": {"taints": [soft, hard]}});
        let taint = |word: &str, may_overwrite: bool| -> CliResult<Value> {
            Ok(at(&patch(&node, &[parse(word)?], may_overwrite)?.0, "spec.taints").clone())
        };

        assert_eq!(taint("x:NoSchedule", false).unwrap(), json!([soft, hard, {"key": "x", "effect": "NoSchedule"}]));
        assert_eq!(taint("gpu:NoSchedule", true).unwrap(), json!([{"key": "gpu", "effect": "NoSchedule"}, hard]));
        assert_eq!(taint("gpu:NoExecute", false).unwrap(), json!([soft, hard]));
        assert_eq!(taint("gpu=a:NoSchedule-", false).unwrap(), json!([hard]));
        assert_eq!(taint("gpu-", false).unwrap(), json!([]));

        for refused in ["gpu=b:NoSchedule", "x=y", "x:Never", ":NoSchedule", "x-"] {
            assert!(taint(refused, false).is_err(), "{refused}");
        }
    }
}

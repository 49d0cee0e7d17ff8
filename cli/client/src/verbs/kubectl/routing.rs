//! Decides whether a command line is for kubectl.
//!
//! Copepod runs every line that it understands. A line goes to kubectl only if it is valid there, so a misspelled flag,
//! or a line with a flag that only Copepod has, gets Copepod's error.

use std::path::Path;

use clap::error::{ContextKind, ErrorKind};

use super::grammar::{KubectlLine, is_listed};

const OUTPUT_FORMATS: &str = "json yaml kyaml name wide go-template go-template-file template templatefile jsonpath \
    jsonpath-as-json jsonpath-file custom-columns custom-columns-file";

const ROLLOUT_TYPES: &str = "deploy deployment deployments ds daemonset daemonsets sts statefulset statefulsets";

/// Returns the line if kubectl has to run it. `refusal` is the error of Copepod's parser for the same words.
pub fn route(words: &[String], refusal: Option<&clap::Error>) -> Option<KubectlLine> {
    let line = KubectlLine::parse(words)?;

    let is_for_kubectl = match refusal {
        Some(error) => !line.is_shared || is_missing_feature(&line, error),
        None => is_refused_later(&line),
    };
    is_for_kubectl.then_some(line)
}

/// Whether the parser has refused something that kubectl supports, as opposed to a mistake.
fn is_missing_feature(line: &KubectlLine, error: &clap::Error) -> bool {
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string).unwrap_or_default();

    match error.kind() {
        // Only `top pod NAME` takes more operands in kubectl.
        ErrorKind::UnknownArgument => argument.starts_with('-') || line.verb == "top",
        // kubectl lets every switch have a value, and every flag be repeated.
        ErrorKind::TooManyValues => true,
        ErrorKind::ArgumentConflict => error.get(ContextKind::PriorArg) == error.get(ContextKind::InvalidArg),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => match argument.split([' ', '[']).next() {
            Some("--output") => is_listed(OUTPUT_FORMATS, value.split('=').next().unwrap_or_default()),
            Some("--dry-run") => is_listed("true false", &value),
            Some("--grace-period") => value == "-1",
            Some("--address" | "--sort-by") => true,
            _ => line.verb == "top",
        },
        _ => false,
    }
}

/// Whether this is a form of kubectl's that the parser accepts, but the command would refuse.
fn is_refused_later(line: &KubectlLine) -> bool {
    match (line.verb.as_str(), line.operands.as_slice()) {
        ("run", _) => true,
        ("scale", _) if !line.has("replicas") => false,
        ("cordon" | "uncordon", nodes) => nodes.iter().any(|node| node.contains('/')),
        ("diff", _) => line.has("filename") || line.has("kustomize"),
        ("rollout", [_, kind]) => is_listed(ROLLOUT_TYPES, kind.trim_end_matches(".apps")) || kind.contains(','),
        ("rollout", [_, objects @ ..]) | ("scale" | "patch", objects) => are_several(objects),
        ("create", _) => line.values("from-file").into_iter().chain(line.values("from-env-file")).any(is_file_list),
        _ => false,
    }
}

fn are_several(objects: &[String]) -> bool {
    objects.len() > 2 || (objects.len() == 2 && objects[0].contains(['/', ',']))
}

/// Whether a value of `[KEY=]PATH` is several of them, separated by commas.
fn is_file_list(value: &str) -> bool {
    let path = value.split_once('=').map_or(value, |(_, path)| path);
    value.contains(',') && !Path::new(path).exists()
}

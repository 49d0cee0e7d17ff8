//! `copepod patch`.

use bytes::Bytes;
use clap::{Args, ValueEnum};
use copepod_api::decode::{self, DecodeLimits};
use http::Method;
use serde_json::Value;

use crate::{
    cluster::targets::{self, label},
    connection::Client,
    error::{CliError, CliResult},
    flags,
    output::formats::OutputFormat,
};

/// A field that does not exist is refused: a misspelled one would otherwise be dropped, and the command succeed.
const QUERY: &str = "fieldValidation=Strict";

#[derive(Args)]
pub struct PatchArgs {
    /// Object to patch: a service or workload name, TYPE/NAME or TYPE NAME
    #[arg(required = true)]
    what: Vec<String>,
    /// Patch to apply, as JSON or YAML
    #[arg(long, short)]
    patch: String,
    /// Patch type. A strategic patch merges lists such as containers and finalizers, whereas a merge patch replaces
    /// them
    #[arg(long = "type", value_name = "TYPE", default_value = "strategic")]
    format: PatchFormat,
    /// Validate the patch without applying it
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = flags::is_dry_run())]
    dry_run: bool,
    /// Print the patched object: json, yaml, jsonpath=TEMPLATE or custom-columns=HEADING:PATH,...
    #[arg(long, short, value_parser = object_format)]
    output: Option<OutputFormat>,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum PatchFormat {
    Strategic,
    Merge,
    Json,
}

impl PatchFormat {
    fn content_type(self) -> &'static str {
        match self {
            PatchFormat::Strategic => "application/strategic-merge-patch+json",
            PatchFormat::Merge => "application/merge-patch+json",
            PatchFormat::Json => "application/json-patch+json",
        }
    }
}

fn object_format(text: &str) -> Result<OutputFormat, String> {
    let format = OutputFormat::parse(text)?;
    if format.is_table() { Err("only `copepod get` prints this format".to_owned()) } else { Ok(format) }
}

pub async fn run(args: PatchArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let body = as_json(&args.patch, args.format)?;
    let (kind, name) = targets::one(client, namespace.unwrap_or(client.namespace()), &args.what).await?;
    let namespace = if kind.is_namespaced() { namespace.unwrap_or(client.namespace()) } else { "" };
    let api = client.api_of(kind, namespace);
    let path = format!("{}?{QUERY}{}", api.path(&name), if args.dry_run { "&dryRun=All" } else { "" });
    client.consent().preview_if(args.dry_run);

    let before = api.get(&name).await??;
    let after = client.send(Method::PATCH, &path, args.format.content_type(), body).await??;
    match args.output {
        Some(format) => print!("{}", format.render(&after, true)),
        None => println!("{} {}", label(kind, &name), outcome(&before, &after, args.dry_run)),
    }
    Ok(())
}

fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// If a patch removes the last finalizer of a terminating object, the server answers with the object as it was before.
fn outcome(before: &Value, after: &Value, is_dry_run: bool) -> &'static str {
    match (is_dry_run, before == after) {
        (true, _) if is_terminating(before) => {
            "patched (dry run); it is terminating, and is deleted with its last finalizer"
        }
        (true, true) => "patched (no change) (dry run)",
        (true, false) => "patched (dry run)",
        (false, true) => "patched (no change)",
        (false, false) => "patched",
    }
}

fn as_json(patch: &str, format: PatchFormat) -> CliResult<Bytes> {
    let invalid = |why: String| {
        CliError::new(format!("--patch: {why}")).hint(r#"quote it for the shell: -p '{"spec":{"suspend":true}}'"#)
    };
    let documents = decode::documents(patch, &DecodeLimits::default()).map_err(|error| invalid(error.to_string()))?;
    let [document] = documents.as_slice() else { return Err(invalid("it must be one document".to_owned())) };
    match (&document.value, format == PatchFormat::Json) {
        (Value::Object(_), false) | (Value::Array(_), true) => Ok(decode::to_json(&document.value).into()),
        (Value::Array(_), false) => Err(CliError::new("--patch: a list of operations needs --type json")),
        (_, true) => Err(CliError::new("--patch: --type json takes a list of operations")),
        (_, false) => Err(invalid("it must be an object".to_owned())),
    }
}

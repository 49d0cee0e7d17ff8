//! `copepod patch`.

use bytes::Bytes;
use clap::{Args, ValueEnum};
use copepod_api::decode::{self, DecodeLimits};
use http::Method;
use serde_json::json;

use crate::{
    client::Client,
    error::{CliError, CliResult},
    flags,
    targets::{self, label},
    transactions::volumes::{DATA_HOLDERS, DeletedVolumes},
};

/// A field that does not exist is refused: a misspelled one would otherwise be dropped, and the command succeed.
const QUERY: &str = "fieldManager=copepod-patch&fieldValidation=Strict";

#[derive(Args)]
pub struct PatchArgs {
    /// TYPE/NAME, or TYPE followed by a name
    #[arg(required = true)]
    what: Vec<String>,
    /// The patch, as JSON or YAML
    #[arg(long, short)]
    patch: String,
    /// Format of the patch; custom resources take only merge and json
    #[arg(long = "type", value_name = "TYPE", default_value = "strategic")]
    format: PatchFormat,
    /// Check the patch, without changing the object
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = flags::is_dry_run())]
    dry_run: bool,
}

#[derive(Clone, Copy, ValueEnum)]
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

pub async fn run(args: PatchArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let body = as_json(&args.patch)?;
    let (kind, name) = targets::one(client, &args.what).await?;
    targets::check_scope(kind, namespace)?;
    let namespace = namespace.unwrap_or(client.namespace());
    let api = client.api_of(kind, namespace);
    let path = format!("{}?{QUERY}", api.path(&name));
    let content_type = args.format.content_type();

    let before = api.get(&name).await??;
    let preview = client.send(Method::PATCH, &format!("{path}&dryRun=All"), content_type, body.clone()).await??;
    let volumes = if DATA_HOLDERS.contains(&&*kind.plural) && preview["spec"] != before["spec"] {
        let mut object = targets::place(kind, if kind.is_namespaced() { namespace } else { "" }, &name);
        (object["version"], object["mergePatch"]) = (json!(kind.version), json!({"spec": preview["spec"]}));
        DeletedVolumes::of_objects(client, &[object]).await
    } else {
        DeletedVolumes::none()
    };
    let after = if args.dry_run {
        volumes.print();
        preview
    } else {
        volumes.warn();
        client.send(Method::PATCH, &path, content_type, body).await??
    };
    let outcome = if after == before { "patched (no change)" } else { "patched" };
    println!("{} {outcome}{}", label(kind, &name), if args.dry_run { " (dry run)" } else { "" });
    Ok(())
}

fn as_json(patch: &str) -> CliResult<Bytes> {
    let invalid = |why: String| {
        CliError::new(format!("--patch: {why}"))
            .hint(r#"quote it for the shell: -p '{"metadata":{"labels":{"a":"b"}}}'"#)
    };
    let documents = decode::documents(patch, &DecodeLimits::default()).map_err(|error| invalid(error.to_string()))?;
    match documents.as_slice() {
        [only] if only.value.is_object() || only.value.is_array() => Ok(decode::to_json(&only.value).into()),
        _ => Err(invalid("it must be one object, or with --type json one list".to_owned())),
    }
}

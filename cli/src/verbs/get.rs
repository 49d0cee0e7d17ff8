//! `copepod get`.

use clap::Args;
use copepod_api::{Kind, Status, decode};
use serde_json::{Value, json};

use super::{
    history::unanswered,
    resources::paths::{self, encode},
};
use crate::{
    client::{Client, refused},
    error::{CliError, CliResult},
};

#[derive(Args)]
pub struct Get {
    /// Types and names, such as `pods`, `pod/web-1`, `deploy,svc` or `nodes n1 n2`
    #[arg(required = true)]
    what: Vec<String>,
    /// Output format: json, yaml, wide or name
    #[arg(long, short)]
    output: Option<String>,
    /// Label selector, such as app=web,tier!=cache
    #[arg(long = "selector", short = 'l')]
    labels: Option<String>,
    /// Field selector, such as spec.nodeName=n1
    #[arg(long)]
    field_selector: Option<String>,
    /// List objects in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Keep watching for changes
    #[arg(long, short)]
    watch: bool,
    /// Omit the table header
    #[arg(long)]
    no_headers: bool,
    /// Show past state: a duration ago (10m), a time (2030-01-31T14:00:00Z) or a transaction number
    #[arg(long, value_name = "MOMENT", conflicts_with = "watch")]
    at: Option<String>,
}

impl Get {
    fn refused(&self, status: &Status) -> CliError {
        if self.at.is_some() { unanswered(status) } else { refused(status) }
    }
}

pub async fn run(get: Get, client: &Client, namespace: Option<&str>) -> CliResult {
    let targets = paths::parse(client, &get.what).await?;
    let output = get.output.as_deref().unwrap_or("");
    if !["", "json", "yaml", "wide", "name"].contains(&output) {
        return Err(CliError::new(format!("unknown output format {output:?}")).hint("use json, yaml, wide or name"));
    }
    for (kind, _) in &targets {
        paths::check_scope(kind, namespace)?;
    }
    let scope = if get.all_namespaces { None } else { Some(namespace.unwrap_or(client.namespace())) };
    if matches!(output, "json" | "yaml") {
        return print_objects(client, &targets, scope, &get, output).await;
    }
    let mut nothing = true;
    for (kind, name) in &targets {
        let path = path_of(kind, name.as_deref(), scope, &get);
        let table = client.table(&path).await?.map_err(|status| get.refused(&status))?;
        let rows = table["rows"].as_array().map_or(0, Vec::len);
        if rows > 0 && !nothing && !get.no_headers {
            println!();
        }
        nothing &= rows == 0;
        let mut widths = Vec::new();
        print_table(
            &table,
            kind,
            output,
            get.all_namespaces,
            !get.no_headers && rows > 0,
            targets.len() > 1,
            &mut widths,
        );
        if get.watch {
            let revision = table["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
            return watch(client, kind, name.as_deref(), scope, &get, output, &revision, widths).await;
        }
    }
    if nothing {
        match scope {
            Some(namespace) => eprintln!("no resources found in namespace {namespace}"),
            None => eprintln!("no resources found"),
        }
    }
    Ok(())
}

fn path_of(kind: &Kind, name: Option<&str>, scope: Option<&str>, get: &Get) -> String {
    let past = get.at.as_ref().map(|moment| format!("/copepod/v1/at/{}", encode(moment))).unwrap_or_default();
    if let Some(name) = name {
        let namespace = scope.unwrap_or_default();
        return format!("{past}{}?includeObject=Metadata", paths::path(kind, namespace, name));
    }
    let mut path = format!("{past}{}?includeObject=Metadata", paths::collection(kind, scope));
    if let Some(labels) = &get.labels {
        path.push_str(&format!("&labelSelector={}", encode(labels)));
    }
    if let Some(fields) = &get.field_selector {
        path.push_str(&format!("&fieldSelector={}", encode(fields)));
    }
    path
}

async fn print_objects(
    client: &Client,
    targets: &[(&'static Kind, Option<String>)],
    scope: Option<&str>,
    get: &Get,
    output: &str,
) -> CliResult {
    let mut items = Vec::new();
    for (kind, name) in targets {
        let path = path_of(kind, name.as_deref(), scope, get).replace("includeObject=Metadata", "");
        match name {
            Some(_) => items.push(client.get(&path).await?.map_err(|status| get.refused(&status))?),
            None => items.extend(paths::items(client, &path).await?.into_iter().map(|mut item| {
                item["apiVersion"] = json!(kind.api_version());
                item["kind"] = json!(kind.name);
                item
            })),
        }
    }
    let single = matches!(targets, [(_, Some(_))]);
    let value = match items.pop() {
        Some(item) if single => item,
        last => {
            items.extend(last);
            json!({"apiVersion": "v1", "kind": "List", "metadata": {}, "items": items})
        }
    };
    match output {
        "yaml" => print!("{}", decode::to_yaml(&value)),
        _ => println!("{}", serde_json::to_string_pretty(&value).unwrap_or_default()),
    }
    Ok(())
}

/// Prints the rows of a Table. Columns with a priority above 0 are shown only in wide output.
fn print_table(
    table: &Value,
    kind: &Kind,
    output: &str,
    with_namespace: bool,
    with_header: bool,
    with_kind: bool,
    widths: &mut Vec<usize>,
) {
    let empty = Vec::new();
    let columns = table["columnDefinitions"].as_array().unwrap_or(&empty);
    let shown: Vec<usize> = (0..columns.len())
        .filter(|place| output == "wide" || columns[*place]["priority"].as_i64().unwrap_or(0) == 0)
        .collect();
    let mut lines: Vec<Vec<String>> = Vec::new();
    if with_header {
        let mut header: Vec<String> =
            shown.iter().map(|place| columns[*place]["name"].as_str().unwrap_or_default().to_uppercase()).collect();
        if with_namespace && kind.is_namespaced() {
            header.insert(0, "NAMESPACE".to_owned());
        }
        lines.push(header);
    }
    for row in table["rows"].as_array().unwrap_or(&empty) {
        let name = row["object"]["metadata"]["name"].as_str().unwrap_or_default();
        if output == "name" {
            println!("{}", paths::label(kind, name));
            continue;
        }
        let mut cells: Vec<String> = shown.iter().map(|place| cell(&row["cells"][*place])).collect();
        if with_kind && let Some(first) = cells.first_mut() {
            *first = paths::label(kind, first);
        }
        if with_namespace && kind.is_namespaced() {
            cells.insert(0, cell(&row["object"]["metadata"]["namespace"]));
        }
        lines.push(cells);
    }
    if output == "name" {
        return;
    }
    for line in &lines {
        widths.resize(widths.len().max(line.len()), 0);
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }
    for line in &lines {
        let mut text = String::new();
        for (width, cell) in widths.iter().zip(line) {
            text.push_str(&format!("{cell:<width$}   "));
        }
        println!("{}", text.trim_end());
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::String(text) if text.is_empty() => String::new(),
        Value::String(text) => text.clone(),
        Value::Null => "<none>".to_owned(),
        other => other.to_string(),
    }
}

#[allow(clippy::too_many_arguments)]
async fn watch(
    client: &Client,
    kind: &'static Kind,
    name: Option<&str>,
    scope: Option<&str>,
    get: &Get,
    output: &str,
    revision: &str,
    mut widths: Vec<usize>,
) -> CliResult {
    let mut path = path_of(kind, None, scope, get);
    if let Some(name) = name {
        path.push_str(&format!("&fieldSelector={}", encode(&format!("metadata.name={name}"))));
    }
    path.push_str(&format!("&watch=true&resourceVersion={revision}"));
    let accept = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
    let mut stream = client.stream(&path, accept).await?.map_err(|status| refused(&status))?;
    let mut columns = Value::Null;
    while let Some(line) = stream.line().await {
        let Ok(event) = serde_json::from_slice::<Value>(&line) else { continue };
        match event["type"].as_str() {
            Some("ADDED" | "MODIFIED" | "DELETED") => {
                let mut table = event["object"].clone();
                // Only the first Table of a watch has column definitions.
                if table["columnDefinitions"].as_array().is_some_and(|columns| !columns.is_empty()) {
                    columns = table["columnDefinitions"].clone();
                }
                table["columnDefinitions"] = columns.clone();
                print_table(&table, kind, output, get.all_namespaces, false, false, &mut widths);
            }
            Some("ERROR") => {
                let message = event["object"]["message"].as_str().unwrap_or("unknown reason");
                return Err(CliError::new(format!("the watch failed: {message}")));
            }
            _ => (),
        }
    }
    Ok(())
}

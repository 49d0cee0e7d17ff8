//! `copepod get`.

use clap::Args;
use copepod_api::{Kind, Status, decode};
use kube_core::params::ListParams;
use serde_json::{Value, json};

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult, refused, unanswered},
    output::{TableColumns, list, text},
    targets,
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
    fn api<'a>(&self, client: &'a Client, kind: &Kind, scope: Option<&str>) -> Api<'a> {
        self.at.iter().fold(client.api_of(kind, scope), |api, moment| api.at(moment))
    }

    fn selectors(&self) -> ListParams {
        ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.field_selector.clone(),
            ..Default::default()
        }
    }

    fn refused(&self, status: &Status) -> CliError {
        if self.at.is_some() { unanswered(status) } else { refused(status) }
    }
}

pub async fn run(get: Get, client: &Client, namespace: Option<&str>) -> CliResult {
    let targets = targets::parse(client, &get.what).await?;
    let output = get.output.as_deref().unwrap_or("");
    if !["", "json", "yaml", "wide", "name"].contains(&output) {
        return Err(CliError::new(format!("unknown output format {output:?}")).hint("use json, yaml, wide or name"));
    }
    for (kind, _) in &targets {
        targets::check_scope(kind, namespace)?;
    }
    let scope = if get.all_namespaces { None } else { Some(namespace.unwrap_or(client.namespace())) };
    if matches!(output, "json" | "yaml") {
        return print_objects(client, &targets, scope, &get, output).await;
    }
    let mut nothing = true;
    for (kind, name) in &targets {
        let api = get.api(client, kind, scope).tables();
        let table = match name {
            Some(name) => api.get(name).await?,
            None => api.page(&get.selectors()).await?,
        };
        let table = table.map_err(|status| get.refused(&status))?;
        let has_rows = !list(&table["rows"]).is_empty();
        if has_rows && !nothing && !get.no_headers {
            println!();
        }
        nothing &= !has_rows;
        let mut printer = TablePrinter {
            get: &get,
            kind,
            with_kind: targets.len() > 1,
            shown: Vec::new(),
            columns: TableColumns::default(),
        };
        printer.print(&table, has_rows && !get.no_headers);
        if get.watch {
            let named = name.as_ref().map(|name| ListParams::default().fields(&format!("metadata.name={name}")));
            let mut changes = api.watch(&named.unwrap_or(get.selectors()), text(&table["metadata"]["resourceVersion"]));
            loop {
                printer.print(&changes.next().await?.0, false);
            }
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

async fn print_objects(
    client: &Client,
    targets: &[(&'static Kind, Option<String>)],
    scope: Option<&str>,
    get: &Get,
    output: &str,
) -> CliResult {
    let mut items = Vec::new();
    for (kind, name) in targets {
        let api = get.api(client, kind, scope);
        match name {
            Some(name) => items.push(api.get(name).await?.map_err(|status| get.refused(&status))?),
            None => items.extend(api.list(get.selectors()).await?.into_iter().map(|mut item| {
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

struct TablePrinter<'a> {
    get: &'a Get,
    kind: &'a Kind,
    with_kind: bool,
    /// Index and heading of each column. Only the first Table of a watch defines them.
    shown: Vec<(usize, String)>,
    columns: TableColumns,
}

impl TablePrinter<'_> {
    /// Columns with a priority above 0 are shown only in wide output.
    fn print(&mut self, table: &Value, with_header: bool) {
        let output = self.get.output.as_deref();
        if self.shown.is_empty() {
            let all = list(&table["columnDefinitions"]).iter().enumerate();
            let shown = all.filter(|(_, it)| output == Some("wide") || it["priority"].as_i64().unwrap_or(0) == 0);
            self.shown = shown.map(|(place, it)| (place, text(&it["name"]).to_uppercase())).collect();
        }
        let with_namespace = self.get.all_namespaces && self.kind.is_namespaced();
        let headings = self.shown.iter().map(|(_, heading)| heading.clone());
        let header = with_namespace.then(|| "NAMESPACE".to_owned()).into_iter().chain(headings).collect();
        let mut lines: Vec<Vec<String>> = with_header.then_some(header).into_iter().collect();
        for row in list(&table["rows"]) {
            let metadata = &row["object"]["metadata"];
            if output == Some("name") {
                println!("{}", targets::label(self.kind, text(&metadata["name"])));
                continue;
            }
            let mut cells: Vec<String> = self.shown.iter().map(|(place, _)| cell(&row["cells"][*place])).collect();
            if let Some(first) = cells.first_mut().filter(|_| self.with_kind) {
                *first = targets::label(self.kind, first);
            }
            lines.push(with_namespace.then(|| cell(&metadata["namespace"])).into_iter().chain(cells).collect());
        }
        if output != Some("name") {
            print!("{}", self.columns.format(&lines));
        }
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "<none>".to_owned(),
        other => other.to_string(),
    }
}

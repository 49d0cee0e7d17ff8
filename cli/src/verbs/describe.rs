//! `copepod describe`: an object's fields, status and events, for people.

use clap::Args;
use copepod_api::decode;
use serde_json::Value;

use crate::{
    client::Client,
    error::{CliError, CliResult},
    output::text,
    targets,
    workloads::events_of,
};

#[derive(Args)]
pub struct Describe {
    /// TYPE/NAME, or TYPE followed by names
    #[arg(required = true)]
    what: Vec<String>,
}

pub async fn run(describe: Describe, client: &Client, namespace: Option<&str>) -> CliResult {
    let scope = namespace.unwrap_or(client.namespace());
    for (place, (kind, name)) in targets::parse(client, &describe.what).await?.into_iter().enumerate() {
        targets::check_scope(kind, namespace)?;
        let name = name.ok_or_else(|| {
            CliError::new(format!("specify which {} to describe", kind.plural))
                .hint(format!("`copepod get {}` lists them", kind.plural))
        })?;
        if place > 0 {
            println!();
        }
        let object = client.api_of(kind, scope).get(&name).await??;
        print(&object);
        events(client, &object).await?;
    }
    Ok(())
}

fn print(object: &Value) {
    let mut object = object.clone();
    let mut meta = object["metadata"].take();
    if let Some(meta) = meta.as_object_mut() {
        meta.remove("managedFields");
        meta.remove("resourceVersion");
    }
    let conditions = object.pointer_mut("/status/conditions").map(Value::take).unwrap_or_default();
    println!("{} {}", text(&object["kind"]), text(&meta["name"]));
    let is_secret = text(&object["kind"]) == "Secret";
    let mut shown = serde_json::Map::new();
    shown.insert("metadata".to_owned(), meta);
    if let Some(fields) = object.as_object_mut() {
        for (field, mut value) in std::mem::take(fields) {
            if matches!(field.as_str(), "kind" | "apiVersion" | "metadata") {
                continue;
            }
            if let Some(status) = value.as_object_mut().filter(|_| field == "status") {
                status.remove("conditions");
            }
            // Values of Secrets are not shown.
            if is_secret && field == "data" {
                continue;
            }
            shown.insert(field, value);
        }
    }
    for line in decode::to_yaml(&Value::Object(shown)).lines() {
        println!("  {line}");
    }
    if let Some(conditions) = conditions.as_array().filter(|list| !list.is_empty()) {
        println!("Conditions:");
        for condition in conditions {
            let reason = text(&condition["reason"]);
            let message = text(&condition["message"]);
            println!("  {:<24} {:<8} {reason}  {message}", text(&condition["type"]), text(&condition["status"]));
        }
    }
}

async fn events(client: &Client, object: &Value) -> CliResult {
    let events = events_of(client, object).await?;
    if events.is_empty() {
        println!("Events: none");
        return Ok(());
    }
    println!("Events:");
    for event in events {
        let count =
            event["count"].as_u64().filter(|count| *count > 1).map_or(String::new(), |count| format!(" (x{count})"));
        println!(
            "  {}  {:<8} {:<20} {}{count}",
            text(&event["lastTimestamp"]),
            text(&event["type"]),
            text(&event["reason"]),
            text(&event["message"])
        );
    }
    Ok(())
}

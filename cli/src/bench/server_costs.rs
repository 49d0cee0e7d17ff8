//! What one request costs a server and its other clients, at one and ten times a size.

use std::{
    fs,
    time::{Duration, Instant},
};

use copepod_api::{decode::to_yaml, json::set_field};
use copepod_client::{
    connection::Client,
    error::{CliResult, ErrorContext},
    os::paths,
};
use http::Method;
use serde_json::{Map, Value, json};
use tokio::task::JoinHandle;

use super::{
    POLL_INTERVAL, RESTED,
    api::{self, BenchRequest, CONFIG_MAPS, IN_FLIGHT},
    connect,
    report::{BenchReport, rss},
    run_copepod, until,
};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// Makes a definition of about 34 kB, a usual size for operators.
const FIELDS: usize = 200;
const MORE_DEFINITIONS: usize = 10;

const READERS: usize = 50;
const PAYLOAD_BYTES: usize = 2_600;

/// Until the buffers of readers that do not read are full.
const FILLING: Duration = Duration::from_secs(3);

const OPERATIONS: usize = 10_000;

pub async fn measure(report: &BenchReport) -> CliResult {
    for scale in [1, 10] {
        on_new_server(async |client| definitions(client, report, 30 * scale).await).await?;
        on_new_server(async |client| slow_readers(client, report, 1_000 * scale).await).await?;
        on_new_server(async |client| long_patch(client, report, 40_000 * scale).await).await?;
        on_new_server(async |client| apply(client, report, 500 * scale).await).await?;
    }
    Ok(())
}

async fn on_new_server(measure: impl AsyncFnOnce(&Client) -> CliResult) -> CliResult {
    run_copepod(&["up", "--servers", "1", "--nodes", "0"])?;
    measure(&connect()?).await?;
    run_copepod(&["down"])
}

/// A definition of `things` in a group of its own.
fn definition(number: usize) -> BenchRequest {
    let field =
        |field| (format!("field{field}"), json!({"type": "string", "description": "What it is for. ".repeat(8)}));
    let mut fields: Map<String, Value> = (0..FIELDS).map(field).collect();
    fields.insert("list".to_owned(), json!({"type": "array", "items": {"type": "integer"}}));
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": fields}});
    let object = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("things.g{number}.example.org")},
        "spec": {
            "group": format!("g{number}.example.org"), "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    (Method::POST, DEFINITIONS.to_owned(), object)
}

async fn definitions(client: &Client, report: &BenchReport, n_definitions: usize) -> CliResult {
    api::run_load(client, n_definitions, 1, definition).await?;
    client.get("/openapi/v3").await??;
    let mut took = Vec::new();
    for number in n_definitions..n_definitions + MORE_DEFINITIONS {
        let (began, (_, path, object)) = (Instant::now(), definition(number));
        client.post(&path, &object).await??;
        let document = format!("apis/g{number}.example.org/v1");
        until(|| async { Ok(client.get("/openapi/v3").await??["paths"][&document].is_object()) }).await?;
        took.push(began.elapsed());
    }
    report.spread(&format!("growth: one more definition at {n_definitions} → in the OpenAPI index"), &mut took);
    Ok(())
}

async fn slow_readers(client: &Client, report: &BenchReport, n_objects: usize) -> CliResult {
    let large = |number| {
        let (method, path, mut object) = api::config_map(number);
        set_field(&mut object, ["data", "payload"], json!("x".repeat(PAYLOAD_BYTES)));
        (method, path, object)
    };
    api::run_load(client, n_objects, IN_FLIGHT, large).await?;
    tokio::time::sleep(RESTED).await;
    let before = rss("server");
    let read = async |_| CliResult::Ok(client.stream(CONFIG_MAPS, "application/vnd.kubernetes.protobuf").await??);
    let readers = futures::future::try_join_all((0..READERS).map(read)).await?;
    tokio::time::sleep(FILLING).await;
    let what = format!("growth: server, {READERS} slow readers of a protobuf list of {} MB", n_objects * 3 / 1_000);
    report.memory(&what, rss("server") - before);
    drop(readers);
    Ok(())
}

async fn long_patch(client: &Client, report: &BenchReport, n_elements: usize) -> CliResult {
    const THINGS: &str = "/apis/g0.example.org/v1/things";
    api::run_load(client, 1, 1, definition).await?;
    let thing = json!({"apiVersion": "g0.example.org/v1", "kind": "Thing", "metadata": {"name": "long"}, "list": vec![1; n_elements]});
    until(|| async { Ok(client.post(THINGS, &thing).await?.is_ok()) }).await?;
    let patch = Value::from(vec![json!({"op": "add", "path": "/list/0", "value": 2}); OPERATIONS]).to_string();
    let (patcher, path) = (client.clone(), format!("{THINGS}/long"));
    let patched =
        tokio::spawn(
            async move { patcher.send(Method::PATCH, &path, "application/json-patch+json", patch.into()).await },
        );
    let longest = longest_write(client, &patched).await?;
    patched.await.context("the patch")???;
    report.seconds(&format!("growth: longest write beside {OPERATIONS} operations on a list of {n_elements}"), longest);
    Ok(())
}

/// The longest of the small writes that one client makes, one after the other, until `other` has ended.
async fn longest_write<T>(client: &Client, other: &JoinHandle<T>) -> CliResult<Duration> {
    let (mut connection, mut longest) = (client.connect().await?, Duration::ZERO);
    while !other.is_finished() {
        let (began, object) = (Instant::now(), json!({"metadata": {"generateName": "small-"}}));
        api::done(&mut connection, Method::POST, CONFIG_MAPS, &object).await?;
        longest = longest.max(began.elapsed());
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(longest)
}

async fn apply(client: &Client, report: &BenchReport, n_objects: usize) -> CliResult {
    let file = paths::lab_dir().join("many.yaml");
    let documents: Vec<String> = (0..n_objects).map(|number| to_yaml(&api::config_map(number).2)).collect();
    fs::write(&file, documents.join("---\n")).context("a file of manifests")?;
    let applied = tokio::task::spawn_blocking(move || {
        let (kubeconfig, began) = (paths::lab_kubeconfig(), Instant::now());
        let arguments = ["apply", "--kubeconfig", &kubeconfig.to_string_lossy(), "-f", &file.to_string_lossy()];
        run_copepod(&arguments).map(|()| began.elapsed())
    });
    let longest = longest_write(client, &applied).await?;
    report.seconds(
        &format!("growth: copepod apply of {n_objects} new objects"),
        applied.await.context("copepod apply")??,
    );
    report.seconds(&format!("growth: longest write beside that apply of {n_objects}"), longest);
    Ok(())
}

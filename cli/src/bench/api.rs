//! Load for the API of any control plane.
//!
//! Each request in flight has a keep-alive connection of its own: this measures the server, not TLS handshakes.
//! Client and server share the machine.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use copepod_client::{
    connection::{Client, KeepAliveConnection, ResponseReader},
    error::{CliError, CliResult, ErrorContext},
};
use http::Method;
use k8s_openapi::api::core::v1::Pod;
use kube_core::params::ListParams;
use serde_json::{Value, json};
use tokio::task::JoinSet;

pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
pub const PODS: &str = "/api/v1/namespaces/default/pods";

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

pub const IN_FLIGHT: usize = 64;

const PAYLOAD_BYTES: usize = 512;

/// The writes that watchers get.
pub const UPDATES: usize = 100;

/// Pause between two updates, so that delivery is measured and not queueing.
const UPDATE_PAUSE: Duration = Duration::from_millis(20);

pub const PODS_A_SET: usize = 10;

/// Longer means that something is broken.
const BOUND_MAX: Duration = Duration::from_secs(120);

pub type BenchRequest = (Method, String, Value);

pub fn get(path: String) -> BenchRequest {
    (Method::GET, path, Value::Null)
}

/// A request that creates the ConfigMap with this number.
pub fn config_map(number: usize) -> BenchRequest {
    let name = format!("bench-{number}");
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
        "data": {"payload": "x".repeat(PAYLOAD_BYTES)},
    });
    (Method::POST, CONFIG_MAPS.to_owned(), object)
}

/// Durations of many requests.
pub struct LoadResult {
    pub took: Vec<Duration>,
    pub whole: Duration,
}

/// Sends `n` requests, at most `in_flight` at once.
pub async fn run_load<F>(client: &Client, n: usize, in_flight: usize, request: F) -> CliResult<LoadResult>
where
    F: Fn(usize) -> BenchRequest + Clone + Send + 'static,
{
    send_all(connections(client, in_flight).await?, n, request).await
}

pub async fn connections(client: &Client, n_connections: usize) -> CliResult<Vec<KeepAliveConnection>> {
    let mut connections = Vec::new();
    for _ in 0..n_connections {
        connections.push(client.connect().await?);
    }
    Ok(connections)
}

/// Sends `n` requests, one at a time on each connection.
pub async fn send_all<F>(connections: Vec<KeepAliveConnection>, n: usize, request: F) -> CliResult<LoadResult>
where
    F: Fn(usize) -> BenchRequest + Clone + Send + 'static,
{
    let next = Arc::new(AtomicUsize::new(0));
    let began = Instant::now();
    let mut workers: JoinSet<CliResult<Vec<Duration>>> = JoinSet::new();
    for mut connection in connections {
        let (next, request) = (next.clone(), request.clone());
        workers.spawn(async move {
            let mut took = Vec::new();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= n {
                    return Ok(took);
                }
                let (method, path, object) = request(number);
                let began = Instant::now();
                done(&mut connection, method, &path, &object).await?;
                took.push(began.elapsed());
            }
        });
    }
    let mut took = Vec::with_capacity(n);
    while let Some(of_one) = workers.join_next().await {
        took.extend(of_one.context("a worker")??);
    }
    Ok(LoadResult { took, whole: began.elapsed() })
}

/// Sends a request that has to succeed.
pub async fn done(connection: &mut KeepAliveConnection, method: Method, path: &str, object: &Value) -> CliResult {
    let content = match method {
        Method::PATCH => "application/merge-patch+json",
        _ => "application/json",
    };
    let body = if object.is_null() { Vec::new() } else { object.to_string().into_bytes() };
    let (code, bytes) = connection.exchange(method, path, content, body.into()).await?;
    if code >= 300 {
        return Err(CliError::new(format!("{path}: {code} {}", String::from_utf8_lossy(&bytes))));
    }
    Ok(())
}

/// Watches of one ConfigMap, and a connection that writes it.
pub struct Watchers {
    streams: Vec<ResponseReader>,
    writer: KeepAliveConnection,
}

impl Watchers {
    pub async fn open(client: &Client, n_watchers: usize) -> CliResult<Watchers> {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "watched"}});
        let made = client.post(CONFIG_MAPS, &object).await??;
        let revision = made["metadata"]["resourceVersion"].as_str().unwrap_or_default();
        let path = format!("{CONFIG_MAPS}?watch=true&resourceVersion={revision}&fieldSelector=metadata.name%3Dwatched");
        let mut streams = Vec::new();
        for _ in 0..n_watchers {
            streams.push(client.stream(&path, "application/json").await??);
        }
        Ok(Watchers { streams, writer: client.connect().await? })
    }

    /// The times from each write to its delivery to each watcher, and the watches, which are still open.
    pub async fn deliver(mut self) -> CliResult<(Vec<Duration>, Vec<ResponseReader>)> {
        let began = Instant::now();
        let mut watchers = JoinSet::new();
        for mut stream in self.streams {
            watchers.spawn(async move {
                let mut took = Vec::new();
                while took.len() < UPDATES {
                    let line = stream.line().await.ok_or_else(|| CliError::new("a watch closed unexpectedly"))?;
                    let now = began.elapsed();
                    let event: Value = serde_json::from_slice(&line).context("a watch")?;
                    let sent = event["object"]["data"]["at"].as_str().and_then(|at| at.parse().ok());
                    took.extend(sent.map(|sent| now.saturating_sub(Duration::from_micros(sent))));
                }
                CliResult::Ok((took, stream))
            });
        }
        for _ in 0..UPDATES {
            tokio::time::sleep(UPDATE_PAUSE).await;
            let patch = json!({"data": {"at": began.elapsed().as_micros().to_string()}});
            done(&mut self.writer, Method::PATCH, &format!("{CONFIG_MAPS}/watched"), &patch).await?;
        }
        let mut took = Vec::new();
        let mut streams = Vec::new();
        while let Some(delivered) = watchers.join_next().await {
            let (of_one, stream) = delivered.context("a watcher")??;
            took.extend(of_one);
            streams.push(stream);
        }
        Ok((took, streams))
    }
}

/// Creates nodes that exist only as objects.
pub async fn create_fake_nodes(client: &Client, n_nodes: usize) -> CliResult {
    let node = |number: usize| {
        let name = format!("paper-{number}");
        let amount = json!({"cpu": "64", "memory": "256Gi", "pods": "500"});
        let ready = json!({"type": "Ready", "status": "True", "reason": "KubeletReady"});
        let object = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
            "status": {"capacity": amount, "allocatable": amount, "conditions": [ready]},
        });
        (Method::POST, "/api/v1/nodes".to_owned(), object)
    };
    run_load(client, n_nodes, IN_FLIGHT, node).await?;
    // Other control planes taint a new node until it is ready.
    let open =
        |number: usize| (Method::PATCH, format!("/api/v1/nodes/paper-{number}"), json!({"spec": {"taints": []}}));
    run_load(client, n_nodes, IN_FLIGHT, open).await.map(drop)
}

fn fake_pod_spec() -> Value {
    let requests = json!({"cpu": "10m", "memory": "8Mi"});
    json!({"containers": [{"name": "c", "image": "paper", "resources": {"requests": requests}}]})
}

/// Creates pods without an owner one by one, and waits until all are bound.
pub async fn single_pods(client: &Client, n_pods: usize) -> CliResult<Duration> {
    let began = Instant::now();
    let bound = tokio::spawn(all_bound(client.clone(), "alone", n_pods));
    let create = move |number: usize| {
        let metadata = json!({"name": format!("alone-{number}"), "labels": {"app": "alone"}});
        let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": fake_pod_spec()});
        (Method::POST, PODS.to_owned(), object)
    };
    run_load(client, n_pods, IN_FLIGHT, create).await?;
    bound.await.context("a watch")??;
    Ok(began.elapsed())
}

/// Creates a Deployment with this many replicas, and waits until all are bound.
pub async fn one_deployment(client: &Client, replicas: usize) -> CliResult<Duration> {
    let began = Instant::now();
    let bound = tokio::spawn(all_bound(client.clone(), "set", replicas));
    client.post(DEPLOYMENTS, &deployment("set", "set", replicas, &fake_pod_spec())).await??;
    bound.await.context("a watch")??;
    Ok(began.elapsed())
}

/// Creates this many Deployments of ten replicas, and waits until all pods are bound.
pub async fn many_deployments(client: &Client, n_sets: usize) -> CliResult<Duration> {
    let began = Instant::now();
    let bound = tokio::spawn(all_bound(client.clone(), "sets", n_sets * PODS_A_SET));
    let create = move |number: usize| {
        let object = deployment(&format!("sets-{number}"), "sets", PODS_A_SET, &fake_pod_spec());
        (Method::POST, DEPLOYMENTS.to_owned(), object)
    };
    run_load(client, n_sets, IN_FLIGHT, create).await?;
    bound.await.context("a watch")??;
    Ok(began.elapsed())
}

/// Each Deployment selects its pods by its name. All pods of `app` carry that label.
fn deployment(name: &str, app: &str, replicas: usize, spec: &Value) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"set": name}},
            "template": {"metadata": {"labels": {"app": app, "set": name}}, "spec": spec},
        },
    })
}

/// Waits until all pods of an app are bound.
async fn all_bound(client: Client, app: &'static str, n_pods: usize) -> CliResult {
    all(&client, app, n_pods, |pod| pod["spec"]["nodeName"].is_string()).await
}

/// Waits, by a watch, until this many pods of an app satisfy `is_so`.
pub async fn all(client: &Client, app: &str, n_pods: usize, is_so: impl Fn(&Value) -> bool) -> CliResult {
    let mut changes = client.api::<Pod>("default").watch(&ListParams::default().labels(&format!("app={app}")), "0");
    let mut found = std::collections::BTreeSet::new();
    let deadline = tokio::time::Instant::now() + BOUND_MAX;
    while found.len() < n_pods {
        let late = |_| CliError::new(format!("timed out with {} of {n_pods} pods in the expected state", found.len()));
        let (pod, exists) = tokio::time::timeout_at(deadline, changes.next()).await.map_err(late)??;
        let name = pod["metadata"]["name"].to_string();
        if exists && is_so(&pod) {
            found.insert(name);
        } else {
            found.remove(&name);
        }
    }
    Ok(())
}

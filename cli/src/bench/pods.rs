//! Pod latency: from creation to Running, and from deletion until the object is gone.

use std::time::{Duration, Instant};

use copepod_client::{
    cluster::workloads::is_ready,
    connection::Client,
    error::{CliError, CliResult},
    output::text,
};
use k8s_openapi::api::{apps::v1::Deployment, core::v1::Pod};
use kube_core::params::{DeleteParams, ListParams};
use serde_json::{Value, json};

use super::{
    IMAGE, RESTED, api,
    report::{BenchReport, pss, rss},
    until,
};

/// A pod that takes longer to start is reported, not waited for.
const START_MAX: Duration = Duration::from_secs(60);

pub async fn one_at_a_time(client: &Client, report: &BenchReport, n_pods: usize) -> CliResult {
    let (mut started, mut ended) = (Vec::new(), Vec::new());
    for number in 0..n_pods {
        let name = format!("one-{number}");
        started.push(start(client, &name).await?);
        let began = Instant::now();
        client.api::<Pod>("default").delete(&name, &DeleteParams::default()).await??;
        until(|| async { Ok(client.api::<Pod>("default").get(&name).await?.is_err()) }).await?;
        ended.push(began.elapsed());
    }
    report.spread("pod create → Running, one at a time", &mut started);
    report.spread("pod deleted → object gone", &mut ended);
    Ok(())
}

pub async fn in_flight(client: &Client, report: &BenchReport, n_pods: usize, width: usize) -> CliResult {
    let names: Vec<String> = (0..n_pods * 2).map(|number| format!("some-{number}")).collect();
    let began = Instant::now();
    let mut starts = Vec::new();
    for chunk in names.chunks(width) {
        for outcome in futures::future::join_all(chunk.iter().map(|name| start(client, name))).await {
            starts.push(outcome?);
        }
    }
    let what = format!("pod create → Running, {width} in flight");
    report.rate(&what, names.len(), began.elapsed());
    report.spread(&what, &mut starts);
    for name in &names {
        client.api::<Pod>("default").delete(name, &DeleteParams::default()).await??;
    }
    gone(client, "bench-pod").await
}

/// Creates a pod and waits, by a watch, until it is Running.
async fn start(client: &Client, name: &str) -> CliResult<Duration> {
    let object = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "bench-pod"}},
        "spec": {"containers": [{"name": "hello", "image": IMAGE}]},
    });
    let began = Instant::now();
    let pods = client.api::<Pod>("default");
    let made = pods.create(&object, false).await??;
    let selector = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut changes = pods.watch(&selector, text(&made["metadata"]["resourceVersion"]));
    while let Ok(change) = tokio::time::timeout_at((began + START_MAX).into(), changes.next()).await {
        if change?.0["status"]["phase"] == "Running" {
            return Ok(began.elapsed());
        }
    }
    Err(CliError::new(format!("pod {name} did not start")))
}

/// Deployments on one node, timed until all their pods are Ready.
pub async fn many(client: &Client, report: &BenchReport) -> CliResult {
    for replicas in [30, 60] {
        let looked_at = async || {
            if replicas == 30 {
                tokio::time::sleep(RESTED).await;
                report.memory("server RSS, 30 pods", rss("server"));
                report.memory("agent RSS, 30 pods", rss("agent"));
                report.memory("DNS process PSS, 30 pods", pss("dns"));
                report.memory("shim PSS, mean of 30", pss("shim"));
            }
        };
        let took = time_deployment(client, &format!("many{replicas}"), replicas, looked_at).await?;
        report.seconds(&format!("Deployment of {replicas} on one node, all Ready"), took);
    }
    Ok(())
}

/// Times a Deployment until all its pods are Ready, lets the caller look at it, and deletes it.
pub async fn time_deployment(
    client: &Client,
    name: &str,
    replicas: usize,
    look: impl AsyncFnOnce(),
) -> CliResult<Duration> {
    let began = Instant::now();
    deployment(client, name, replicas).await?;
    ready(client, name, replicas).await?;
    let took = began.elapsed();
    look().await;
    client.api::<Deployment>("default").delete(name, &DeleteParams::default()).await??;
    gone(client, name).await?;
    Ok(took)
}

pub async fn deployment(client: &Client, name: &str, replicas: usize) -> CliResult {
    let object = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": {
                "containers": [{"name": "hello", "image": IMAGE, "readinessProbe": {
                    "httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": 1,
                }}],
            }},
        },
    });
    Ok(client.api::<Deployment>("default").create(&object, false).await?.map(drop)?)
}

pub async fn ready(client: &Client, app: &str, replicas: usize) -> CliResult {
    api::all(client, app, replicas, is_ready).await
}

pub async fn gone(client: &Client, app: &str) -> CliResult {
    until(|| async { Ok(pods(client, app).await?.is_empty()) }).await
}

pub async fn pods(client: &Client, app: &str) -> CliResult<Vec<Value>> {
    client.api::<Pod>("default").list(ListParams::default().labels(&format!("app={app}"))).await
}

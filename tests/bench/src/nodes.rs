//! The cost of thousands of nodes for one server.
//!
//! The server is a process of its own, so that its costs can be told from those of the nodes. The nodes are real
//! agents, each with its identity, TLS session and directory, on simulated backends
//! (`copepod_node_agent::backends::hollow`). They share the processors with the server. `COPEPOD_BENCH_NODES=100,1000`
//! sets the sizes; the nodes' directories are below `TMPDIR`.

mod agents;
mod api;
pub mod server;

use std::time::{Duration, Instant};

use copepod_api::Timestamp;
use copepod_identity::{JoinTokens, JoiningRole};
use serde_json::{Value, json};

use self::{agents::Agents, api::BenchApiClient, server::BenchServer};
use crate::figures::{Figure, quantile};

/// Default sizes. Two of them show how each figure grows.
const SIZES: &str = "100,1000";

const PODS_A_NODE: usize = 10;

/// The endpoints of a large service, and how many of them each EndpointSlice has.
const ENDPOINTS: usize = 1_000;
const ENDPOINTS_A_SLICE: usize = 100;

/// Maximum replicas of a Deployment. The first Deployment has that many if there are enough nodes.
const REPLICAS_MAX: usize = 5_000;

/// How long the idle server is observed.
const STEADY: Duration = Duration::from_secs(20);

/// The first Deployment.
const FIRST: &str = "/apis/apps/v1/namespaces/default/deployments/web-0";

/// Writes cause further writes: events, statuses, snapshots. The cluster is idle when nothing but Leases has been written
/// for this long.
const CALM: Duration = Duration::from_secs(10);

/// No node's Lease is renewed twice within this time.
const LEASE_STEP: Duration = Duration::from_secs(5);

/// Time for all nodes to acknowledge a change and to store it.
const ECHO: Duration = Duration::from_secs(4);

/// How often an endpoint changes.
const TURNS: usize = 5;

/// Time limit of each measurement.
const PATIENCE: Duration = Duration::from_secs(900);

pub fn measure(tell: &mut dyn FnMut(Figure)) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().max_blocking_threads(16).build();
    let runtime = runtime.expect("a runtime");
    let sizes = std::env::var("COPEPOD_BENCH_NODES").unwrap_or_else(|_| SIZES.into());
    for size in sizes.split(',').filter_map(|size| size.trim().parse().ok()) {
        if let Err(why) = runtime.block_on(measure_size(size, tell)) {
            eprintln!("error: {size} nodes: {why}");
        }
    }
}

async fn measure_size(n_nodes: usize, tell: &mut dyn FnMut(Figure)) -> Result<(), String> {
    let server = BenchServer::start().await?;
    let api = BenchApiClient::connect(&server).await?;
    let token = token(&api, &server).await?;
    let told = |what: &str| format!("{n_nodes} nodes: {what}");

    let begin = Instant::now();
    let agents = Agents::start(n_nodes, &server, &token).await?;
    tell(Figure::rate(told("joined"), n_nodes, begin.elapsed()));
    tell(resident(told("RSS of the server, no pods"), &server));
    steady(&told("no pods"), &api, &server, tell).await?;

    let n_pods = n_nodes * PODS_A_NODE;
    let begin = Instant::now();
    deploy(&api, n_pods).await?;
    until_available(&api, n_pods).await?;
    tell(Figure::rate(told("pods available"), n_pods, begin.elapsed()));
    service(&api).await?;
    calm(&api).await?;
    tell(resident(told("RSS of the server"), &server).at_most(1536.0));
    let at_rest = steady(&told("steady"), &api, &server, tell).await?;

    let mut reached = Vec::new();
    let (cpu, changes_begin) = (server.cpu(), Instant::now());
    for turn in 1..=TURNS {
        let begin = Instant::now();
        let written = api.put(&slice_path(0), &slice(0, turn)).await?;
        reached.extend(agents.until_told(revision_of(&written)?, begin, PATIENCE).await?);
        tokio::time::sleep(ECHO).await;
    }
    let beats = at_rest * changes_begin.elapsed().as_secs_f64();
    let each = ((server.cpu() - cpu).as_secs_f64() - beats) * 1e6 / (TURNS * n_nodes) as f64;
    tell(Figure::new(told("an endpoint, processor time of the server for each node"), each, "µs"));
    let milliseconds = |duration: Duration| duration.as_secs_f64() * 1e3;
    tell(Figure::new(told("an endpoint reaches a node, p50"), milliseconds(quantile(&mut reached, 0.5)), "ms"));
    tell(Figure::new(told("an endpoint reaches a node, p99"), milliseconds(quantile(&mut reached, 0.99)), "ms"));
    let last = milliseconds(quantile(&mut reached, 1.0));
    tell(Figure::new(told("an endpoint reaches the last node"), last, "ms").at_most(1e3));

    let n_rolled = n_pods.min(REPLICAS_MAX);
    let begin = Instant::now();
    roll(&api).await?;
    until_rolled(&api, n_rolled).await?;
    tell(Figure::rate(told(&format!("pods of a Deployment of {n_rolled} replaced")), n_rolled, begin.elapsed()));
    until_available(&api, n_pods).await?;

    calm(&api).await?;
    let (cpu, revision_before, begin) = (server.cpu(), revision(&api).await?, Instant::now());
    let lost = agents.lose_a_tenth()?;
    let end = until_elsewhere(&api, &lost, n_pods).await?;
    let took = (end - begin).as_secs_f64();
    tell(Figure::new(told("a tenth is lost, and its pods run elsewhere"), took, "s").at_most(15.0));
    // Both cores are busy during this. To compare two builds, processor time per pod is better than elapsed time, which
    // also depends on the machine.
    let each = ((server.cpu() - cpu).as_secs_f64() - at_rest * took) * 1e6 / (n_pods / 10) as f64;
    tell(Figure::new(told("a lost pod, processor time of the server"), each, "µs"));
    let written = (revision(&api).await? - revision_before) as f64 / (n_pods / 10) as f64;
    tell(Figure::new(told("a lost pod, objects written"), written, ""));
    Ok(())
}

fn resident(what: String, server: &BenchServer) -> Figure {
    Figure::new(what, server.resident_bytes() as f64 / f64::from(1 << 20), "MiB")
}

/// Measures an idle server. Returns how much of a core it uses.
async fn steady(
    what: &str,
    api: &BenchApiClient,
    server: &BenchServer,
    tell: &mut dyn FnMut(Figure),
) -> Result<f64, String> {
    calm(api).await?;
    let (cpu, revision, begin) = (server.cpu(), revision(api).await?, Instant::now());
    let written = writes_during(api, STEADY).await?;
    let busy = (server.cpu() - cpu).as_secs_f64() / begin.elapsed().as_secs_f64();
    tell(Figure::new(format!("{what}: processor time of the server"), busy * 1e2, "% of a core").at_most(10.0));
    if written > 0 {
        eprintln!("{what}: written for nobody: {}", written_after(api, revision).await?.join(" "));
    }
    tell(
        Figure::new(format!("{what}: objects other than Leases written in {} s", STEADY.as_secs()), written as f64, "")
            .at_most(0.0),
    );
    Ok(busy)
}

/// Waits until nothing but Leases is written any more.
async fn calm(api: &BenchApiClient) -> Result<(), String> {
    let begin = Instant::now();
    while writes_during(api, CALM).await? > 0 {
        if begin.elapsed() > PATIENCE {
            return Err("objects are written, and nobody asks for it".to_owned());
        }
    }
    Ok(())
}

/// Waits, and counts the writes meanwhile, except the renewals of the nodes' Leases.
async fn writes_during(api: &BenchApiClient, duration: Duration) -> Result<u64, String> {
    let (mut before, mut n_writes) = (revision(api).await?, 0);
    for _ in 0..duration.as_secs() / LEASE_STEP.as_secs() {
        tokio::time::sleep(LEASE_STEP).await;
        let leases = api.get("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases").await?;
        let items = leases["items"].as_array().into_iter().flatten();
        let n_renewed = items.filter(|lease| revision_of(lease).is_ok_and(|own| own > before)).count();
        let now = revision_of(&leases)?;
        n_writes += now - before - n_renewed as u64;
        before = now;
    }
    Ok(n_writes)
}

/// The revision of the state, which grows with each object that is written.
async fn revision(api: &BenchApiClient) -> Result<u64, String> {
    revision_of(&api.get("/api/v1/namespaces/default/configmaps?limit=1").await?)
}

/// Objects that were written after a revision.
async fn written_after(api: &BenchApiClient, revision: u64) -> Result<Vec<String>, String> {
    let mut written = Vec::new();
    for plural in ["nodes", "pods", "events"] {
        let list = api.get(&format!("/api/v1/{plural}")).await?;
        let items = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
        let newer = items.iter().filter(|item| revision_of(item).is_ok_and(|of_item| of_item > revision));
        written.extend(newer.map(|item| format!("{plural}/{}", item["metadata"]["name"])));
    }
    Ok(written)
}

fn revision_of(told: &Value) -> Result<u64, String> {
    let text = told["metadata"]["resourceVersion"].as_str().unwrap_or_default();
    text.parse().map_err(|_| format!("{text:?} is no revision"))
}

async fn token(api: &BenchApiClient, server: &BenchServer) -> Result<String, String> {
    let minted =
        JoinTokens::mint(JoiningRole::Node, server.authority_pem(), Duration::from_secs(86_400), Timestamp::now());
    let minted = minted.map_err(|error| error.to_string())?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": JoinTokens::SECRET_TYPE,
        "metadata": {"name": minted.secret_name, "namespace": JoinTokens::NAMESPACE}, "stringData": minted.data,
    });
    let path = format!("/api/v1/namespaces/{}/secrets", JoinTokens::NAMESPACE);
    // A new leader first creates its namespaces.
    let begin = Instant::now();
    loop {
        match api.post(&path, &secret).await {
            Ok(_) => return Ok(minted.text),
            Err(_) if begin.elapsed() < CALM => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(error) => return Err(error),
        }
    }
}

async fn deploy(api: &BenchApiClient, n_pods: usize) -> Result<(), String> {
    let mut left = n_pods;
    for number in 0.. {
        let replicas = left.min(REPLICAS_MAX);
        if replicas == 0 {
            break;
        }
        left -= replicas;
        let labels = json!({"app": format!("web-{number}")});
        let container = json!({"name": "web", "image": "web:1", "imagePullPolicy": "IfNotPresent"});
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": format!("web-{number}")},
            "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [container], "automountServiceAccountToken": false},
            }},
        });
        api.post("/apis/apps/v1/namespaces/default/deployments", &deployment).await?;
    }
    Ok(())
}

/// Changes the pod template of the first Deployment. Its rollout waits for no uptime, which would be all that is measured.
async fn roll(api: &BenchApiClient) -> Result<(), String> {
    let begin = Instant::now();
    loop {
        let mut deployment = api.get(FIRST).await?;
        deployment["spec"]["template"]["metadata"]["annotations"] =
            json!({"turn": "2", "copepod.io/min-uptime-seconds": "0"});
        match api.put(FIRST, &deployment).await {
            Ok(_) => return Ok(()),
            // The Deployment's status has changed in between.
            Err(_) if begin.elapsed() < CALM => (),
            Err(error) => return Err(error),
        }
    }
}

/// Waits until all pods of the first Deployment are new and available, and no old ones are left.
async fn until_rolled(api: &BenchApiClient, n_pods: usize) -> Result<(), String> {
    let begin = Instant::now();
    loop {
        let deployment = api.get(FIRST).await?;
        let is_seen = deployment["status"]["observedGeneration"] == deployment["metadata"]["generation"];
        let counts =
            ["replicas", "updatedReplicas", "availableReplicas"].map(|count| deployment["status"][count].as_u64());
        if is_seen && counts.iter().all(|count| *count == Some(n_pods as u64)) {
            return Ok(());
        }
        if begin.elapsed() > PATIENCE {
            return Err(format!("replicas, updated and available are {counts:?} after {} s", PATIENCE.as_secs()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The number of pods that serve, from the status of the Deployments.
async fn available(api: &BenchApiClient) -> Result<usize, String> {
    let list = api.get("/apis/apps/v1/namespaces/default/deployments").await?;
    let items = list["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    let available = items.iter().filter_map(|item| item["status"]["readyReplicas"].as_u64());
    Ok(available.sum::<u64>() as usize)
}

async fn until_available(api: &BenchApiClient, n_pods: usize) -> Result<(), String> {
    let begin = Instant::now();
    loop {
        let available = available(api).await?;
        if available == n_pods {
            return Ok(());
        }
        if begin.elapsed() > PATIENCE {
            return Err(format!("{available} pods are available after {} s", PATIENCE.as_secs()));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until all pods of these nodes are terminating and as many as before are available. Returns when that was
/// reached. The terminating pods remain for a while, as a silent node may come back and report how they ended.
async fn until_elsewhere(api: &BenchApiClient, lost: &[String], n_pods: usize) -> Result<Instant, String> {
    let begin = Instant::now();
    for node in lost {
        let path = format!("/api/v1/pods?fieldSelector=spec.nodeName={node}");
        let is_leaving = |pod: &Value| pod["metadata"]["deletionTimestamp"].is_string();
        while !api.get(&path).await?["items"].as_array().is_some_and(|pods| pods.iter().all(is_leaving)) {
            if begin.elapsed() > PATIENCE {
                return Err(format!("{node} is lost, and has pods after {} s", PATIENCE.as_secs()));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    loop {
        until_available(api, n_pods).await?;
        let end = Instant::now();
        // The counts in a status may lag behind.
        tokio::time::sleep(Duration::from_secs(1)).await;
        if available(api).await? == n_pods {
            return Ok(end);
        }
    }
}

/// Creates a service whose EndpointSlices are written by hand, so that no controller changes them.
async fn service(api: &BenchApiClient) -> Result<(), String> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "big"},
        "spec": {"ports": [{"name": "http", "port": 80}]},
    });
    api.post("/api/v1/namespaces/default/services", &service).await?;
    for number in 0..ENDPOINTS / ENDPOINTS_A_SLICE {
        api.post("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", &slice(number, 0)).await?;
    }
    Ok(())
}

fn slice_path(number: usize) -> String {
    format!("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/{}-{number}", agents::SLICE)
}

/// An EndpointSlice whose first endpoint is alternately ready and not ready.
fn slice(number: usize, turn: usize) -> Value {
    let endpoints: Vec<Value> = (0..ENDPOINTS_A_SLICE)
        .map(|place| {
            let is_ready = place > 0 || turn.is_multiple_of(2);
            let name = format!("big-5d4f8c7b9-{number}{place:04}");
            json!({
                "addresses": [format!("10.200.{number}.{place}")],
                "conditions": {"ready": is_ready, "serving": is_ready, "terminating": false},
                "nodeName": format!("hollow-{place}"),
                "targetRef": {"kind": "Pod", "namespace": "default", "name": name,
                              "uid": format!("9f0c2b1e-1111-4222-8333-{number:06}{place:06}")},
            })
        })
        .collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": format!("{}-{number}", agents::SLICE), "labels": {"kubernetes.io/service-name": "big"}},
        "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}], "endpoints": endpoints,
    })
}

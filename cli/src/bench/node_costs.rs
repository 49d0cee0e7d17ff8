//! What one change costs a node, at one and ten times a size of the cluster. The figures should not differ.
//!
//! There is one real node. Other pods and endpoints exist only as objects, and nothing is sent to their addresses.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use copepod_api::json;
use copepod_client::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
};
use http::Method;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::{
    Bench,
    api::{self, BenchRequest, IN_FLIGHT, PODS},
    build, build_in, connect, connect_to, pods,
    report::{BenchReport, processor_time, rss},
    run_copepod, run_in, until,
};

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

const STARTED_PODS: usize = 30;
/// Starts are timed in turn with those of an empty cluster beside, since the machine's speed changes within seconds.
const EMPTY_LAB: &str = "benchb";
const STARTS: usize = 9;
const N_POLICIES: usize = 50;
const PODS_A_NODE: usize = 100;

const CHANGES: usize = 200;
/// The median counts. The agent writes endpoints to its disk some time after it applied them, so one round pays for the
/// creation of all services.
const CHANGE_ROUNDS: usize = 3;
const CHANGE_INTERVAL: Duration = Duration::from_millis(50);
const PROBES: usize = 20;
const NODE_PORT: u16 = 30080;
const MORE_SERVICES: usize = 500;

pub async fn measure(bench: &Bench, report: &BenchReport) -> CliResult {
    for scale in [1, 10] {
        build(bench)?;
        run_copepod(&["up", "--servers", "1", "--nodes", "1"])?;
        run_in(EMPTY_LAB, &["down"])?;
        build_in(EMPTY_LAB, bench)?;
        run_in(EMPTY_LAB, &["up", "--servers", "1", "--nodes", "1"])?;
        let measured = starts_among_policies(&connect()?, report, 500 * scale).await;
        measured.and(run_in(EMPTY_LAB, &["down"]))?;
        run_copepod(&["down"])?;

        build(bench)?;
        run_copepod(&["up", "--servers", "1", "--nodes", "1"])?;
        among_services(&connect()?, report, 1_000 * scale).await?;
        run_copepod(&["down"])?;
    }
    Ok(())
}

async fn starts_among_policies(client: &Client, report: &BenchReport, n_pods: usize) -> CliResult {
    let n_nodes = n_pods / PODS_A_NODE;
    api::create_fake_nodes(client, n_nodes).await?;
    let cordon =
        |node| (Method::PATCH, format!("/api/v1/nodes/paper-{node}"), json!({"spec": {"unschedulable": true}}));
    api::run_load(client, n_nodes, 1, cordon).await?;
    let pod = |number: usize| {
        let metadata = json!({"name": format!("far-{number}"), "labels": {"group": (number % N_POLICIES).to_string()}});
        let spec = json!({"nodeName": format!("paper-{}", number / PODS_A_NODE), "containers": [{"name": "c", "image": "paper"}]});
        (Method::POST, PODS.to_owned(), json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
    };
    api::run_load(client, n_pods, IN_FLIGHT, pod).await?;
    let run = |number: usize| {
        let status = json!({"phase": "Running", "podIP": far(number), "podIPs": [{"ip": far(number)}]});
        (Method::PATCH, format!("{PODS}/far-{number}/status"), json!({"status": status}))
    };
    api::run_load(client, n_pods, IN_FLIGHT, run).await?;
    let policy = |number: usize| {
        let from = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"group": number.to_string()}}}]);
        let spec = json!({"podSelector": {}, "ingress": [{"from": from, "ports": [{"port": 8000 + number}]}]});
        let metadata = json!({"name": format!("group-{number}")});
        let object =
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
        (Method::POST, POLICIES.to_owned(), object)
    };
    api::run_load(client, N_POLICIES, 1, policy).await?;
    let [alone, took] = median_starts([&connect_to(EMPTY_LAB)?, client]).await?;
    report.seconds(&format!("growth: {STARTED_PODS} pods Ready, alone"), alone);
    report.seconds(&format!("growth: {STARTED_PODS} pods Ready, {N_POLICIES} policies, {n_pods} pods elsewhere"), took);
    let left = client.get(&format!("{PODS}/far-0")).await??;
    match left["status"]["phase"] == "Running" && left["metadata"]["deletionTimestamp"].is_null() {
        true => Ok(()),
        false => Err(CliError::new("the pods on other nodes disappeared before the measurement finished")),
    }
}

async fn median_starts(clusters: [&Client; 2]) -> CliResult<[Duration; 2]> {
    let mut took = [Vec::new(), Vec::new()];
    for round in 0..STARTS {
        for (client, took) in clusters.iter().zip(&mut took) {
            took.push(pods::time_deployment(client, &format!("round{round}"), STARTED_PODS, async || ()).await?);
        }
    }
    Ok(took.map(|mut took| {
        took.sort();
        took[STARTS / 2]
    }))
}

/// An address in the range of pods that no node of the benchmark has.
fn far(number: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 244, 128, 0).to_bits() + number as u32)
}

fn service(name: &str, mut spec: Value) -> BenchRequest {
    json::each(&mut spec, "ports").take(1).for_each(|port| json::set(port, "port", 8080));
    (
        Method::POST,
        SERVICES.to_owned(),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}),
    )
}

fn endpoints(addresses: &[(Ipv4Addr, bool)]) -> Value {
    addresses
        .iter()
        .map(|(address, is_ready)| json!({"addresses": [address], "conditions": {"ready": is_ready}}))
        .collect()
}

fn slice(service: &str, addresses: &[(Ipv4Addr, bool)]) -> BenchRequest {
    let object = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": [{"name": "", "port": 8080}],
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}}, "endpoints": endpoints(addresses),
    });
    (Method::POST, SLICES.to_owned(), object)
}

async fn among_services(client: &Client, report: &BenchReport, n_services: usize) -> CliResult {
    let told = |what: &str| format!("growth: {what}, {n_services} services");
    // Before the services, which would all be in its environment.
    pods::deployment(client, "reached", 1).await?;
    pods::ready(client, "reached", 1).await?;
    let three = |number: usize, is_third_ready| [0, 1, 2].map(|own| (far(3 * number + own), own < 2 || is_third_ready));
    api::run_load(client, n_services, IN_FLIGHT, |number| service(&format!("s{number}"), json!({"ports": [{}]})))
        .await?;
    api::run_load(client, n_services, IN_FLIGHT, move |number| slice(&format!("s{number}"), &three(number, false)))
        .await?;
    report.spread(&told("endpoint ready → its node port answers"), &mut until_in_kernel(client).await?);

    let mut connection = client.connect().await?;
    let mut rounds = Vec::new();
    for round in 0..CHANGE_ROUNDS {
        let (began, used) = (Instant::now(), processor_time("agent"));
        let mut ticks = tokio::time::interval(CHANGE_INTERVAL);
        for number in round * CHANGES..(round + 1) * CHANGES {
            ticks.tick().await;
            let patch = json!({"endpoints": endpoints(&three(number, true))});
            api::done(&mut connection, Method::PATCH, &format!("{SLICES}/s{number}"), &patch).await?;
        }
        rounds.push((processor_time("agent") - used, began.elapsed()));
    }
    rounds.sort();
    let (used, elapsed) = rounds[CHANGE_ROUNDS / 2];
    report.load(&told("agent at 20 endpoint changes a second"), used, elapsed);
    report.memory(&told("agent RSS"), rss("agent"));

    let more = |number| {
        service(&format!("more{number}"), json!({"ports": [{}], "selector": {"app": format!("more{number}")}}))
    };
    report.rate(
        &told("more services created, one at a time"),
        MORE_SERVICES,
        api::run_load(client, MORE_SERVICES, 1, more).await?.whole,
    );
    Ok(())
}

/// The times from the request that makes a real pod a ready endpoint to the first connection that reaches it.
async fn until_in_kernel(client: &Client) -> CliResult<Vec<Duration>> {
    let pod = pods::pods(client, "reached").await?.pop().unwrap_or_default();
    let address =
        |field: &str| pod["status"][field].as_str().unwrap_or_default().parse::<Ipv4Addr>().context("a pod's status");
    let (address, port) = (address("podIP")?, SocketAddr::from((address("hostIP")?, NODE_PORT)));
    let mut connection = client.connect().await?;
    for (method, path, object) in [
        service("reached", json!({"type": "NodePort", "ports": [{"nodePort": NODE_PORT}]})),
        slice("reached", &[(address, false)]),
    ] {
        api::done(&mut connection, method, &path, &object).await?;
    }
    let mut set_ready = async |is_ready| {
        let (began, patch) = (Instant::now(), json!({"endpoints": endpoints(&[(address, is_ready)])}));
        api::done(&mut connection, Method::PATCH, &format!("{SLICES}/reached"), &patch).await?;
        until(|| async { Ok(TcpStream::connect(port).await.is_ok() == is_ready) }).await?;
        CliResult::Ok(began.elapsed())
    };
    // The node catches up with all services first.
    set_ready(true).await?;
    let mut took = Vec::new();
    for _ in 0..PROBES {
        set_ready(false).await?;
        tokio::time::sleep(CHANGE_INTERVAL).await;
        took.push(set_ready(true).await?);
    }
    Ok(took)
}

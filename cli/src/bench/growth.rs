//! How costs grow with load: each benchmark runs at one, ten and a hundred times its smallest size.
//!
//! Each size has a server of its own. Times are given per object, event or pod: a constant figure means linear growth,
//! and a rising one is a defect.

use std::time::Duration;

use copepod_client::{connection::Client, error::CliResult};

use super::{
    Bench,
    api::{self, CONFIG_MAPS, IN_FLIGHT, LoadResult, PODS_A_SET},
    build, connect, pods,
    report::{BenchReport, rss},
    run_copepod,
};

const SCALES: [usize; 3] = [1, 10, 100];

/// Sizes at scale 1.
const OBJECTS: usize = 1_000;
const WATCHERS: usize = 10;
const NODES: usize = 10;
const PODS: usize = 100;
const SETS: usize = 10;

const READS: usize = 5_000;
const LISTS: usize = 10;
const PAGE: usize = 500;

pub async fn measure(bench: &Bench, report: &BenchReport) -> CliResult {
    for scale in SCALES {
        run_copepod(&["up", "--servers", "1", "--nodes", "0"])?;
        let client = connect()?;
        objects(&client, report, OBJECTS * scale).await?;
        let n_watchers = WATCHERS * scale;
        let (mut delivered, _) = api::Watchers::open(&client, n_watchers).await?.deliver().await?;
        report.spread(&format!("growth: an event to each of {n_watchers} watchers"), &mut delivered);
        run_copepod(&["down"])?;

        run_copepod(&["up", "--servers", "1", "--nodes", "0"])?;
        binding(&connect()?, report, scale).await?;
        run_copepod(&["down"])?;
    }
    build(bench)?;
    run_copepod(&["up", "--servers", "1", "--nodes", "1"])?;
    for n_pods in SCALES {
        let took = pods::time_deployment(&connect()?, &format!("growing{n_pods}"), n_pods, async || ()).await?;
        each(report, &format!("growth: containers on one node, all Ready: {n_pods}"), took, n_pods);
    }
    Ok(())
}

async fn objects(client: &Client, report: &BenchReport, n_objects: usize) -> CliResult {
    let told = |what: &str| format!("growth: {what}, {n_objects} objects");
    let before = rss("server");
    let all =
        |report: &BenchReport, what: &str, driven: &LoadResult, n: usize| each(report, &told(what), driven.whole, n);
    let created = api::run_load(client, n_objects, IN_FLIGHT, api::config_map).await?;
    all(report, "created, 64 in flight", &created, n_objects);
    report.memory(&told("memory"), rss("server") - before);
    let mut alone = api::run_load(client, OBJECTS / 10, 1, move |number| api::config_map(n_objects + number)).await?;
    report.spread(&told("one more"), &mut alone.took);
    let read = move |number: usize| api::get(format!("{CONFIG_MAPS}/bench-{}", number * 7919 % n_objects));
    let read = api::run_load(client, READS, IN_FLIGHT, read).await?;
    all(report, "GET, 64 in flight", &read, READS);
    let page = |_| api::get(format!("{CONFIG_MAPS}?limit={PAGE}"));
    let mut pages = api::run_load(client, LISTS, 1, page).await?;
    report.spread(&told(&format!("a page of {PAGE}")), &mut pages.took);
    let lists = api::run_load(client, LISTS, 1, |_| api::get(format!("{CONFIG_MAPS}?resourceVersion=0"))).await?;
    all(report, "LIST, an object", &lists, LISTS * n_objects);
    Ok(())
}

async fn binding(client: &Client, report: &BenchReport, scale: usize) -> CliResult {
    let (n_nodes, n_pods, n_sets) = (NODES * scale, PODS * scale, SETS * scale);
    api::create_fake_nodes(client, n_nodes).await?;
    let told = |what: &str, n: usize| format!("growth: {what}, {n} pods on {n_nodes} nodes");
    let took = api::single_pods(client, n_pods).await?;
    each(report, &told("created and bound", n_pods), took, n_pods);
    let took = api::one_deployment(client, n_pods).await?;
    each(report, &told("of one Deployment", n_pods), took, n_pods);
    let took = api::many_deployments(client, n_sets).await?;
    each(report, &told("of Deployments of ten", n_sets * PODS_A_SET), took, n_sets * PODS_A_SET);
    Ok(())
}

/// Reports the time per item.
fn each(report: &BenchReport, what: &str, whole: Duration, n: usize) {
    report.microseconds(what, whole / n as u32);
}

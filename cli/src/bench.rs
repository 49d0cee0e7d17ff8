//! `copepod bench`: measures the figures of the README.
//!
//! Brings up local clusters under a name of their own, beside whatever runs, and takes them down. Nothing is asserted;
//! run it on an idle machine, more than once. The API benchmarks can run against any Kubernetes cluster, to compare.

mod api;
mod growth;
mod node_costs;
mod pods;
mod report;
mod server_costs;
mod server_cpu;
mod workloads;

use std::{
    fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use clap::{Args, ValueEnum};
use copepod_client::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
};
use serde_json::json;

use self::{
    report::{BenchReport, rss},
    workloads::{ApiBench, ApiWorkload},
};
use crate::{lab::Lab, os::heap};

const LAB: &str = "bench";

const IMAGE: &str = "copepod.local/hello:1";

/// Pause between polls where no watch is used; far below what is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long to wait before memory is measured: a server packs objects that have not changed for five seconds, and
/// returns free memory to the kernel periodically.
const RESTED: Duration = heap::TRIM_INTERVAL.saturating_add(Duration::from_secs(2));

/// Longer means that something is broken.
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args)]
pub struct Bench {
    /// Path to the static binary built from manifests/hello (see manifests/demo)
    #[arg(long, required_unless_present = "against")]
    hello: Option<PathBuf>,
    /// Benchmark the API of an existing cluster, using this kubeconfig. The test objects are not deleted afterwards
    #[arg(long, value_name = "KUBECONFIG", conflicts_with_all = ["hello", "growth"])]
    against: Option<PathBuf>,
    /// With --against, run only these workloads, in this order
    #[arg(long, value_name = "WORKLOAD", value_delimiter = ',', requires = "against", conflicts_with = "hello")]
    only: Vec<ApiWorkload>,
    /// With --against, also report this local process's CPU time per operation. Repeat the flag to report the total for
    /// several processes
    #[arg(long, value_name = "PID", requires = "against", conflicts_with = "hello")]
    #[arg(value_parser = clap::value_parser!(i32).range(1..1 << 22))]
    server_pid: Vec<i32>,
    /// Number of pods to start one at a time
    #[arg(long, default_value_t = 20)]
    pods: usize,
    /// Measure how performance scales with load, instead of running the standard benchmarks
    #[arg(long, value_name = "PART", num_args = 0..=1, default_missing_value = "all")]
    growth: Option<GrowthPart>,
    /// Print one line of JSON per result
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum GrowthPart {
    All,
    /// Objects, watchers and pods
    Objects,
    /// Cost of one change on a node with many Services, pods and NetworkPolicies
    Node,
    /// Cost of one request on a server: CRDs, large lists, long patches, directories of manifests
    Server,
}

pub async fn run(bench: Bench) -> CliResult {
    if let Some(path) = &bench.against {
        let client = Client::of(path)?;
        let report = BenchReport::begin(bench.json);
        let workloads = if bench.only.is_empty() { ApiWorkload::value_variants() } else { &bench.only };
        return ApiBench { client: &client, report: &report, server_pids: &bench.server_pid }.run(workloads).await;
    }
    if std::env::var_os("COPEPOD_LAB").is_none_or(|name| name != LAB) {
        return rerun_in_own_lab().await;
    }
    run_copepod(&["down"])?;
    let report = BenchReport::begin(bench.json);
    let measured = match bench.growth {
        Some(part) => measure_growth(&bench, part, &report).await,
        None => measure(&bench, &report).await,
    };
    // Take the cluster down even after a failure.
    measured.and(run_copepod(&["down"]))
}

async fn measure_growth(bench: &Bench, part: GrowthPart, report: &BenchReport) -> CliResult {
    let is_wanted = |own| part == own || part == GrowthPart::All;
    if is_wanted(GrowthPart::Objects) {
        growth::measure(bench, report).await?;
        run_copepod(&["down"])?;
    }
    if is_wanted(GrowthPart::Node) {
        node_costs::measure(bench, report).await?;
    }
    if is_wanted(GrowthPart::Server) {
        server_costs::measure(report).await?;
    }
    Ok(())
}

async fn measure(bench: &Bench, report: &BenchReport) -> CliResult {
    let began = Instant::now();
    run_copepod(&["up", "--servers", "1", "--nodes", "0"])?;
    report.seconds("up: 1 server, answering", began.elapsed());
    report.memory("server RSS, idle", rss("server"));
    let client = connect()?;
    let api = ApiBench { client: &client, report, server_pids: &[] };
    api.run(&[ApiWorkload::Create, ApiWorkload::Read, ApiWorkload::Watch, ApiWorkload::Bind, ApiWorkload::Deployment])
        .await?;
    tokio::time::sleep(RESTED).await;
    report.memory("server RSS after all that", rss("server"));
    api.run(&[ApiWorkload::Deployments]).await?;
    run_copepod(&["down"])?;

    build(bench)?;
    let began = Instant::now();
    run_copepod(&["up", "--servers", "3", "--nodes", "3"])?;
    report.seconds("up: 3 servers + 3 nodes, all ready", began.elapsed());
    let client = connect()?;
    pods::deployment(&client, "first", 3).await?;
    pods::ready(&client, "first", 3).await?;
    report.seconds("up: 3 servers + 3 nodes, with a Deployment of 3 Ready", began.elapsed());
    tokio::time::sleep(RESTED).await;
    report.memory("agent RSS, one pod", rss("agent"));
    failures(&client, report).await?;
    run_copepod(&["down"])?;

    build(bench)?;
    run_copepod(&["up", "--servers", "1", "--nodes", "1"])?;
    let client = connect()?;
    pods::one_at_a_time(&client, report, bench.pods).await?;
    pods::in_flight(&client, report, bench.pods, 8).await?;
    pods::many(&client, report).await
}

/// Builds the image again, as `copepod down` deletes the images too.
fn build(bench: &Bench) -> CliResult {
    build_in(LAB, bench)
}

fn build_in(lab: &str, bench: &Bench) -> CliResult {
    let hello = bench.hello.as_deref().ok_or_else(|| CliError::new("--hello is required"))?;
    let file = format!("/hello={}", hello.display());
    run_in(lab, &["image", "build", IMAGE, "--file", &file, "--entrypoint", "/hello"])
}

/// How long users notice a failed node and a failed leader.
async fn failures(client: &Client, report: &BenchReport) -> CliResult {
    let began = Instant::now();
    run_copepod(&["lab", "stop", "n3"])?;
    until(|| async {
        let pods = pods::pods(client, "first").await?;
        Ok(pods
            .iter()
            .filter(|pod| copepod_client::cluster::workloads::is_ready(pod) && pod["spec"]["nodeName"] != "n3")
            .count()
            == 3)
    })
    .await?;
    report.seconds("node off → its pods Ready elsewhere", began.elapsed());
    run_copepod(&["lab", "heal", "n3"])?;

    let lab = Lab::current();
    let leader = (1..=3).find(|number| {
        let log = fs::read_to_string(lab.directory().join(format!("log/s{number}.log"))).unwrap_or_default();
        log.rfind("this server leads term") > log.rfind("this server leads no more")
    });
    let leader = leader.ok_or_else(|| CliError::new("no leader found in the server logs"))?;
    let other = (1..=3).find(|number| *number != leader).unwrap_or(1);
    let path = lab.directory().join(format!("s{other}/admin.kubeconfig"));
    let other = Client::of(&path)?;
    let began = Instant::now();
    run_copepod(&["lab", "stop", &format!("s{leader}")])?;
    until(|| async {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "after-"}});
        Ok(other.post("/api/v1/namespaces/default/configmaps", &object).await.is_ok_and(|answer| answer.is_ok()))
    })
    .await?;
    report.seconds("leader off → next write accepted", began.elapsed());
    Ok(())
}

async fn until<F: Future<Output = CliResult<bool>>>(condition: impl Fn() -> F) -> CliResult {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await? {
        if Instant::now() > deadline {
            return Err(CliError::new(format!("timed out after {} s", TIMEOUT.as_secs())));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn connect() -> CliResult<Client> {
    connect_to(LAB)
}

fn connect_to(lab: &str) -> CliResult<Client> {
    let path = Lab::named(lab).directory().join("s1/admin.kubeconfig");
    Client::of(&path)
}

/// The environment chooses the lab, so the benchmark runs in a process with an environment of its own.
async fn rerun_in_own_lab() -> CliResult {
    let own = std::env::current_exe().context("failed to find the copepod binary")?;
    let status = Command::new(own).args(std::env::args_os().skip(1)).env("COPEPOD_LAB", LAB).status();
    match status.context("copepod bench")?.success() {
        true => Ok(()),
        false => Err(CliError::new("the benchmark did not finish")),
    }
}

fn run_copepod(arguments: &[&str]) -> CliResult {
    run_in(LAB, arguments)
}

fn run_in(lab: &str, arguments: &[&str]) -> CliResult {
    let own = std::env::current_exe().context("failed to find the copepod binary")?;
    let mut command = Command::new(own);
    command.args(arguments).env("COPEPOD_LAB", lab).stdin(Stdio::null());
    if arguments.first() == Some(&"up") {
        // The benchmark must not change the user's current context.
        command.env("KUBECONFIG", "/dev/null");
    }

    let output = command.output().context("copepod")?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(CliError::new(format!("copepod {}: {}", arguments.join(" "), errors.trim())))
}

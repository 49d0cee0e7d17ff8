//! The workloads that compare the APIs of control planes, and their sizes.

use std::time::Duration;

use clap::ValueEnum;
use copepod_client::{connection::Client, error::CliResult};

use super::{
    api::{self, BenchRequest, CONFIG_MAPS, IN_FLIGHT, PODS_A_SET, Watchers},
    report::BenchReport,
    server_cpu::ServerCpu,
};

/// A list of them is about 5 MB.
const OBJECTS: usize = 5_000;
const READS: usize = 20_000;
const LISTS: usize = 20;
const WATCHERS: usize = 200;

const NODES: usize = 1_000;
const PODS: usize = 5_000;
const SETS: usize = 500;

/// A control plane that takes longer to bind the pods of a workload gets a bound instead of a figure. It is shorter
/// than the time after which `api::all` fails.
const TIME_LIMIT: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub enum ApiWorkload {
    /// Create ConfigMaps
    Create,
    /// Get and list the ConfigMaps created by `create`
    Read,
    /// Deliver writes to many watchers
    Watch,
    /// Create nodes, and pods that are bound to them
    Bind,
    /// Create one large Deployment on the nodes created by `bind`
    Deployment,
    /// Create many small Deployments on the nodes created by `bind`
    Deployments,
}

pub struct ApiBench<'a> {
    pub client: &'a Client,
    pub report: &'a BenchReport,
    /// The processes whose CPU time is reported.
    pub server_pids: &'a [i32],
}

impl ApiBench<'_> {
    /// Ends early after a workload that reaches the time limit, as the rest of its work would slow the next one.
    pub async fn run(&self, workloads: &[ApiWorkload]) -> CliResult {
        for (place, workload) in workloads.iter().enumerate() {
            if !self.finishes(*workload).await? && place + 1 < workloads.len() {
                eprintln!("warning: the cluster is still busy with the last workload, so the others are left out");
                break;
            }
        }
        Ok(())
    }

    async fn finishes(&self, workload: ApiWorkload) -> CliResult<bool> {
        match workload {
            ApiWorkload::Create => self.create().await.map(|()| true),
            ApiWorkload::Read => self.read().await.map(|()| true),
            ApiWorkload::Watch => self.watch().await.map(|()| true),
            ApiWorkload::Bind => {
                api::create_fake_nodes(self.client, NODES).await?;
                let what = format!("create + bind {PODS} pods on {NODES} nodes");
                let rate = |took: Duration| (PODS as f64 / took.as_secs_f64(), "/s");
                self.pods(&what, PODS, api::single_pods(self.client, PODS), rate).await
            }
            ApiWorkload::Deployment => {
                let what = format!("Deployment of {PODS}, created → all bound");
                self.pods(&what, PODS, api::one_deployment(self.client, PODS), seconds).await
            }
            ApiWorkload::Deployments => {
                let what = format!("{SETS} Deployments of {PODS_A_SET}, created → all bound");
                self.pods(&what, SETS * PODS_A_SET, api::many_deployments(self.client, SETS), seconds).await
            }
        }
    }

    async fn create(&self) -> CliResult {
        self.requests("create ConfigMaps, 64 in flight", OBJECTS, IN_FLIGHT, api::config_map).await?;
        self.requests("create, one at a time", OBJECTS / 10, 1, |number| api::config_map(OBJECTS + number)).await
    }

    async fn read(&self) -> CliResult {
        self.requests("GET, 64 in flight", READS, IN_FLIGHT, |_| api::get(format!("{CONFIG_MAPS}/bench-0"))).await?;
        // Copepod's audit log sums up repeated reads of one object. Each of these has an event of its own.
        let different = |number: usize| api::get(format!("{CONFIG_MAPS}/bench-{}", number % OBJECTS));
        self.requests("GET of different objects, 64 in flight", READS, IN_FLIGHT, different).await?;
        self.requests("LIST of 5 MB", LISTS, 1, |_| api::get(format!("{CONFIG_MAPS}?resourceVersion=0"))).await
    }

    async fn requests<F>(&self, what: &str, n: usize, in_flight: usize, request: F) -> CliResult
    where
        F: Fn(usize) -> BenchRequest + Clone + Send + 'static,
    {
        let connections = api::connections(self.client, in_flight).await?;
        let cpu = ServerCpu::start(self.server_pids)?;
        let mut load = api::send_all(connections, n, request).await?;
        self.report_cpu(what, &cpu, n, false)?;
        self.report.rate(what, n, load.whole);
        self.report.spread(what, &mut load.took);
        Ok(())
    }

    async fn watch(&self) -> CliResult {
        let what = format!("watch fan-out, {WATCHERS} watchers, write → delivered");
        let watchers = Watchers::open(self.client, WATCHERS).await?;
        let cpu = ServerCpu::start(self.server_pids)?;
        let (mut delivered, streams) = watchers.deliver().await?;
        self.report_cpu(&what, &cpu, api::UPDATES, false)?;
        drop(streams);
        self.report.spread(&what, &mut delivered);
        Ok(())
    }

    /// Returns whether the pods were bound within the time limit.
    async fn pods(
        &self,
        what: &str,
        n_pods: usize,
        binding: impl Future<Output = CliResult<Duration>>,
        figure: impl Fn(Duration) -> (f64, &'static str),
    ) -> CliResult<bool> {
        let cpu = ServerCpu::start(self.server_pids)?;
        let took = tokio::time::timeout(TIME_LIMIT, binding).await.ok().transpose()?;
        self.report_cpu(what, &cpu, n_pods, took.is_none())?;
        let (value, unit) = figure(took.unwrap_or(TIME_LIMIT));
        self.report.figure_or_bound(what, value, unit, took.is_none());
        Ok(took.is_some())
    }

    fn report_cpu(&self, what: &str, cpu: &ServerCpu<'_>, n_operations: usize, is_bound: bool) -> CliResult {
        if let Some(used) = cpu.used()? {
            let each = used.as_secs_f64() * 1e6 / n_operations as f64;
            self.report.figure_or_bound(&format!("{what}, server CPU"), each, "µs", is_bound);
        }
        Ok(())
    }
}

fn seconds(took: Duration) -> (f64, &'static str) {
    (took.as_secs_f64(), "s")
}

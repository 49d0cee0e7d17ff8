//! `copepod report`: one archive for a bug report, from all machines that answer.
//!
//! The archive gets no Secret, no ConfigMap, no pod spec, no container log, and no message that
//! may quote a user's program. Every text also passes through the `Redactor`.

mod messages;
mod redactor;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use copepod_api::{Timestamp, percent_encoding::encode};
use copepod_base::machine_report::ReportFiles;
use flate2::{Compression, write::GzEncoder};
use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Event, Node, Pod, Secret};
use kube_core::params::ListParams;
use serde_json::Value;

pub use self::redactor::Redactor;
use crate::{
    connection::{Client, Global, connect},
    error::{CliError, CliResult, ErrorContext},
    output::{list, table, text, with_progress},
};

/// A machine runs its checks and several programs before it answers.
const ANSWER_MAX: Duration = Duration::from_secs(30);

const MACHINES_AT_ONCE: usize = 16;

#[derive(Args)]
#[command(after_help = "Examples:\n  copepod report\n  copepod report --node n1 --node n2 -o report.tar.gz")]
pub struct ReportArgs {
    /// File to create [default: copepod-report-DATE-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Collect data only from this node and the servers; can be repeated
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
}

#[derive(Default)]
struct Report {
    /// Texts by their paths in the archive.
    files: BTreeMap<String, String>,
    /// What could not be collected, and why.
    missing: Vec<String>,
    n_machines: usize,
    has_silent_machine: bool,
}

/// `this_machine` collects the part of the machine that the command runs on, if it may.
pub async fn run(
    args: ReportArgs,
    global: &Global,
    this_machine: impl AsyncFnOnce() -> CliResult<Option<ReportFiles>>,
) -> CliResult {
    let name = format!("copepod-report-{}", Timestamp::now().strftime("%Y%m%d-%H%M%S"));
    let path = args.output.unwrap_or_else(|| format!("{name}.tar.gz").into());
    if path.exists() {
        return Err(CliError::new(format!("{} exists", path.display())).hint("choose another file with -o"));
    }
    let mut report = Report::default();
    let mut redactor = Redactor::default();
    match connect(global).await {
        Ok(client) => {
            let collected = report.add_cluster(&client, &args.nodes);
            redactor = with_progress(|| "asking the machines".to_owned(), collected).await?;
        }
        Err(error) => report.missing.push(format!("the cluster: {}", error.message)),
    }
    if report.n_machines == 0 || report.has_silent_machine {
        match this_machine().await {
            Ok(Some(files)) => report.add_machine("this-machine", files),
            Ok(None) => (),
            Err(error) => report.missing.push(format!("this machine: {}", error.message)),
        }
    }
    if report.files.is_empty() {
        return Err(CliError::new(format!("nothing could be collected: {}", report.missing.join("; ")))
            .hint("run it as an administrator of the cluster, or as root on the machine in question"));
    }
    if !redactor.knows_secrets() {
        report.leave_out_logs();
    }
    let missing: String = report.missing.iter().map(|what| format!("not included: {what}\n")).collect();
    let summary = format!("written by copepod {} at {}\n{missing}", env!("CARGO_PKG_VERSION"), Timestamp::now());
    report.files.insert("summary.txt".into(), summary);
    write_archive(&path, &name, &report.files, &redactor).context(path.display())?;
    eprint!("{}", redactor.redact(&missing));
    println!("wrote {}; it has names, addresses and logs, so read it before you share it", path.display());
    Ok(())
}

impl Report {
    /// Returns a redactor that knows the cluster's Secrets, if they can be read.
    async fn add_cluster(&mut self, client: &Client, wanted_nodes: &[String]) -> CliResult<Redactor> {
        let server = self.add_json(client, "server.json", "/copepod/v1/server").await;
        if server.is_none() && !client.is_reachable().await {
            return Ok(Redactor::default());
        }
        self.add_json(client, "versions.json", "/copepod/v1/upgrade").await;
        let alerts = self.take("alerts", async { Ok(client.get("/copepod/v1/alerts?namespace=").await??) }).await;
        self.files.extend(alerts.map(|alerts| ("cluster/alerts.json".into(), messages::alerts(alerts))));
        let nodes = self.take("nodes", client.api::<Node>(None).all()).await;
        self.files.extend(nodes.iter().map(|nodes| ("cluster/nodes.json".into(), node_states(nodes))));
        let pods = self.take("pods", client.api::<Pod>(None).all()).await;
        self.files.extend(pods.map(|pods| ("cluster/pods.txt".into(), pod_table(&pods))));

        let names = nodes.iter().flatten().map(|node| text(&node["metadata"]["name"]).to_owned());
        let names: Vec<String> = names.collect();
        if let Some(unknown) = wanted_nodes.iter().find(|name| nodes.is_some() && !names.contains(name)) {
            return Err(
                CliError::new(format!("node {unknown:?} not found")).hint("`copepod get nodes` shows the names")
            );
        }
        self.add_machines(client, server.as_ref(), if wanted_nodes.is_empty() { &names } else { wanted_nodes }).await;

        let warnings = ListParams::default().fields("type=Warning");
        let events = self.take("events", client.api::<Event>(None).list(warnings)).await;
        // Last, so that it also has the Secrets that were created meanwhile.
        let Some(secrets) = self.take("events, which may quote Secrets", client.api::<Secret>(None).all()).await else {
            return Ok(Redactor::default());
        };
        self.files.extend(events.map(|events| ("cluster/warning-events.txt".into(), messages::event_lines(&events))));
        Redactor::of(&secrets)
    }

    async fn add_machines(&mut self, client: &Client, server: Option<&Value>, nodes: &[String]) {
        let mut machines = Vec::new();
        for member in server.iter().flat_map(|server| list(&server["members"])) {
            let name = text(&member["name"]);
            machines.push((format!("servers/{name}"), client.member(name), "/copepod/v1/report".to_owned()));
        }
        for node in nodes {
            let path = format!("/api/v1/nodes/{}/proxy/debug/report", encode(node));
            machines.push((format!("nodes/{node}"), client.clone(), path));
        }
        let asked = stream::iter(machines).map(async |(directory, client, path)| {
            let files = async {
                let answer = client.get(&path).await??;
                serde_json::from_value(answer).context("its answer")
            };
            (directory, in_time::<ReportFiles>(files).await)
        });
        for (directory, files) in asked.buffered(MACHINES_AT_ONCE).collect::<Vec<_>>().await {
            match files {
                Ok(files) => self.add_machine(&directory, files),
                Err(error) => {
                    self.has_silent_machine = true;
                    self.missing.push(format!("{directory}: {}", error.message));
                }
            }
        }
    }

    fn add_machine(&mut self, directory: &str, files: ReportFiles) {
        self.n_machines += 1;
        // A node must not choose paths outside its directory.
        self.files.extend(files.into_iter().map(|(name, text)| (format!("{directory}/{}", file_name(&name)), text)));
    }

    /// A daemon's log may quote a Secret, which cannot be redacted unless it is known.
    fn leave_out_logs(&mut self) {
        self.files.retain(|path, _| !path.ends_with(".log") || path.ends_with("/kernel.log"));
        let reason = "the logs of the daemons, because they may quote Secrets that could not be read";
        self.missing.push(format!("{reason}; `journalctl -u 'copepod-*'` prints them on each machine"));
    }

    async fn add_json(&mut self, client: &Client, name: &str, path: &str) -> Option<Value> {
        let value = self.take(name, async { Ok(client.get(path).await??) }).await?;
        self.files.insert(format!("cluster/{name}"), format!("{value:#}\n"));
        Some(value)
    }

    async fn take<T>(&mut self, what: &str, request: impl Future<Output = CliResult<T>>) -> Option<T> {
        in_time(request).await.map_err(|error| self.missing.push(format!("{what}: {}", error.message))).ok()
    }
}

async fn in_time<T>(request: impl Future<Output = CliResult<T>>) -> CliResult<T> {
    let late = |_| CliError::new(format!("no answer within {} s", ANSWER_MAX.as_secs()));
    tokio::time::timeout(ANSWER_MAX, request).await.map_err(late)?
}

fn file_name(name: &str) -> String {
    let name = name.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"-.".contains(letter), "_");
    format!("{}{name:.80}", if name.is_empty() || name.starts_with('.') { "_" } else { "" })
}

/// Without annotations, which anybody may have filled with anything.
fn node_states(nodes: &[Value]) -> String {
    let state = |node: &Value| {
        let metadata = &node["metadata"];
        serde_json::json!({"name": metadata["name"], "labels": metadata["labels"], "spec": node["spec"], "status": node["status"]})
    };
    format!("{:#}\n", nodes.iter().map(state).collect::<Value>())
}

fn pod_table(pods: &[Value]) -> String {
    let row = |pod: &Value| {
        let container = |status: &Value| {
            let states = status["state"].as_object().into_iter().flatten();
            let state = states.map(|(state, details)| details["reason"].as_str().unwrap_or(state)).next();
            format!("{}={}/{}", text(&status["name"]), state.unwrap_or("unknown"), status["restartCount"])
        };
        let containers: Vec<String> = list(&pod["status"]["containerStatuses"]).iter().map(container).collect();
        let [namespace, name, node, phase] =
            ["/metadata/namespace", "/metadata/name", "/spec/nodeName", "/status/phase"]
                .map(|field| pod.pointer(field).map_or("-", text).to_owned());
        [namespace, name, node, phase, containers.join(",")]
    };
    let head = ["NAMESPACE", "NAME", "NODE", "PHASE", "CONTAINER=STATE/RESTARTS"].map(str::to_owned);
    table(&[head].into_iter().chain(pods.iter().map(row)).collect::<Vec<_>>())
}

fn write_archive(path: &Path, root: &str, files: &BTreeMap<String, String>, redactor: &Redactor) -> io::Result<()> {
    let file = copepod_base::os::create_new(path, 0o600)?;
    let write = || {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
        for (name, text) in files {
            let text = redactor.redact(text);
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(Timestamp::now().as_second().unsigned_abs());
            archive.append_data(&mut header, format!("{root}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish().map(drop)
    };
    // Half an archive would look like a whole one.
    write().inspect_err(|_| drop(std::fs::remove_file(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_names_files_only_in_its_directory() {
        assert_eq!(["agent.log", "../../x", "..", ""].map(file_name), ["agent.log", "_.._.._x", "_..", "_"]);
    }
}

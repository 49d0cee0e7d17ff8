//! `copepod top`: current CPU and memory usage of nodes and pods, the busiest first, what is reserved on nodes,
//! and how full their disks are.

mod disks;
mod named;
mod past;

use std::{cmp::Reverse, collections::BTreeMap};

use clap::{Args, ValueEnum};
use copepod_api::{CollectMap, Quantity, pod::resource_requests::ResourceAmounts};
use copepod_problems::{LossReport, MachineDisks};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube_core::params::ListParams;
use serde_json::Value;

use crate::{
    cluster::{
        disk_usage, node_loss,
        reservations::{self, percentage},
        targets,
    },
    connection::Client,
    error::{CliError, CliResult},
    flags::moments::IntervalArgs,
    output,
};

/// The columns of `top nodes`. Scripts rely on their positions, so new ones go at the end.
const NODE_COLUMNS: [&str; 12] = [
    "NAME",
    "CPU",
    "CPU%",
    "MEMORY",
    "MEMORY%",
    "RESERVED-CPU",
    "RESERVED-CPU%",
    "RESERVED-MEMORY",
    "RESERVED-MEMORY%",
    "DISK",
    "DISK%",
    "IF-LOST",
];

#[derive(Args)]
pub struct Top {
    /// Resource to show: nodes, pods, disks, workloads, routes, or the name of a service or workload
    #[arg(default_value = "nodes")]
    what: String,
    /// Show only this node, pod, service or workload
    name: Option<String>,
    /// Label selector, such as app=web,tier!=cache
    #[arg(long = "selector", short = 'l', conflicts_with = "since")]
    labels: Option<String>,
    /// Show usage in all namespaces
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    #[command(flatten)]
    interval: IntervalArgs,
}

impl Top {
    /// Returns the table to show, and the name that limits it.
    fn subject(&self) -> CliResult<(What, Option<&str>)> {
        let (what, name) = match (What::from_str(&self.what, false), self.name.as_deref()) {
            (Ok(what), name) => (what, name),
            (Err(_), None) => match self.what.strip_prefix("node/") {
                Some(node) => (What::Nodes, Some(node)),
                None => (What::Pods, Some(self.what.as_str())),
            },
            (Err(_), Some(_)) => {
                return Err(CliError::new("specify one name, alone or after nodes, pods or workloads"));
            }
        };

        if name.is_some() && (self.all_namespaces || self.labels.is_some()) {
            return Err(CliError::new("a name cannot be combined with --all-namespaces or --selector"));
        }
        Ok((what, name))
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum What {
    #[value(alias = "node", alias = "no")]
    Nodes,
    #[value(alias = "pod", alias = "po")]
    Pods,
    #[value(alias = "disk")]
    Disks,
    #[value(alias = "workload")]
    Workloads,
    #[value(alias = "route")]
    Routes,
}

/// CPU in thousandths of a core, and memory in bytes.
#[derive(Clone, Copy, Default)]
struct Amounts {
    cpu: i64,
    memory: i64,
}

impl Amounts {
    fn read(amounts: &Value) -> Amounts {
        let read = |name: &str| amounts[name].as_str().and_then(|text| Quantity::parse(text).ok());
        Amounts {
            cpu: read("cpu").map_or(0, |cpu| cpu.milli()),
            memory: read("memory").map_or(0, |memory| memory.value()),
        }
    }

    fn told(self) -> [String; 2] {
        [format!("{}m", self.cpu), format!("{}Mi", self.memory >> 20)]
    }

    /// The cells for CPU and memory, each followed by its share of the whole.
    fn with_shares(self, whole: Amounts) -> [String; 4] {
        let [cpu, memory] = self.told();
        [cpu, percentage(self.cpu, whole.cpu), memory, percentage(self.memory, whole.memory)]
    }
}

pub async fn run(top: Top, client: &Client, namespace: &str) -> CliResult {
    let selector = || ListParams { label_selector: top.labels.clone(), ..ListParams::default() };
    let metrics = |kind, plural, namespace| client.custom_api(["metrics.k8s.io", "v1beta1", kind, plural], namespace);
    let (interval, scope) = (top.interval.resolve()?, if top.all_namespaces { "" } else { namespace });
    let (what, name) = top.subject()?;
    let selected = match (what, name) {
        (_, None) => None,
        (What::Nodes, Some(name)) => Some(named::node(client, name).await?),
        (What::Pods, Some(name)) if interval.is_none() => Some(named::pods(client, namespace, name).await?),
        (What::Pods | What::Workloads, Some(name)) => {
            let (kind, name) = targets::one_workload(client, namespace, &[name.to_owned()]).await?;
            return past::run(client, &[&*kind.plural], scope, Some(name.as_str()), interval).await;
        }
        _ => return Err(CliError::new("a name works only with nodes, pods and workloads")),
    };

    let mut lines = match what {
        What::Workloads | What::Routes if top.labels.is_some() => {
            return Err(CliError::new("--selector works only with nodes, pods and disks: the history has no labels"));
        }
        What::Disks if interval.is_some() => {
            return Err(CliError::new("the history has no disks; run `copepod top disks` without --since and --until"));
        }
        What::Disks => {
            let mut machines = disk_usage::of_machines(client, true).await?;
            if top.labels.is_some() {
                let selected = client.api::<Node>(None).list(selector()).await?;
                let is_selected = |name: &str| selected.iter().any(|node| node["metadata"]["name"] == name);
                machines.retain(|it| it.machine.kind == "Node" && is_selected(&it.machine.name));
            }

            print!("{}", disks::render(&machines));
            return Ok(());
        }
        What::Nodes if interval.is_some() => return past::run(client, past::NODES, "", name, interval).await,
        What::Pods if interval.is_some() => return past::run(client, past::WORKLOADS, scope, None, interval).await,
        What::Workloads => return past::run(client, past::WORKLOADS, scope, None, interval).await,
        What::Routes => return past::run(client, past::ROUTES, scope, None, interval).await,
        What::Nodes => {
            let taken = metrics("NodeMetrics", "nodes", None).list(selector()).await;
            let taken = taken.map_err(|error| match error.is_forbidden() {
                true => error.hint("`copepod top pods` shows the pods of your namespace"),
                false => error,
            })?;
            let reserved = reserved_by_node(client).await;
            if let Err(error) = &reserved {
                eprintln!("warning: cannot show what is reserved: {}", error.message);
            }

            let (machines, losses) = tokio::join!(disk_usage::space_of_machines(client), node_loss::latest(client));
            let losses = losses.unwrap_or_default();

            nodes(&taken, &client.api::<Node>(None).list(selector()).await?, reserved.ok().as_ref(), &machines, &losses)
        }
        What::Pods => {
            let api = metrics("PodMetrics", "pods", (!top.all_namespaces).then_some(namespace));
            pods(&api.list(selector()).await?, top.all_namespaces)
        }
    };
    if let Some(selected) = selected {
        let rows = lines.split_off(1);
        lines.extend(rows.into_iter().filter(|row| row.first().is_some_and(|name| selected.contains(name))));
    }
    if lines.len() == 1 {
        eprintln!("no metrics available yet; try again in a few seconds");
        return Ok(());
    }
    print!("{}", output::table(&lines));
    Ok(())
}

async fn reserved_by_node(client: &Client) -> CliResult<BTreeMap<String, ResourceAmounts>> {
    let not_ended = ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed");
    let pods = client.api::<Pod>(None).list(not_ended).await?;

    reservations::by_node(&pods)
}

/// Builds the table of nodes. `reserved` is `None` if the pods could not be listed.
fn nodes(
    taken: &[Value],
    nodes: &[Value],
    reserved: Option<&BTreeMap<String, ResourceAmounts>>,
    machines: &[MachineDisks],
    losses: &LossReport,
) -> Vec<Vec<String>> {
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let whole: BTreeMap<String, Amounts> =
        nodes.iter().map(|node| (name(node), Amounts::read(&node["status"]["allocatable"]))).collect_map();
    let mut taken: Vec<(String, Amounts)> =
        taken.iter().map(|node| (name(node), Amounts::read(&node["usage"]))).collect();
    taken.sort_by_key(|(name, amounts)| (Reverse(amounts.cpu), name.clone()));

    let mut lines = vec![NODE_COLUMNS.map(str::to_owned).to_vec()];
    for (name, usage) in taken {
        let allocatable = whole.get(&name).copied().unwrap_or_default();
        let reserved_cells = match reserved {
            Some(reserved) => {
                let requests = reserved.get(&name).cloned().unwrap_or_default();
                Amounts { cpu: requests.cpu, memory: requests.memory }.with_shares(allocatable)
            }
            None => ["?"; 4].map(str::to_owned),
        };
        let disk_cells = disks::node_cells(machines, &name);
        let if_lost = match losses.nodes.iter().find(|loss| loss.node == name) {
            Some(loss) if losses.is_current => loss.summary(),
            Some(loss) => format!("{},stale", loss.summary()),
            None => "?".to_owned(),
        };

        lines.push(
            [name]
                .into_iter()
                .chain(usage.with_shares(allocatable))
                .chain(reserved_cells)
                .chain(disk_cells)
                .chain([if_lost])
                .collect(),
        );
    }

    lines
}

fn pods(taken: &[Value], with_namespace: bool) -> Vec<Vec<String>> {
    let mut pods: Vec<(Vec<String>, Amounts)> = Vec::new();
    for pod in taken {
        let mut sum = Amounts::default();
        for container in pod["containers"].as_array().into_iter().flatten() {
            let own = Amounts::read(&container["usage"]);
            sum = Amounts { cpu: sum.cpu + own.cpu, memory: sum.memory + own.memory };
        }
        let fields: &[&str] = if with_namespace { &["namespace", "name"] } else { &["name"] };
        let named = fields.iter().map(|field| pod["metadata"][field].as_str().unwrap_or_default().to_owned());
        pods.push((named.collect(), sum));
    }
    pods.sort_by_key(|(name, amounts)| (Reverse(amounts.cpu), name.clone()));
    let head: &[&str] =
        if with_namespace { &["NAMESPACE", "NAME", "CPU", "MEMORY"] } else { &["NAME", "CPU", "MEMORY"] };
    let mut lines = vec![head.iter().map(|word| (*word).to_owned()).collect()];
    lines.extend(pods.into_iter().map(|(name, amounts)| name.into_iter().chain(amounts.told()).collect::<Vec<_>>()));
    lines
}

#[cfg(test)]
mod tests {
    use copepod_problems::NodeLoss;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_busiest_come_first_with_their_share() {
        let node =
            |name: &str, cpu: &str| json!({"metadata": {"name": name}, "usage": {"cpu": cpu, "memory": "512Mi"}});
        let whole = json!({"metadata": {"name": "n2"}, "status": {"allocatable": {"cpu": "2", "memory": "1Gi"}}});
        let usage = [node("n1", "100m"), node("n2", "500000001n")];
        let requests = ResourceAmounts { cpu: 1500, memory: 256 << 20, ..ResourceAmounts::default() };
        let reserved = BTreeMap::from([("n2".to_owned(), requests)]);

        let loss = NodeLoss { node: "n2".to_owned(), ..NodeLoss::default() };
        let stale = LossReport { nodes: vec![loss], ..LossReport::default() };
        assert_eq!(nodes(&usage, &[], None, &[], &stale)[1][11], "ok,stale");

        let losses = LossReport { is_current: true, ..stale };
        let lines = nodes(&usage, std::slice::from_ref(&whole), Some(&reserved), &[], &losses);
        assert_eq!(lines[1], ["n2", "501m", "25%", "512Mi", "50%", "1500m", "75%", "256Mi", "25%", "?", "?", "ok"]);
        assert_eq!(lines[2][..9], ["n1", "100m", "?", "512Mi", "?", "0m", "?", "0Mi", "?"], "it has just gone");
        assert_eq!(
            nodes(&usage, &[whole], None, &[], &LossReport::default())[1][..9],
            ["n2", "501m", "25%", "512Mi", "50%", "?", "?", "?", "?"]
        );

        let of = |cpu: &str| json!({"name": "c", "usage": {"cpu": cpu, "memory": "1Mi"}});
        let pod = json!({"metadata": {"name": "a", "namespace": "d"}, "containers": [of("10m"), of("5m")]});
        let taken = [pod];
        assert_eq!(pods(&taken, false)[1], ["a", "15m", "2Mi"]);
        assert_eq!(pods(&taken, true)[1], ["d", "a", "15m", "2Mi"]);
    }
}

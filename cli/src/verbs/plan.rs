//! `copepod plan`: forecasts the result of applying manifests or of a drain, including the nodes of new pods. Nothing is changed.

pub(super) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use copepod_api::Kind;
use http::Method;
use serde_json::{Value, json};

use self::volumes::DeletedVolumes;
use super::{
    apply::{
        one_by_one,
        transaction::{ApplyOptions, CheckedParts, Transactions, kinds_of, print_warnings},
    },
    history::list,
    manifests::{self, ObjectManifest, sources::ManifestSources},
    progress::with_progress,
    resources::paths::label_of,
};
use crate::{
    client::{Client, ObjectResult, refused},
    error::CliResult,
};

#[derive(Args)]
#[command(after_help = "Examples:\n  copepod plan -f app/ --prune\n  copepod plan --drain n1")]
pub struct PlanArgs {
    #[command(flatten)]
    sources: ManifestSources,
    #[command(flatten)]
    options: ApplyOptions,
    /// Forecast a drain of these nodes, and list the volumes that would stay behind
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with_all = ["files", "kustomize"])]
    drain: Vec<String>,
    /// Output format
    #[arg(long, short, value_parser = ["json"])]
    output: Option<String>,
}

pub async fn run(plan: PlanArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    if !plan.drain.is_empty() {
        let objects = drain_objects(client, &plan.drain).await?;
        let txn = json!({"manager": "copepod", "objects": objects});
        let forecast = forecast(client, txn.to_string()).await?.map_err(|status| refused(&status))?;
        print(&plan, forecast, &DeletedVolumes::of_objects(client, &objects).await, &[]);
        return Ok(());
    }
    let manifests = manifests::read(&plan.sources, client, namespace).await?;
    let transactions = Transactions::of(client, &manifests, &plan.sources, &plan.options, namespace).await?;
    let checked = match &transactions {
        Some(transactions) => transactions.check().await?,
        None => None,
    };
    let volumes = match &transactions {
        Some(transactions) => transactions.deleted_volumes().await,
        None => DeletedVolumes::none(),
    };
    let (forecast, kinds) = match transactions.zip(checked) {
        Some((transactions, checked)) => {
            let kinds = transactions.kinds().await;
            print_warnings(&checked.results, &kinds);
            let forecast = transactions.forecast(&checked).await?.map(|forecast| with_pruned(forecast, &checked));
            let forecast = forecast.unwrap_or_else(|status| {
                eprintln!("warning: indirect changes, such as pods, are not shown: {}", status.message());
                direct_changes(checked)
            });
            (forecast, kinds)
        }
        None => {
            plan.options.check_without_transactions()?;
            let all: Vec<&ObjectManifest> = manifests.iter().collect();
            let forecast = one_by_one::forecast(client, &all, plan.options.force).await?.map_err(|status| {
                let manifest = copepod_registry::failed_request(&status).and_then(|index| all.get(index));
                manifest.map_or_else(|| refused(&status), |manifest| manifest.refused(&status))
            })?;
            (forecast, kinds_of(&manifests))
        }
    };
    print(&plan, forecast, &volumes, &kinds);
    Ok(())
}

fn print(plan: &PlanArgs, mut forecast: Value, volumes: &DeletedVolumes, kinds: &[&'static Kind]) {
    if plan.output.is_some() {
        forecast["deletedVolumes"] = volumes.to_json();
        println!("{forecast:#}");
    } else {
        lines(&forecast, kinds).iter().for_each(|line| println!("{line}"));
        volumes.print();
    }
}

/// A drain as a transaction, as if no disruption budget held it up.
async fn drain_objects(client: &Client, nodes: &[String]) -> CliResult<Vec<Value>> {
    let cordon = |name| json!({"plural": "nodes", "version": "v1", "name": name, "mergePatch": {"spec": {"unschedulable": true}}});
    let evict = |pod: Value| {
        let [namespace, name] = ["namespace", "name"].map(|field| &pod["metadata"][field]);
        json!({"plural": "pods", "version": "v1", "namespace": namespace, "name": name, "delete": {}})
    };
    let pods = super::drain::look_ahead(client, nodes).await?;
    Ok(nodes.iter().map(cordon).chain(pods.into_iter().map(evict)).collect())
}

/// Asks the server what a transaction would lead to.
pub async fn forecast(client: &Client, txn: String) -> CliResult<ObjectResult> {
    let asked = client.send(Method::POST, "/copepod/v1/plan", "application/json", txn.into());
    with_progress(|| "the server is simulating the change".to_owned(), asked).await
}

/// Marks what is pruned, as opposed to what follows from that.
fn with_pruned(mut forecast: Value, checked: &CheckedParts) -> Value {
    let place = |change: &Value| ["group", "plural", "namespace", "name"].map(|field| change[field].to_string());
    let pruned: BTreeSet<_> = checked.results.iter().filter(|it| it["change"] == "deleted").map(place).collect();
    let changes = forecast["changes"].as_array_mut().into_iter().flatten();
    changes.filter(|change| pruned.contains(&place(change))).for_each(|change| change["pruned"] = true.into());
    forecast
}

/// The results of a dry run, in the form of a forecast.
fn direct_changes(checked: CheckedParts) -> Value {
    let mut changes = checked.results;
    changes.retain(|change| change["change"] != "unchanged" && change["change"] != "kept");
    changes
        .iter_mut()
        .filter(|change| change["change"] == "configured")
        .for_each(|change| change["change"] = "changed".into());
    json!({ "changes": changes })
}

/// Pods are counted where the forecast knows what becomes of them.
fn is_counted(change: &Value) -> bool {
    change["plural"] == "pods"
        && change["change"] != "changed"
        && change.get("node").is_some()
        && change["pruned"] != true
}

/// Formats a forecast for people; `kinds` are those that are not built in.
fn lines(forecast: &Value, kinds: &[&'static Kind]) -> Vec<String> {
    let named = list(&forecast["changes"]).iter().filter(|change| !is_counted(change));
    let line = |change: &Value| {
        format!("{} would be {}", label_of(change, kinds), change["change"].as_str().unwrap_or_default())
    };
    let lines: Vec<String> = named.map(line).chain(pod_lines(forecast)).collect();
    if lines.is_empty() { vec!["nothing would change".to_owned()] } else { lines }
}

pub fn pod_lines(forecast: &Value) -> Vec<String> {
    let (mut starts, mut ends, mut waits) = (BTreeMap::new(), 0, BTreeMap::new());
    for change in list(&forecast["changes"]).iter().filter(|change| is_counted(change)) {
        match change["waits"].as_str() {
            _ if change["change"] == "deleted" => ends += 1,
            Some(why) => *waits.entry(why).or_insert(0) += 1,
            None => *starts.entry(change["node"].as_str().unwrap_or("a node")).or_insert(0) += 1,
        }
    }
    let mut lines: Vec<String> = starts.iter().map(|(node, n)| format!("{} would start on {node}", pods(*n))).collect();
    lines.extend((ends > 0).then(|| format!("{} would end", pods(ends))));
    lines.extend(waits.iter().map(|(why, n)| format!("{} would wait: {why}", pods(*n))));
    if forecast["settled"] == false {
        lines.push("and more: the simulation reached its limit before the cluster was stable".to_owned());
    }
    lines
}

fn pods(n: usize) -> String {
    if n == 1 { "1 pod".to_owned() } else { format!("{n} pods") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_counted_and_the_rest_is_named() {
        let pod = |what: &str, node: Option<&str>, waits: Option<&str>| json!({"group": "", "plural": "pods", "name": "x", "change": what, "node": node, "waits": waits});
        let forecast = json!({"settled": true, "changes": [
            {"group": "apps", "plural": "deployments", "name": "web", "change": "changed"},
            pod("created", Some("n1"), None), pod("created", Some("n2"), None), pod("created", Some("n1"), None),
            pod("created", None, Some("no room")), pod("deleted", Some("n1"), None),
        ]});
        let told = [
            "deployment.apps/web would be changed",
            "2 pods would start on n1",
            "1 pod would start on n2",
            "1 pod would end",
            "1 pod would wait: no room",
        ];
        assert_eq!(lines(&forecast, &[]), told);
        assert_eq!(lines(&json!({"settled": true, "changes": []}), &[]), ["nothing would change"]);
    }
}

//! `copepod plan`: forecasts the result of applying manifests or of a drain, including the nodes of new pods. Nothing is changed.

use std::collections::BTreeMap;

use clap::Args;
use copepod_api::volume_moves::PlannedMove;
use copepod_api::{
    Kind,
    json::{self, set_field},
    persistent_volumes,
};
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::{CliResult, refused},
    manifests::{ObjectManifest, ResolvedInput, sources::ManifestSources},
    output::text,
    transactions::{
        ApplyOptions, CheckedParts, MANAGER, Transactions, forecast, kinds_of, one_by_one, print_warnings,
        volumes::DeletedVolumes,
    },
    volume_moves,
};

#[derive(Args)]
#[command(after_help = "Examples:\n  copepod plan -f app/ --prune\n  copepod plan --drain n1 --move-volumes")]
pub struct PlanArgs {
    #[command(flatten)]
    sources: ManifestSources,
    #[command(flatten)]
    options: ApplyOptions,
    /// Forecast a drain of these nodes, and list the volumes that would stay behind
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with_all = ["files", "kustomize"])]
    drain: Vec<String>,
    /// Forecast a drain that moves local volumes
    #[arg(long, requires = "drain")]
    move_volumes: bool,
    /// Output format
    #[arg(long, short, value_parser = ["json"])]
    output: Option<String>,
}

pub async fn run(plan: PlanArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    if !plan.drain.is_empty() {
        let moves = match super::drain::plan_moves(client, &plan.drain).await {
            // Only an aside, which an older cluster cannot give.
            Err(_) if !plan.move_volumes => Vec::new(),
            moves => moves?,
        };
        let made: &[PlannedMove] = if plan.move_volumes { &moves } else { &[] };
        if plan.move_volumes {
            super::drain::warn_of_immovable(client, &plan.drain).await?;
        }
        let objects = drain_objects(client, &plan.drain, made).await?;
        let txn = json!({"manager": MANAGER, "objects": objects});
        let mut forecast = forecast::ask(client, txn.to_string()).await??;
        let changes = json::find_mut(&mut forecast, "changes").and_then(Value::as_array_mut).into_iter().flatten();
        changes
            .filter(|change| change["plural"] == "nodes")
            .for_each(|node| set_field(node, ["outcome"], "cordoned".into()));
        set_field(&mut forecast, ["volumeMoves"], json!(moves));
        if plan.output.is_none() {
            for line in moves.iter().map(volume_moves::describe) {
                println!("{}{line}", if plan.move_volumes { "" } else { "with --move-volumes, " });
            }
            for pod in objects.iter().filter(|object| object["plural"] == "pods") {
                println!("pod {}/{} would be evicted", text(&pod["namespace"]), text(&pod["name"]));
            }
        }
        print(&plan, forecast, &DeletedVolumes::of_objects(client, &objects).await, &[]);
        return volume_moves::check(made);
    }
    let input = plan.options.read(&plan.sources, namespace.unwrap_or(client.namespace())).await?;
    let resolved = input.resolve(client, namespace).await?;
    resolved.warn();
    let ResolvedInput { manifests, steps, release, .. } = resolved;
    steps.conflicts.iter().for_each(|conflict| eprintln!("warning: apply would fail: {conflict}"));
    let transactions = Transactions::of(client, &manifests, &plan.sources, &plan.options, namespace).await?;
    let transactions = transactions.map(|it| it.deleting(&steps.obsolete).releasing(release));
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
            let forecast = transactions.forecast(&checked).await?.map(|forecast| with_results(forecast, &checked));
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
                let manifest = copepod_api::request::refusals::failed_request(&status).and_then(|index| all.get(index));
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
        set_field(&mut forecast, ["deletedVolumes"], volumes.to_json());
        println!("{forecast:#}");
    } else {
        forecast::lines(&forecast, kinds).iter().for_each(|line| println!("{line}"));
        volumes.print();
    }
}

/// A drain as a transaction, as if no disruption budget held it up.
async fn drain_objects(client: &Client, nodes: &[String], moves: &[PlannedMove]) -> CliResult<Vec<Value>> {
    let cordon = |name| json!({"plural": "nodes", "version": "v1", "name": name, "mergePatch": {"spec": {"unschedulable": true}}});
    let evict = |pod: Value| {
        let [namespace, name] = ["namespace", "name"].map(|field| &pod["metadata"][field]);
        json!({"plural": "pods", "version": "v1", "namespace": namespace, "name": name, "delete": {}})
    };
    let pods = super::drain::look_ahead(client, nodes, moves).await?;
    for (flag, why) in super::drain::losses(&pods) {
        eprintln!("warning: {why}; the drain requires {flag}");
    }
    let moved = moves.iter().filter(|planned| planned.problem.is_none()).flat_map(|planned| {
        let patch = json!({"spec": {"nodeAffinity": persistent_volumes::affinity_to(&planned.to)}});
        let switch = move |name: &String| json!({"plural": "persistentvolumes", "version": "v1", "name": name, "mergePatch": patch});
        planned.volumes.iter().map(switch)
    });
    Ok(nodes.iter().map(cordon).chain(moved).chain(pods.into_iter().map(evict)).collect())
}

/// Adds what only the dry run knows: the changed fields, and what is pruned as opposed to what follows from that.
fn with_results(mut forecast: Value, checked: &CheckedParts) -> Value {
    let place = |change: &Value| ["group", "plural", "namespace", "name"].map(|field| change[field].to_string());
    let results: BTreeMap<_, _> = checked.results.iter().map(|result| (place(result), result)).collect();
    for change in json::find_mut(&mut forecast, "changes").and_then(Value::as_array_mut).into_iter().flatten() {
        match results.get(&place(change)) {
            Some(result) if result["change"] == "deleted" => set_field(change, ["pruned"], true.into()),
            Some(result) if result["fields"].is_array() => set_field(change, ["fields"], result["fields"].clone()),
            _ => (),
        }
    }
    forecast
}

/// The results of a dry run, in the form of a forecast.
fn direct_changes(checked: CheckedParts) -> Value {
    let mut changes = checked.results;
    changes.retain(|change| change["change"] != "unchanged" && change["change"] != "kept");
    changes
        .iter_mut()
        .filter(|change| change["change"] == "configured")
        .for_each(|change| set_field(change, ["change"], "changed".into()));
    json!({ "changes": changes })
}

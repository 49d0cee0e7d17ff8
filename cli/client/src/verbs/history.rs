//! `copepod history` and `copepod diff`: who changed what, and how things differ from what they were.

use clap::Args;
use copepod_api::json::set_field;
use copepod_project::{
    manifest::short,
    plan::{DeployIntent, plan},
};
use serde_json::{Value, json};

use crate::{
    cluster::targets::{self, label_in},
    connection::{Client, rest_mapper::other_kinds},
    deploy::{self, gather},
    error::{CliError, CliResult, unanswered},
    flags::moments::{self, IntervalArgs, local_time},
    manifests::{self, sources::ManifestSources},
    output::{field_lines, list, printable, time},
    width::print_table,
};

/// Changes of a transaction that are listed; `-o json` has all.
const CHANGES_SHOWN_MAX: usize = 10;

/// The objects that a question is about.
#[derive(Args)]
struct Subject {
    /// Objects, such as web, deployment/web, configmaps or namespace/shop [default: everything in the namespace]
    what: Vec<String>,
    #[command(flatten)]
    sources: ManifestSources,
    /// Select the objects of this apply set (see `copepod apply --set`)
    #[arg(long, value_name = "NAME")]
    set: Option<String>,
    /// Include all namespaces and cluster-scoped objects
    #[arg(long, short = 'A')]
    all_namespaces: bool,
    /// Output format
    #[arg(long, short, value_parser = ["json"])]
    output: Option<String>,
}

#[derive(Args)]
pub struct HistoryArgs {
    #[command(flatten)]
    subject: Subject,
    /// Include changes made by controllers and nodes
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    interval: IntervalArgs,
    /// Maximum number of recent transactions to show [default: 30; with --since, 1000]
    #[arg(long)]
    limit: Option<usize>,
}

#[derive(Args)]
pub struct DiffArgs {
    #[command(flatten)]
    subject: Subject,
    /// Time to compare with (required). Accepts a relative duration (10m), a local time (03:00), an RFC 3339 timestamp
    /// or a transaction number
    #[arg(long, value_name = "MOMENT", value_parser = moments::moment)]
    at: Option<String>,
}

impl Subject {
    async fn question(&self, client: &Client, namespace: Option<&str>) -> CliResult<Value> {
        let scope = namespace.unwrap_or(client.namespace());
        let mut objects = Vec::new();
        if !self.what.is_empty() {
            for (kind, name) in targets::resolve_with_deleted(client, scope, &self.what).await? {
                targets::check_scope(kind, namespace)?;
                let is_scoped = kind.is_namespaced() && !(self.all_namespaces && name.is_none());
                objects.push(targets::place(kind, if is_scoped { scope } else { "" }, &name.unwrap_or_default()));
            }
        }
        if let [only] = objects.as_slice()
            && only["plural"] == "namespaces"
            && only["name"] != ""
        {
            return Ok(json!({"namespace": only["name"]}));
        }
        if !self.sources.is_empty() {
            let scope = namespace.unwrap_or(client.namespace()).to_owned();
            let intent = DeployIntent { namespace: scope, is_for_names_only: true, ..DeployIntent::default() };
            let checkout = manifests::read(&self.sources, client, namespace).await?;
            let plan = gather::decide(client, |facts| plan(&intent, &checkout, facts)).await?;
            deploy::warn(&plan);
            objects.extend(plan.manifests.iter().map(|manifest| json!(manifest.place())));
        }
        let set = self.sources.paths().apply_set(self.set.as_deref(), true, scope);
        Ok(json!({"objects": objects, "set": set, "namespace": (!self.all_namespaces).then_some(scope)}))
    }

    /// The answer, unless it was printed as it is.
    async fn ask(&self, client: &Client, endpoint: &str, question: &Value) -> CliResult<Option<Value>> {
        let answer =
            client.post(&format!("/copepod/v1/{endpoint}"), question).await?.map_err(|status| unanswered(&status))?;
        if self.output.is_some() {
            println!("{answer:#}");
        }
        Ok(self.output.is_none().then_some(answer))
    }
}

pub async fn history(history: HistoryArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let mut question = history.subject.question(client, namespace).await?;
    let interval = history.interval.resolve()?;
    let limit = history.limit.unwrap_or(if interval.is_some() { 1000 } else { 30 });
    (question["all"], question["limit"]) = (history.all.into(), limit.into());
    let time: fn(&Value) -> String = if interval.is_some() { local_time } else { time };
    if let Some([since, until]) = interval {
        (question["since"], question["until"], question["incidents"]) = (since.into(), until.into(), true.into());
    }
    let Some(answer) = history.subject.ask(client, "history", &question).await? else { return Ok(()) };
    let (kinds, usual) = (other_kinds(client).await, printable(&question["namespace"]));
    let mut rows = vec![["TRANSACTION", "TIME", "USER", "BY", "CHANGES"].map(str::to_owned)];
    for txn in list(&answer["transactions"]).iter().rev() {
        let changes = list(&txn["changes"]);
        let line = |change: &Value| {
            if change["change"] == "incident" {
                return format!("{}: {}", label_in(change, &kinds, &usual), printable(&change["message"]));
            }
            let fields: Vec<String> = list(&change["fields"]).iter().map(printable).collect();
            let colon = if fields.is_empty() { "" } else { ": " };
            format!(
                "{} {}{colon}{}",
                label_in(change, &kinds, &usual),
                printable(&change["change"]),
                short(&fields.join(", "))
            )
        };
        let more = changes.len().checked_sub(CHANGES_SHOWN_MAX).filter(|n| *n > 0).map(|n| format!("and {n} more"));
        let or_dash = |value| Some(printable(value)).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned());
        let mut head = [txn["transaction"].to_string(), time(&txn["at"]), or_dash(&txn["user"]), or_dash(&txn["by"])];
        // Nobody asked for these, and they cannot be undone.
        if changes.iter().all(|change| change["change"] == "incident") {
            head = ["-".to_owned(), time(&txn["at"]), "-".to_owned(), "-".to_owned()];
        }
        for line in changes.iter().take(CHANGES_SHOWN_MAX).map(line).chain(more) {
            let [number, at, user, by] = std::mem::take(&mut head);
            rows.push([number, at, user, by, line]);
        }
    }
    if answer["more"] == true {
        eprintln!("older transactions omitted; raise --limit to see them");
    } else if answer["since"]["revision"] != 0 {
        eprintln!("the history goes back to {}", time(&answer["since"]["at"]));
    }
    if rows.len() == 1 {
        eprintln!(
            "no changes found in the objects that you may read{}",
            if history.all { "" } else { "; pass --all to include changes made by controllers" }
        );
        return Ok(());
    }
    print_table(&rows);
    Ok(())
}

pub async fn diff(diff: DiffArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let at = diff.at.ok_or_else(|| {
        CliError::new("--at is required: `copepod diff` compares the cluster with its past")
            .hint("to compare manifests with the cluster, as `kubectl diff` does, run `copepod plan -f`")
    })?;
    let mut question = diff.subject.question(client, namespace).await?;
    set_field(&mut question, ["at"], at.into());
    let Some(answer) = diff.subject.ask(client, "diff", &question).await? else { return Ok(()) };
    let (kinds, usual) = (other_kinds(client).await, printable(&question["namespace"]));
    for change in list(&answer["changes"]) {
        println!("{} {}", label_in(change, &kinds, &usual), printable(&change["change"]));
        field_lines(&change["fields"]).iter().for_each(|line| println!("{line}"));
    }
    if list(&answer["changes"]).is_empty() {
        eprintln!("nothing has changed in the objects that you may read");
    }
    Ok(())
}

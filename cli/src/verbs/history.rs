//! `copepod history` and `copepod diff`: who changed what, and how things differ from what they were.

use clap::Args;
use copepod_api::{Kind, Status};
use serde_json::{Value, json};

use super::{
    manifests::{self, ObjectManifest, short, sources::ManifestSources},
    resources::{
        paths::{self, label_of},
        rest_mapper::RestMapper,
    },
};
use crate::{
    client::{Client, refused},
    error::{CliError, CliResult},
};

/// Changes of a transaction that are listed; `-o json` has all.
const CHANGES_SHOWN_MAX: usize = 10;

/// The objects that a question is about.
#[derive(Args)]
struct Subject {
    /// Objects, such as deployment/web, configmaps or namespace/shop [default: everything in the namespace]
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
    /// Maximum number of recent transactions to show
    #[arg(long, default_value_t = 30)]
    limit: usize,
}

#[derive(Args)]
pub struct DiffArgs {
    #[command(flatten)]
    subject: Subject,
    /// Past state to compare with: a duration ago (10m), a time (2030-01-31T14:00:00Z) or a transaction number
    #[arg(long, value_name = "MOMENT")]
    at: String,
}

impl Subject {
    async fn question(&self, client: &Client, namespace: Option<&str>) -> CliResult<Value> {
        let scope = namespace.unwrap_or(client.namespace());
        let mut objects = Vec::new();
        if !self.what.is_empty() {
            for (kind, name) in paths::parse(client, &self.what).await? {
                paths::check_scope(kind, namespace)?;
                let is_scoped = kind.is_namespaced() && !(self.all_namespaces && name.is_none());
                objects.push(paths::place(kind, if is_scoped { scope } else { "" }, &name.unwrap_or_default()));
            }
        }
        if let [only] = objects.as_slice()
            && only["plural"] == "namespaces"
            && only["name"] != ""
        {
            return Ok(json!({"namespace": only["name"]}));
        }
        if !self.sources.is_empty() {
            objects.extend(manifests::read(&self.sources, client, namespace).await?.iter().map(ObjectManifest::place));
        }
        let set = self.sources.apply_set(self.set.as_deref(), true, scope);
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

/// The error for a refused question about the past.
pub fn unanswered(status: &Status) -> CliError {
    let is_unknown =
        status.message() == Status::no_such_path().message() || status.message().contains("path \"/copepod/");
    match is_unknown || status.reason() == "Unknown" && status.code() == 404 {
        true => CliError::new("this server does not support history for this request")
            .hint("Kubernetes and older versions of Copepod do not record history"),
        false => refused(status),
    }
}

/// The kinds that are not built in. They only make labels nicer.
pub async fn other_kinds(client: &Client) -> Vec<&'static Kind> {
    RestMapper::new(client).served().await.unwrap_or_default().to_vec()
}

pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A text from the server. Other users chose it, so it gets no say over the terminal.
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace(char::is_control, " ")
}

/// With the namespace, unless that goes without saying.
pub fn label_in(place: &Value, kinds: &[&'static Kind], usual: &str) -> String {
    let label = label_of(place, kinds).replace(char::is_control, " ");
    match text(&place["namespace"]) {
        namespace if namespace.is_empty() || namespace == usual => label,
        namespace => format!("{label} in {namespace}"),
    }
}

pub fn time(value: &Value) -> String {
    text(value).parse().map(copepod_api::time::rfc3339).unwrap_or_default()
}

pub async fn history(history: HistoryArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let mut question = history.subject.question(client, namespace).await?;
    (question["all"], question["limit"]) = (history.all.into(), history.limit.into());
    let Some(answer) = history.subject.ask(client, "history", &question).await? else { return Ok(()) };
    let (kinds, usual) = (other_kinds(client).await, text(&question["namespace"]));
    let mut rows = vec![["TRANSACTION", "TIME", "USER", "BY", "CHANGES"].map(str::to_owned)];
    for txn in list(&answer["transactions"]).iter().rev() {
        let changes = list(&txn["changes"]);
        let line = |change: &Value| {
            let fields: Vec<String> = list(&change["fields"]).iter().map(text).collect();
            let colon = if fields.is_empty() { "" } else { ": " };
            format!(
                "{} {}{colon}{}",
                label_in(change, &kinds, &usual),
                text(&change["change"]),
                short(&fields.join(", "))
            )
        };
        let more = changes.len().checked_sub(CHANGES_SHOWN_MAX).filter(|n| *n > 0).map(|n| format!("and {n} more"));
        let or_dash = |value| Some(text(value)).filter(|text| !text.is_empty()).unwrap_or_else(|| "-".to_owned());
        let mut head = [txn["transaction"].to_string(), time(&txn["at"]), or_dash(&txn["user"]), or_dash(&txn["by"])];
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
            "no changes found{}",
            if history.all { "" } else { "; pass --all to include changes made by controllers" }
        );
        return Ok(());
    }
    let widths = [0, 1, 2, 3].map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    for row in &rows {
        let head: String = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}   ")).collect();
        println!("{head}{}", row[4]);
    }
    Ok(())
}

pub async fn diff(diff: DiffArgs, client: &Client, namespace: Option<&str>) -> CliResult {
    let mut question = diff.subject.question(client, namespace).await?;
    question["at"] = diff.at.into();
    let Some(answer) = diff.subject.ask(client, "diff", &question).await? else { return Ok(()) };
    let (kinds, usual) = (other_kinds(client).await, text(&question["namespace"]));
    for change in list(&answer["changes"]) {
        println!("{} {}", label_in(change, &kinds, &usual), text(&change["change"]));
        field_lines(&change["fields"]).iter().for_each(|line| println!("{line}"));
    }
    if list(&answer["changes"]).is_empty() {
        eprintln!("nothing has changed");
    }
    Ok(())
}

/// Old and new values of fields. Of a text with several lines, such as a file in a ConfigMap, the part that differs.
pub fn field_lines(fields: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for field in list(fields) {
        let (path, before, after) = (text(&field["path"]), &field["before"], &field["after"]);
        match before
            .as_str()
            .zip(after.as_str())
            .filter(|(before, after)| before.contains('\n') && after.contains('\n'))
        {
            Some((before, after)) => {
                let (before, after): (Vec<_>, Vec<_>) = (before.split('\n').collect(), after.split('\n').collect());
                let n_first = before.iter().zip(&after).take_while(|(one, other)| one == other).count();
                let (before, after) = (&before[n_first..], &after[n_first..]);
                let n_last =
                    before.iter().rev().zip(after.iter().rev()).take_while(|(one, other)| one == other).count();
                lines.push(format!("    {path}, from line {}:", n_first + 1));
                for (sign, own) in [('-', before), ('+', after)] {
                    lines.extend(
                        own[..own.len() - n_last]
                            .iter()
                            .map(|line| format!("  {sign}   {}", line.replace(char::is_control, " "))),
                    );
                }
            }
            None => {
                let values = [('-', before), ('+', after)].into_iter().filter(|(_, value)| !value.is_null());
                lines.extend(values.map(|(sign, value)| format!("  {sign} {path}: {value}")));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_file_only_the_lines_that_differ_are_shown() {
        let fields = json!([
            {"path": "data.conf", "before": "a\nb\nc\n", "after": "a\nx\ny\nc\n"},
            {"path": "spec.replicas", "before": null, "after": 2},
        ]);
        assert_eq!(
            field_lines(&fields),
            ["    data.conf, from line 2:", "  -   b", "  +   x", "  +   y", "  + spec.replicas: 2"]
        );
    }
}

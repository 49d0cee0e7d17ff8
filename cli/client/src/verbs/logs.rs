//! `copepod logs`: the log of one container, or those of many merged by time.
//!
//! For many, `pods` finds the containers, a `reader` for each copies its lines into a `spool`, and `merge` prints them.
//! A `search` of the past is one request, which the nodes and the server filter and merge, and so is the log of a
//! site's `requests`.

mod merge;
mod pods;
mod reader;
mod requests;
mod search;
mod selectors;
mod spool;

use std::{
    collections::BTreeSet,
    io::{IsTerminal, Write},
};

use clap::Args;
use copepod_api::{compose::PROJECT_LABEL, log_search::compile_pattern};
use copepod_project::identity::ProjectUse;
use k8s_openapi::api::{batch::v1::Job, core::v1::Pod};
use kube_core::subresource::LogParams;
use regex::bytes::Regex;

use crate::{
    cluster::targets::{self, pods::PodSelection},
    connection::{Client, ResponseReader, rest_mapper::built_in_named},
    deploy,
    error::{CliError, CliResult, FailureCause},
    flags::{
        moments::{self, TypedTime},
        seconds,
    },
};

#[derive(Args)]
pub struct Logs {
    /// Pod, Compose service or workload, as NAME or TYPE/NAME, or ingress/NAME for the requests to a site [default: all
    /// services of the Compose project]
    #[arg(conflicts_with = "labels")]
    what: Option<String>,
    /// Additional Compose services, or a container name if the first argument is a pod or TYPE/NAME
    #[arg(value_name = "SERVICE")]
    others: Vec<String>,
    /// Print the logs of all containers in all pods of the workload
    #[arg(long)]
    all_pods: bool,
    /// Print the logs of all pods that match this label selector, such as app=web
    #[arg(long = "selector", short = 'l')]
    labels: Option<String>,
    /// Print the logs of all containers in the pod (implied by --all-pods and -l)
    #[arg(long, conflicts_with = "container")]
    all_containers: bool,
    /// Include deleted pods and previous container runs (implies --all-pods)
    #[arg(long)]
    gone: bool,
    /// Container name, if the pod has several
    #[arg(long, short)]
    container: Option<String>,
    /// Stream new log lines. Merged logs also follow new pods and restarted containers
    #[arg(long, short)]
    follow: bool,
    /// Print the logs of the container's last terminated run, for example after a crash
    #[arg(long, short)]
    previous: bool,
    /// Number of recent lines to print for each container, or -1 for all lines [default: all]
    #[arg(long, allow_negative_numbers = true, value_parser = clap::value_parser!(i64).range(-1..))]
    tail: Option<i64>,
    /// Print only lines after this time. Accepts a relative duration (10m, 7d), a local time (02:45, "2030-01-31
    /// 02:45") or an RFC 3339 timestamp
    #[arg(long, alias = "since-seconds", value_name = "MOMENT", value_parser = bound)]
    since: Option<String>,
    /// Print only lines before this time. Accepts the same formats as --since
    #[arg(long, value_name = "MOMENT", value_parser = bound, conflicts_with_all = ["follow", "previous", "tail"])]
    until: Option<String>,
    /// Print only lines that match this regular expression
    #[arg(long, value_name = "REGEX", value_parser = compile_pattern)]
    grep: Option<Regex>,
    /// Prefix each line with its timestamp
    #[arg(long)]
    timestamps: bool,
    /// Prefix each line with its pod and container [default: true for merged logs on a terminal, and with -l, --all-pods, --all-containers or --gone]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prefix: Option<bool>,
    /// Whether services are selected by their bare names or by their project, which kubectl cannot do.
    #[arg(skip)]
    is_of_services: bool,
    /// The containers of services that were not asked for, but share their pods with those that were.
    #[arg(skip)]
    omitted: BTreeSet<String>,
}

impl Logs {
    /// Returns whether a flag asks for all containers.
    fn asks_for_all(&self) -> bool {
        self.all_pods || self.all_containers || self.gone || self.labels.is_some()
    }

    /// Returns the name of the pod, if the argument is one.
    fn pod(&self) -> Option<&str> {
        self.what.as_deref()?.strip_prefix("pod/")
    }

    /// In a pipe, lines get a prefix only if a flag asks for it, so that `logs web | jq` works with any number of pods.
    fn has_prefix(&self) -> bool {
        self.prefix.unwrap_or_else(|| self.asks_for_all() || self.pod().is_none() && std::io::stdout().is_terminal())
    }

    /// Returns whether the argument is a bare name, a CronJob, or absent.
    fn is_unknown_to_kubectl(&self) -> bool {
        let is_cron_job = |of: &str| built_in_named(of).is_some_and(|kind| kind.plural == "cronjobs");
        let typed = self.what.as_deref().and_then(|what| what.split_once('/'));
        self.labels.is_none() && typed.is_none_or(|(of, _)| is_cron_job(of) && !self.follow)
    }

    /// Returns whether deleted pods and previous runs are wanted. In a command line that kubectl accepts, `--since`
    /// only shortens the current logs.
    fn looks_back(&self) -> bool {
        self.gone || self.until.is_some() || self.grep.is_some() || self.since.is_some() && self.is_of_services
    }

    fn is_search(&self) -> bool {
        self.looks_back() && !self.follow && !self.previous && self.params().tail_lines.is_none()
    }

    /// Returns whether the argument, as typed, stands for one pod of a workload. Scripts rely on that, as with kubectl.
    fn asks_for_any_pod(&self) -> bool {
        let has_type = self.what.as_ref().is_some_and(|what| what.contains('/'));
        has_type && !self.all_pods && !self.gone && !self.is_search()
    }

    /// Returns a warning if `--grep` looks at less of the past than a search does.
    fn grep_warning(&self) -> Option<String> {
        if self.grep.is_none() || self.previous {
            return None;
        }

        match self.params().tail_lines {
            Some(lines @ 1..) => Some(format!(
                "--grep filters only the lines that --tail selects; for the last matches of all pods and runs, \
                 replace --tail with `| tail -n {lines}`"
            )),
            None if self.follow => {
                Some("--grep may miss earlier pods and runs; to search them, omit --follow".to_owned())
            }
            _ => None,
        }
    }

    fn params(&self) -> LogParams {
        LogParams {
            container: self.container.clone(),
            follow: self.follow,
            previous: self.previous,
            timestamps: self.timestamps,
            tail_lines: self.tail.filter(|lines| *lines >= 0),
            since_seconds: self.since.as_deref().and_then(|since| seconds(since).ok()).map(i64::from),
            since_time: self.since.as_deref().and_then(|since| since.parse().ok()),
            ..LogParams::default()
        }
    }
}

pub async fn run(mut logs: Logs, client: &Client, namespace: &str) -> CliResult {
    [logs.since, logs.until] = moments::period(logs.since.as_deref(), logs.until.as_deref())?;
    if logs.params().since_seconds == Some(0) {
        return Err(CliError::new("--since must be at least 1s"));
    }

    if let Some(route) = logs.what.as_deref().and_then(requests::LoggedRoute::parse) {
        return requests::print(&logs, route, client, namespace).await;
    }

    logs.is_of_services = logs.is_unknown_to_kubectl();
    resolve_others(&mut logs, client, namespace).await?;
    if logs.what.is_none() && logs.labels.is_none() {
        logs.labels = Some(project_selector(client, namespace).await?);
    }

    if let Some(warning) = logs.grep_warning() {
        eprintln!("warning: {warning}");
    }
    if logs.asks_for_any_pod() {
        let pod = targets::pods::one(logs.what.as_deref().unwrap_or_default(), client, namespace).await?;
        logs.what = Some(format!("pod/{pod}"));
    }

    let typed = logs.what.clone().unwrap_or_default();
    let mut unknown = resolve_name(&mut logs, client, namespace).await?;
    let mut selector = logs.labels.clone();
    if unknown.is_some() && (logs.is_search() || logs.gone) {
        let name = logs.pod().unwrap_or_default().to_owned();
        selector = selectors::of_deleted_workload(&name, client, namespace).await;
        if selector.is_some() {
            logs.what = Some(name);
            unknown = None;
        }
    }

    let what = logs.what.clone().unwrap_or_default();
    if let Some(job) = what.strip_prefix("job/").filter(|_| logs.is_of_services && logs.looks_back() && !logs.follow) {
        selector = selectors::of_all_runs(&client.api::<Job>(namespace).get(job).await??, &typed);
    }
    let selection = match &selector {
        Some(labels) => PodSelection::labelled(labels),
        None => PodSelection::of(&what, client, namespace).await?,
    };

    if logs.is_search() {
        let Err(why) = search::print(&logs, &selection, &mut unknown, client, namespace).await? else { return Ok(()) };
        if logs.until.is_some() {
            return Err(CliError::new(format!("cannot use --until: {why}")));
        }
        eprintln!("warning: earlier pods and runs may be missing: {why}");
    }

    if !is_one_log(&logs, &selection, client, namespace).await? {
        return pods::print_merged(logs, selection, client, namespace).await;
    }
    let pod = targets::pods::one(&what, client, namespace).await?;
    match client.api::<Pod>(namespace).logs(&pod, &logs.params(), &[]).await? {
        Ok(stream) => print_one(&logs, stream).await,
        Err(status) => Err(unknown.filter(|_| status.code() == 404).unwrap_or_else(|| status.into())),
    }
}

/// The value parser of `--since` and `--until`. A number counts seconds, because logs have no transactions.
fn bound(text: &str) -> Result<String, String> {
    match TypedTime::parse(text) {
        Ok(TypedTime::Number(_)) => Ok(format!("{}s", seconds(text)?)),
        _ => moments::bound(text),
    }
}

/// Returns the label selector of the current Compose project. The pods of plain manifests have no common label.
async fn project_selector(client: &Client, namespace: &str) -> CliResult<String> {
    const HINT: &str = "specify a pod or workload, as in `copepod logs web`, or use -l";
    let project =
        deploy::project(client, namespace, None, ProjectUse::Existing).await.map_err(|error| error.hint(HINT))?;
    let selector = format!("{PROJECT_LABEL}={project}");

    let params = PodSelection::labelled(&selector).params;
    if client.api::<Pod>(namespace).list(params.clone()).await?.is_empty()
        && selectors::deleted_pods(params, client, namespace).await.is_empty()
    {
        return Err(CliError::new(format!("project {project} has no pods from a Compose file")).hint(HINT));
    }
    Ok(selector)
}

/// Turns the arguments after the first into a container, as in `logs POD CONTAINER`, or into a selector of services.
async fn resolve_others(logs: &mut Logs, client: &Client, namespace: &str) -> CliResult {
    let mut names = std::mem::take(&mut logs.others);
    let Some(first) = logs.what.clone().filter(|_| !names.is_empty()) else { return Ok(()) };

    let may_be_container = names.len() == 1 && !names[0].contains('/');
    if may_be_container
        && (first.contains('/') || targets::pods::source(&first, client, namespace).await?.what.starts_with("pod/"))
    {
        if logs.container.is_some() || logs.all_containers {
            return Err(CliError::new("a container after the pod cannot be combined with -c or --all-containers"));
        }
        logs.container = names.pop();
        return Ok(());
    }

    names.insert(0, first);
    let (selector, omitted) = selectors::of_services(&names, client, namespace).await?;
    logs.labels = Some(selector);
    if logs.container.is_none() && !logs.all_containers {
        logs.omitted = omitted;
    }
    logs.what = None;
    Ok(())
}

/// Rewrites the argument as `TYPE/NAME`. An unknown name may be that of a deleted pod, so its error is returned for the
/// case that no log is found.
async fn resolve_name(logs: &mut Logs, client: &Client, namespace: &str) -> CliResult<Option<CliError>> {
    let Some(what) = logs.what.clone() else { return Ok(None) };
    match targets::pods::source(&what, client, namespace).await {
        Ok(source) => {
            logs.is_of_services &= source.what != format!("pod/{what}");
            logs.what = Some(source.what);
            if logs.container.is_none() && !logs.all_containers {
                logs.container = source.container;
            }
            Ok(None)
        }
        Err(error) if error.cause == Some(FailureCause::UnknownName) => {
            logs.what = Some(format!("pod/{what}"));
            Ok(Some(error))
        }
        Err(error) => Err(error),
    }
}

/// Returns whether there is nothing to merge, so that the log can be copied byte for byte.
async fn is_one_log(logs: &Logs, selection: &PodSelection, client: &Client, namespace: &str) -> CliResult<bool> {
    if logs.asks_for_all() || logs.prefix == Some(true) {
        return Ok(false);
    }
    if logs.pod().is_some() {
        return Ok(true);
    }
    if logs.follow {
        // Scripts follow a job to wait for its end, and a merged log has none.
        return Ok(logs.what.as_ref().is_some_and(|what| what.starts_with("job/") || what.starts_with("cronjob/")));
    }

    let mut found = client.api::<Pod>(namespace).list(selection.params.clone()).await?;
    found.retain(|pod| selection.has(pod));
    let [pod] = &found[..] else { return Ok(false) };
    Ok(logs.since.is_none() && (logs.container.is_some() || pods::default_container(pod).is_some()))
}

async fn print_one(logs: &Logs, mut stream: ResponseReader) -> CliResult {
    let mut out = std::io::stdout();
    loop {
        let written = match &logs.grep {
            None => stream.chunk().await.map(|chunk| out.write_all(&chunk)),
            Some(pattern) => stream.line().await.map(|line| {
                let text = if logs.timestamps { merge::split_time(&line).1 } else { &line };
                if pattern.is_match(text) { out.write_all(&[&line[..], b"\n"].concat()) } else { Ok(()) }
            }),
        };
        match written.map(|written| written.and_then(|()| out.flush())) {
            Some(Ok(())) => (),
            // It is no failure if a reader such as `head` has seen enough.
            Some(Err(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
            Some(Err(error)) => return Err(CliError::new(format!("failed to write the log: {error}"))),
            None if stream.is_broken => return Err(CliError::new("lost the connection before the end of the log")),
            None => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches};

    use super::*;

    fn parse(line: &str) -> Logs {
        let command = Logs::augment_args(Command::new("logs").no_binary_name(true));
        Logs::from_arg_matches(&command.try_get_matches_from(line.split(' ')).unwrap()).unwrap()
    }

    #[test]
    fn a_name_with_a_type_is_one_pod_except_in_a_search() {
        for line in [
            "deploy/x",
            "deploy/x --tail 1",
            "deploy/x --since 5m",
            "deploy/x -f --since 1m",
            "deploy/x --all-containers",
        ] {
            assert!(parse(line).asks_for_any_pod(), "{line}");
        }
        for line in ["x --tail 1", "deploy/x --all-pods", "deploy/x --gone --tail 1", "deploy/x --grep a", "-l a/b"] {
            assert!(!parse(line).asks_for_any_pod(), "{line}");
        }
    }

    #[test]
    fn a_command_line_of_kubectl_is_no_search() {
        for line in ["deploy/x --since 5m", "deploy/x --all-pods --since 5m", "pod/x --since 5m", "-l a=b --since 5m"] {
            assert!(!parse(line).looks_back(), "{line}");
        }
        for line in ["deploy/x --since 5m --gone", "deploy/x --since 5m --grep a", "-l a=b --since 5m --until 1m"] {
            assert!(parse(line).is_search(), "{line}");
        }
        for (what, is_search) in [("x", true), ("cronjob/x", true), ("cj/x", true), ("job/x", false)] {
            let logs = parse(&format!("{what} --since 5m"));
            assert_eq!(Logs { is_of_services: logs.is_unknown_to_kubectl(), ..logs }.is_search(), is_search, "{what}");
        }
    }

    #[test]
    fn a_pattern_that_skips_earlier_runs_gets_a_warning() {
        for line in ["x --grep a --tail 5", "x --grep a -f --since 7d"] {
            assert!(parse(line).grep_warning().is_some(), "{line}");
        }
        for line in ["x --grep a", "x --grep a --tail -1", "x --grep a -f --tail 0", "x --tail 5"] {
            assert_eq!(parse(line).grep_warning(), None, "{line}");
        }
    }
}

//! Finds the containers whose logs are merged, now and while following, and starts a reader for each.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{IsTerminal, Write},
    rc::Rc,
    time::Instant,
};

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use tokio::{sync::watch, task::LocalSet};

use super::{
    Logs,
    merge::LogMerge,
    reader::{ContainerReader, ContainerRuns, LogSession},
};
use crate::{
    cluster::targets::pods::PodSelection,
    connection::{Api, Client},
    error::{CliError, CliResult, ErrorContext},
    follow::Wait,
    output::{counted, list, text},
};

/// Each is a connection to the server, which accepts 4,000 from one address, and one from there to the node.
const CONTAINERS_MAX: usize = 1_000;

pub async fn print_merged(logs: Logs, selection: PodSelection, client: &Client, namespace: &str) -> CliResult {
    crate::os::allow_many_connections();
    let merge =
        LogMerge { with_timestamps: logs.timestamps, is_plain: std::io::stdout().is_terminal(), ..LogMerge::default() };
    let session = Rc::new(LogSession {
        logs,
        client: client.clone(),
        namespace: namespace.to_owned(),
        began: Instant::now(),
        warned: Default::default(),
        has_news: Default::default(),
        n_failed: Default::default(),
        n_expired: Default::default(),
    });
    let (merge, api) = (&RefCell::new(merge), client.api::<Pod>(namespace));
    let mut readers = Readers { session: session.clone(), selection, merge, known: BTreeMap::new() };
    let follows = session.logs.follow && !session.logs.previous;
    let all = async {
        let version = readers.begin(&api).await?;
        tokio::select! {
            failure = readers.follow(&api, version), if follows => Err(failure),
            printed = print(&session, merge, follows) => printed,
        }
    };
    LocalSet::new().run_until(all).await?;
    if let n @ 1.. = session.n_expired.get() {
        eprintln!(
            "warning: {} of deleted pods wrote nothing, or the nodes no longer keep the logs",
            counted(n, "container")
        );
    }
    match session.n_failed.get() {
        0 => Ok(()),
        n => Err(CliError::new(format!("the logs of {} are missing or incomplete", counted(n, "container")))),
    }
}

/// Writes from another thread, so that a slow consumer does not keep the streams from being read.
async fn print(session: &LogSession, merge: &RefCell<LogMerge>, follows: bool) -> CliResult {
    loop {
        let batch = merge.borrow_mut().batch().context("failed to read a temporary file")?;
        if batch.is_empty() {
            if merge.borrow().sources.is_empty() && !follows {
                return Ok(());
            }
            session.has_news.notified().await;
            continue;
        }
        let write = move || {
            let mut out = crate::os::stream_output(std::io::stdout());
            out.write_all(&batch).and_then(|()| out.flush())
        };
        match tokio::task::spawn_blocking(write).await.context("failed to write the logs")? {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
            written => written.context("failed to write the logs")?,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Found {
    AtStart,
    Gone,
    Later,
}

struct Readers<'a> {
    session: Rc<LogSession>,
    selection: PodSelection,
    merge: &'a RefCell<LogMerge>,
    /// By the pod's uid and the container's name.
    known: BTreeMap<String, BTreeMap<String, watch::Sender<ContainerRuns>>>,
}

impl Readers<'_> {
    /// Returns the `resourceVersion` from which to follow.
    async fn begin(&mut self, api: &Api<'_>) -> CliResult<String> {
        let (session, params) = (self.session.clone(), self.selection.params.clone());
        let logs = &session.logs;
        let (mut pods, version) = api.list_with_version(params.clone()).await?;
        pods.retain(|pod| self.selection.has(pod));
        pods.iter().try_for_each(|pod| self.see(pod, Found::AtStart))?;
        // Transaction 0 is before everything.
        let since = logs.since.clone().or(logs.gone.then(|| "0".to_owned()));
        if let Some(since) = since.filter(|_| logs.looks_back() && (logs.gone || logs.all_pods || logs.pod().is_none()))
        {
            let mut gone = match api.clone().past("deleted-since", &since).list(params).await {
                Ok(gone) => gone,
                Err(failure) if logs.gone => return Err(failure.hint("--gone requires a server with a history")),
                Err(failure) => {
                    eprintln!("warning: the logs of deleted pods are left out: {}", failure.message);
                    Vec::new()
                }
            };
            gone.retain(|pod| self.selection.has(pod) && pod["spec"]["nodeName"].is_string());
            if let Some(place) = gone.iter().position(|pod| self.see(pod, Found::Gone).is_err()) {
                eprintln!("warning: left out the {} deleted first", counted(gone.len() - place, "pod"));
            }
            pods.extend(gone);
        }
        let what = logs.what.as_ref().or(logs.labels.as_ref()).map_or("", String::as_str);
        let has_container = |name: &String| pods.iter().flat_map(containers).any(|it| it["name"] == *name);
        match &logs.container {
            _ if pods.is_empty() && logs.follow => eprintln!("{what} has no pods; waiting for some"),
            _ if pods.is_empty() && logs.labels.is_some() => {
                eprintln!("no pods in namespace {} match {what}", session.namespace)
            }
            _ if pods.is_empty() => {
                return Err(CliError::new(format!("{what} has no pods")).hint("--gone includes deleted pods"));
            }
            Some(name) if !has_container(name) => {
                return Err(CliError::new(format!("no pod of {what} has a container {name}")));
            }
            _ if self.merge.borrow().sources.is_empty() => eprintln!("no container of {what} has such a log yet"),
            _ => (),
        }
        Ok(version)
    }

    /// Ends only if the pods cannot be followed any more.
    async fn follow(&mut self, api: &Api<'_>, mut version: String) -> CliError {
        let params = self.selection.params.clone();
        let mut wait = Wait::new(api.client(), "the pods");
        loop {
            let mut changes = api.at(wait.server()).watch(&params, &version);
            while let Ok((pod, exists)) = changes.next().await {
                if let Err(failure) = self.see(&pod, Found::Later) {
                    return failure;
                }
                if !exists {
                    self.known.remove(text(&pod["metadata"]["uid"]));
                }
            }
            let pods;
            (pods, version) =
                match wait.poll_slowly(async |server| api.at(server).list_with_version(params.clone()).await).await {
                    Ok(listed) => listed,
                    Err(failure) => return failure,
                };
            self.known.retain(|uid, _| pods.iter().any(|pod| pod["metadata"]["uid"] == *uid));
            if let Err(failure) = pods.iter().try_for_each(|pod| self.see(pod, Found::Later)) {
                return failure;
            }
        }
    }

    /// Starts readers for the containers of a pod that have run, and tells those that exist of changes.
    fn see(&mut self, pod: &Value, found: Found) -> CliResult {
        let (session, [name, uid]) = (&self.session, ["name", "uid"].map(|field| text(&pod["metadata"][field])));
        if !self.selection.has(pod) {
            return Ok(());
        }
        let (known, mut merge) = (self.known.entry(uid.to_owned()).or_default(), self.merge.borrow_mut());
        let names = containers(pod).map(|container| text(&container["name"]));
        let names = names.filter(|name| !session.logs.omitted.contains(*name));
        let wanted =
            session.logs.container.as_deref().or(default_container(pod).filter(|_| !session.logs.asks_for_all()));
        for container in names.filter(|name| wanted.is_none_or(|it| it == *name)) {
            let status = status_of(pod, container);
            let is_running = status["state"]["running"].is_object();
            let runs = ContainerRuns { n_restarts: status["restartCount"].as_u64().unwrap_or(0), is_running };
            if let Some(reader) = known.get(container) {
                reader.send_if_modified(|last| std::mem::replace(last, runs) != runs);
                continue;
            }
            let has_previous = status["lastState"]["terminated"].is_object();
            let has_log =
                has_previous || !session.logs.previous && (is_running || status["state"]["terminated"].is_object());
            // The history may not have a deleted pod's last status.
            if !has_log && found != Found::Gone {
                continue;
            }
            if merge.sources.len() >= CONTAINERS_MAX {
                return Err(CliError::new(format!(
                    "the logs of more than {CONTAINERS_MAX} containers cannot be merged"
                ))
                .hint("select fewer with -l or -c"));
            }
            let prefix = if session.logs.has_prefix() { format!("[pod/{name}/{container}] ") } else { String::new() };
            let reader = ContainerReader {
                session: session.clone(),
                pod: name.to_owned(),
                uid: uid.to_owned(),
                node: text(&pod["spec"]["nodeName"]).to_owned(),
                container: container.to_owned(),
                source: merge.add(prefix, found != Found::Later),
                is_new: found == Found::Later,
                is_gone: found == Found::Gone,
                cursor: Default::default(),
            };
            let (sender, runs) = watch::channel(runs);
            known.insert(container.to_owned(), sender);
            tokio::task::spawn_local(reader.run(runs));
        }
        Ok(())
    }
}

/// Returns the only container of a pod, or the one that its annotation specifies.
pub fn default_container(pod: &Value) -> Option<&str> {
    if let [only] = pod["spec"]["containers"].as_array()?.as_slice() {
        return only["name"].as_str();
    }

    let name = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str()?;
    containers(pod).any(|container| container["name"] == name).then_some(name)
}

pub fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(|field| list(&pod["spec"][field]))
}

fn status_of<'a>(pod: &'a Value, container: &str) -> &'a Value {
    let fields = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"].into_iter();
    fields.flat_map(|field| list(&pod["status"][field])).find(|it| it["name"] == container).unwrap_or(&Value::Null)
}

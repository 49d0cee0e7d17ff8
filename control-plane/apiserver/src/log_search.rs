//! `pods/-/log`: has the nodes search the logs of a namespace's pods (`copepod_api::log_search`).
//!
//! Nodes keep logs for longer than the history keeps pods, so all nodes are asked. What the server knows about where pods
//! ran serves to report the nodes that are unreachable or deleted.

mod merge;
mod requests;

use std::{collections::BTreeSet, convert::Infallible};

use axum::{body::Body, extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    LabelSelector, Object, Status, StatusResult, Timestamp, User,
    log_search::{
        ANY_POD, CRON_JOB_ANNOTATION, FAILED_PREFIX, GONE_PREFIX, REQUEST_LOG, compile_pattern, cron_job_of, notice,
    },
    node::restriction::REPORTING_NODE_ANNOTATION,
    resource::{EVENTS, NODES, PODS},
};
use copepod_base::task;
use copepod_history::PastPoint;
use copepod_store::View;
use futures::{StreamExt, future::join_all, stream};
use tokio::sync::Semaphore;

use self::merge::NodeLogLines;
use crate::{
    auth::authorization,
    frontend::ApiFrontend,
    nodes::logs::visible_since,
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        query::Query,
        request_info::RequestInfo,
        response,
    },
    transactions::past_objects::recently_deleted,
    tunnels::{LogQuery, LogSearchQuery},
};

/// In a larger cluster, only the nodes that are known to have run the pods are asked.
const ASK_ALL_NODES_MAX: usize = 100;

/// The most nodes of one search. Each opens a connection.
const NODES_MAX: usize = 1_000;

/// The parameters of `pods/log` that a search does not support.
const UNSUPPORTED: [&str; 6] = ["follow", "previous", "tailLines", "limitBytes", "sinceTime", "sinceSeconds"];

/// Returns whether a request for `pods/log` names a search or a request log, instead of a pod.
pub fn is_search(info: &RequestInfo) -> bool {
    info.name == ANY_POD || info.name == REQUEST_LOG
}

pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    info: &RequestInfo,
    query: &Query,
) -> StatusResult<Response> {
    let forwarder = front.config.forwarder.as_ref();
    let forwarded = leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await?;
    if let StreamForwardOutcome::Done(response) = forwarded {
        return Ok(response);
    }

    let view = read::view(&*front.store, None).await?;
    let namespace_created = visible_since(front, &view, user, all_pods(info, query))?;
    if !front.access.at(&view).decide(user, &AccessRequest::Object(all_pods(info, query))).is_allowed {
        return Err(Status::new(403, "Forbidden", "a search requires access to the logs of all pods of the namespace"));
    }
    if info.name == REQUEST_LOG {
        return requests::answer(front, &view, user, &info.namespace, query).await;
    }

    let (since, terms) = parse(query, Timestamp::now())?;
    let permit = front.log_searches.take(user)?;
    check_pattern(terms.pattern.clone()).await?;
    let selector = LabelSelector::parse(&terms.label_selector).map_err(Status::bad_request)?;

    let mut list = info.clone();
    list.name.clear();
    let (deleted, is_complete) =
        recently_deleted(front, user, list, since.unwrap_or_default()).await.unwrap_or_default();
    let mut known = BTreeSet::new();
    for pod in view.objects(&PODS, Some(info.namespace.as_str())).chain(&deleted) {
        if selector.matches(&pod.meta.labels) && may_match(pod, &terms) {
            known.extend(pod.node.as_deref().map(str::to_owned));
        }
    }
    drop(deleted);

    let (nodes, mut notices) = nodes_to_ask(&view, &info.namespace, &known, is_complete)?;
    let asked = LogQuery {
        namespace: info.namespace.clone(),
        pod: ANY_POD.to_owned(),
        container: query.text("container").unwrap_or_default().to_owned(),
        since_time: since.map(|at| at.to_string()),
        namespace_created,
        search: Some(terms),
        ..LogQuery::default()
    };
    let calls: Vec<_> =
        nodes.iter().map(|node| front.tunnels.logs(LogQuery { node: node.clone(), ..asked.clone() })).collect();
    let answers = join_all(calls).await;

    let mut results = Vec::new();
    for (node, answer) in nodes.into_iter().zip(answers) {
        match answer {
            Ok(pieces) => results.push(NodeLogLines::new(node, pieces)),
            Err(refusal) => notices.extend(explain(&node, &refusal, known.contains(&node))),
        }
    }
    let lines = stream::iter([notices]).chain(merge::by_time(results)).map(move |piece| {
        // The search counts until its response ends.
        let _permit = &permit;
        Ok::<_, Infallible>(piece)
    });
    Ok(response::typed(200, "text/plain", Body::from_stream(lines)))
}

/// Returns the right that a search needs. A role that lists names of pods does not grant it.
fn all_pods<'a>(info: &'a RequestInfo, query: &'a Query) -> RequestAttributes<'a> {
    RequestAttributes { name: "", ..authorization::attributes(info, "get", query) }
}

/// Returns the start of the period, and the other terms.
fn parse(query: &Query, now: Timestamp) -> StatusResult<(Option<Timestamp>, LogSearchQuery)> {
    if let Some(name) = UNSUPPORTED.into_iter().find(|name| query.text(name).is_some()) {
        return Err(Status::bad_request(format!("a search of logs does not support {name}; use since and until")));
    }

    let [since, until] = period(query, now)?;
    let terms = LogSearchQuery {
        label_selector: query.text("labelSelector").unwrap_or_default().to_owned(),
        pod: query.text("pod").unwrap_or_default().to_owned(),
        owners: query.all("owner").map(str::to_owned).collect(),
        pattern: query.text("grep").unwrap_or_default().to_owned(),
        until_time: until.map(|at| at.to_string()),
    };
    Ok((since, terms))
}

/// Refuses an invalid pattern. Even a short one can be expensive to compile, so all users share one thread for that.
async fn check_pattern(pattern: String) -> StatusResult<()> {
    static TURNS: Semaphore = Semaphore::const_new(1);
    let turn = TURNS.acquire().await;
    let checked = task::blocking("log pattern", move || {
        let _turn = turn;
        compile_pattern(&pattern).map(drop)
    });

    checked.await.map_err(Status::internal)?.map_err(|why| Status::bad_request(format!("grep: {why}")))
}

fn period(query: &Query, now: Timestamp) -> StatusResult<[Option<Timestamp>; 2]> {
    let since = time_of(query, "since", now)?;
    let until = time_of(query, "until", now)?;
    if until.is_some() && since >= until {
        return Err(Status::bad_request("since must be before until"));
    }
    Ok([since, until])
}

fn time_of(query: &Query, name: &str, now: Timestamp) -> StatusResult<Option<Timestamp>> {
    let Some(text) = query.text(name) else { return Ok(None) };
    match PastPoint::parse(text, now) {
        Ok(PastPoint::At(at)) => Ok(Some(at)),
        _ => Err(Status::bad_request(format!(
            "{name}: invalid time {text:?}; use a duration (10m, 1h30m) or a time (2030-01-31T14:00:00Z)"
        ))),
    }
}

/// Compares the names of a pod and its owner with a search. The node makes the exact selection.
fn may_match(pod: &Object, terms: &LogSearchQuery) -> bool {
    let controller = pod.meta.controller().map_or("", |owner| &*owner.name);
    let workload = pod.meta.annotations.get(CRON_JOB_ANNOTATION).or(cron_job_of(controller)).unwrap_or(controller);
    let has_owner = terms.owners.iter().any(|owner| owner.rsplit('/').next() == Some(workload));

    (terms.pod.is_empty() || terms.pod == pod.key.name()) && (terms.owners.is_empty() || has_owner)
}

/// Returns the nodes to ask, and notices about the others. `known` has the nodes that ran selected pods in the period;
/// `is_complete` says whether it has all of them.
fn nodes_to_ask(
    view: &View,
    namespace: &str,
    known: &BTreeSet<String>,
    is_complete: bool,
) -> StatusResult<(BTreeSet<String>, Vec<u8>)> {
    let mut nodes: BTreeSet<String> = view.objects(&NODES, None).map(|node| node.key.name().to_owned()).collect();
    let mut likely = known.clone();
    if !is_complete {
        for event in view.objects(&EVENTS, Some(namespace)) {
            likely.extend(event.meta.annotations.get(REPORTING_NODE_ANNOTATION).map(str::to_owned));
        }
    }

    let mut notices = Vec::new();
    for node in likely.difference(&nodes) {
        notices.extend(notice(GONE_PREFIX, &format!("node {node} was deleted, and the logs of its pods are gone")));
    }
    if nodes.len() > ASK_ALL_NODES_MAX {
        nodes.retain(|node| likely.contains(node));
        if !is_complete {
            notices
                .extend(notice(GONE_PREFIX, "pods that were deleted before the start of the history may be missing"));
        }
    }

    if nodes.len() > NODES_MAX {
        return Err(Status::bad_request(format!(
            "the logs of more than {NODES_MAX} nodes cannot be searched at once; select fewer pods or a shorter period"
        )));
    }
    Ok((nodes, notices))
}

/// Returns the notice about a node that has not started its search.
fn explain(node: &str, refusal: &Status, has_run_pods: bool) -> Vec<u8> {
    let why = refusal.message();
    match refusal.code() {
        _ if has_run_pods => notice(FAILED_PREFIX, &format!("the logs on node {node} are missing: {why}")),
        // A simulated node has no logs.
        400 => Vec::new(),
        _ => notice(GONE_PREFIX, &format!("logs of earlier pods may be missing: {why}")),
    }
}

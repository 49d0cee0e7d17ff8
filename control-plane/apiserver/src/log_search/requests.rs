//! `pods/-requests/log`: has all nodes read their part of a route's request log (`copepod_api::log_search`).
//!
//! A followed log ends when the stream of a node breaks, or when it is time to look for new and returning nodes. The
//! client then continues from its position on each node, so the server needs no retries and remembers nothing.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use copepod_api::{
    Key, Status, StatusResult, Timestamp, User,
    log_search::{FAILED_PREFIX, GONE_PREFIX, LOGGED_ROUTE_KINDS, REQUEST_LOG, notice},
    resource::{NAMESPACES, NODES},
    time::SignedDuration,
};
use copepod_store::View;
use copepod_upgrades::BuildInfo;
use futures::{
    Stream, StreamExt,
    future::{join_all, ready},
    stream::{self, BoxStream},
};
use tokio::time::sleep;

use super::{
    NODES_MAX, check_pattern,
    merge::{self, BATCH_LINES, NodeLogLines},
    period,
};
use crate::{
    frontend::ApiFrontend,
    requests::{query::Query, response},
    tunnels::{LogQuery, RequestLogQuery, Tunnels},
};

/// How long one response follows the log. A node that joins meanwhile is read by the next one.
const FOLLOW_MAX: Duration = Duration::from_secs(60);

/// The same while a node is unreachable.
const FOLLOW_INCOMPLETE_MAX: Duration = Duration::from_secs(5);

/// The caller has checked that the user may read the logs of all pods of the namespace.
pub async fn answer(
    front: &ApiFrontend,
    view: &View,
    user: &User,
    namespace: &str,
    query: &Query,
) -> StatusResult<Response> {
    let queries = node_queries(view, namespace, query, Timestamp::now())?;
    check_pattern(query.text("grep").unwrap_or_default().to_owned()).await?;

    // A follower must not use up the few searches that a user may have.
    let (permit, lines): (Box<dyn Send>, _) = if query.flag("follow") {
        (Box::new(front.stream_limiter.take()?), follow(&front.tunnels, queries).boxed())
    } else {
        (Box::new(front.log_searches.take(user)?), search(&*front.tunnels, queries).await.boxed())
    };
    let lines = lines.map(move |piece| {
        let _permit = &permit;
        Ok::<_, Infallible>(piece)
    });
    Ok(response::typed(200, "text/plain", Body::from_stream(lines)))
}

/// Returns what to ask of each node that can have a gateway.
fn node_queries(view: &View, namespace: &str, query: &Query, now: Timestamp) -> StatusResult<Vec<LogQuery>> {
    let route = query.text("route").and_then(|route| route.split_once('/'));
    let Some((kind, name)) = route.filter(|(kind, _)| LOGGED_ROUTE_KINDS.contains(kind)) else {
        return Err(Status::bad_request("route must be ingress/NAME, httproute/NAME or grpcroute/NAME"));
    };
    let tail_lines = query.number("tailLines")?;
    if tail_lines.is_some_and(|lines| lines < 0) {
        return Err(Status::bad_request("tailLines must be at least 0"));
    }
    let [since, until] = period(query, now)?;

    let owner = view.object(&Key::new(NAMESPACES, "", namespace));
    let terms = RequestLogQuery {
        route: format!("{kind}/{namespace}/{name}"),
        namespace_uid: owner.ok_or_else(|| Status::not_found(&NAMESPACES, namespace))?.meta.uid.clone(),
        pattern: query.text("grep").unwrap_or_default().to_owned(),
        until_time: until.map(|at| at.to_string()),
    };

    let mut queries = Vec::new();
    for node in view.objects(&NODES, None).filter(|node| BuildInfo::last_run_by(node).is_some()) {
        if queries.len() == NODES_MAX {
            return Err(Status::bad_request(format!("request logs cannot be read from more than {NODES_MAX} nodes")));
        }

        let resumed = resume_time(query, node.key.name())?;
        queries.push(LogQuery {
            namespace: namespace.to_owned(),
            pod: REQUEST_LOG.to_owned(),
            node: node.key.name().to_owned(),
            follow: query.flag("follow"),
            tail_lines: tail_lines.filter(|_| resumed.is_none()),
            // A relative `since` moves with each request, and would skip the lines of an outage.
            since_time: resumed.or(since).map(|at| at.to_string()),
            requests: Some(terms.clone()),
            ..LogQuery::default()
        });
    }
    Ok(queries)
}

/// Returns the earliest time that the client has not read from a node, if it has read any.
fn resume_time(query: &Query, node: &str) -> StatusResult<Option<Timestamp>> {
    let Some(time) = query.all("after").find_map(|after| after.strip_prefix(node)?.strip_prefix('=')) else {
        return Ok(None);
    };

    let next = time.parse().and_then(|time: Timestamp| time.checked_add(SignedDuration::from_nanos(1)));
    next.map(Some).map_err(|_| Status::bad_request(format!("after: invalid time {time:?}")))
}

async fn search(tunnels: &dyn Tunnels, queries: Vec<LogQuery>) -> impl Stream<Item = Vec<u8>> + Send + use<> {
    let calls: Vec<_> = queries.iter().map(|query| tunnels.logs(query.clone())).collect();
    let answers = join_all(calls).await;

    let mut notices = Vec::new();
    let mut results = Vec::new();
    for (query, answer) in queries.into_iter().zip(answers) {
        match answer {
            Ok(pieces) => results.push(NodeLogLines::new(query.node, pieces)),
            Err(refusal) => notices.extend(explain(&query.node, &refusal)),
        }
    }
    stream::iter([notices]).chain(merge::by_time(results))
}

/// Sends lines as they arrive, until the stream of any node ends.
fn follow(tunnels: &Arc<dyn Tunnels>, queries: Vec<LogQuery>) -> impl Stream<Item = Vec<u8>> + Send + use<> {
    let nodes = queries.into_iter().map(|query| stream::once(follow_node(tunnels.clone(), query)).flatten().boxed());
    let all = stream::select_all(nodes.chain([end_after(FOLLOW_MAX)]));
    let lines = all.take_while(|line| ready(line.is_some())).filter_map(ready);
    lines.ready_chunks(BATCH_LINES).map(|lines| lines.concat())
}

/// Returns the lines of a node. `None` ends the response.
async fn follow_node(tunnels: Arc<dyn Tunnels>, query: LogQuery) -> BoxStream<'static, Option<Bytes>> {
    let node = query.node.clone();
    match tunnels.logs(query).await {
        Ok(pieces) => {
            let next = |mut lines: NodeLogLines| async move {
                // A broken stream loses nothing, because the client resumes it.
                let line = lines.next_line().await.filter(|line| !line.starts_with(FAILED_PREFIX.as_bytes()));
                Some((line, lines))
            };
            stream::unfold(NodeLogLines::new(node, pieces), next).boxed()
        }
        Err(refusal) => {
            let notice = explain(&node, &refusal);
            let patience =
                if notice.starts_with(FAILED_PREFIX.as_bytes()) { FOLLOW_INCOMPLETE_MAX } else { FOLLOW_MAX };
            stream::iter([Some(notice.into())]).chain(end_after(patience)).boxed()
        }
    }
}

fn end_after(duration: Duration) -> BoxStream<'static, Option<Bytes>> {
    stream::once(sleep(duration)).map(|()| None).boxed()
}

/// Returns the notice about a node that has not opened its log.
fn explain(node: &str, refusal: &Status) -> Vec<u8> {
    match refusal.code() {
        // A simulated node has no gateway.
        400 => Vec::new(),
        // An agent of 0.5.0 has looked for a pod.
        404 => notice(GONE_PREFIX, &format!("node {node} logs no requests until it is upgraded")),
        _ => notice(FAILED_PREFIX, &format!("the requests to node {node} are missing: {}", refusal.message())),
    }
}

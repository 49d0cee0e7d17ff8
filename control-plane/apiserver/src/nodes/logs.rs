//! `pods/log`: a container's output, read from the pod's node. Nodes keep the logs of deleted pods for a while; the
//! events of such a pod tell which node ran it, or the client does, with the parameters `uid` and `node`.

use axum::{body::Body, extract::Request, response::Response};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{
    Key, Object, Status, StatusResult, User,
    node::restriction::REPORTING_NODE_ANNOTATION,
    resource::{EVENTS, NAMESPACES, PODS},
};
use copepod_store::View;
use futures::StreamExt;
use serde_json::Value;

use crate::{
    auth::authorization,
    frontend::ApiFrontend,
    nodes::{
        masked_logs,
        streams::one_way_websocket::{self, send_over_websocket},
    },
    objects::read,
    requests::{
        leader_forwarding::{self, StreamForwardOutcome},
        query::Query,
        request_info::RequestInfo,
        response,
    },
    tunnels::LogQuery,
};

/// The container to show if the client names none.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    info: &RequestInfo,
    query: &Query,
) -> StatusResult<Response> {
    let key = Key::new(PODS, info.namespace.as_str(), info.name.as_str());
    let view = read::view(&*front.store, None).await?;
    let named = query.text("uid").filter(|uid| !uid.is_empty()).zip(query.text("node"));
    let pod = view.object(&key).filter(|pod| named.is_none_or(|(uid, _)| pod.meta.uid == uid));
    let container = || query.text("container").unwrap_or_default().to_owned();
    let (mut selected, gone) = match (pod, named) {
        (Some(pod), _) => (log_query(pod, query)?, None),
        // The node checks that the uid is that of a pod with this namespace and name.
        (None, Some((uid, node))) => {
            (log_query_at(&key, LogLocation { node: node.to_owned(), uid: uid.to_owned() }, container(), query)?, None)
        }
        (None, None) => {
            let place = last_location(&view, &key).ok_or_else(|| Status::not_found(&key.resource, &info.name))?;
            let words = format!("pod {} no longer exists; showing the logs retained on node {}", info.name, place.node);
            (log_query_at(&key, place, container(), query)?, Some(words))
        }
    };
    if pod.is_none() {
        selected.namespace_created = visible_since(front, &view, user, authorization::attributes(info, "get", query))?;
    }

    // Only the leader has sessions with agents. A log gets a connection of its own to it: on a shared one, a client that
    // stops reading would hold up other requests.
    let forwarder = front.config.forwarder.as_ref();
    let request = match leader_forwarding::forward_streaming(&front.store, forwarder, user, request).await? {
        StreamForwardOutcome::Here(request) => request,
        StreamForwardOutcome::Done(response) => return Ok(response),
    };
    if query.flag("masked") {
        let excerpt = masked_logs::read(front, view.clone(), selected).await?;
        return Ok(response::typed(200, "text/plain", Body::from(excerpt)));
    }
    if one_way_websocket::is_upgrade(&request) {
        return send_over_websocket(request, front.tunnels.logs(selected).await?, front.stream_limiter.take()?).await;
    }

    let container = selected.container.clone();
    let lines = front
        .tunnels
        .logs(selected)
        .await
        .map_err(|refusal| with_waiting_reason(refusal, pod.map(|pod| &**pod), &container))?;
    // The response has begun when the stream breaks, so only its end can tell the client.
    let lines = lines.map(|piece| piece.map_err(std::io::Error::other));
    let mut response = response::typed(200, "text/plain", Body::from_stream(lines));
    response::warn(&mut response, gone.iter().map(String::as_str));
    Ok(response)
}

/// Returns the creation time of the namespace, unless the user may read logs everywhere. Roles in a namespace say nothing
/// about an earlier one of its name, whose logs the node may still have.
pub fn visible_since(
    front: &ApiFrontend,
    view: &View,
    user: &User,
    asked: RequestAttributes<'_>,
) -> StatusResult<Option<i64>> {
    let namespace = view.object(&Key::new(NAMESPACES, "", asked.namespace));
    let not_found = Status::not_found(&PODS, asked.name);
    let everywhere = RequestAttributes { namespace: "", ..asked };
    if front.access.at(view).decide(user, &AccessRequest::Object(everywhere)).is_allowed {
        return Ok(None);
    }

    Ok(namespace.ok_or(not_found)?.meta.creation_timestamp.map(|at| at.as_second()))
}

/// A node says of every container that has not run yet that it is being created. The pod's status knows better.
fn with_waiting_reason(refusal: Status, pod: Option<&Object>, container: &str) -> Status {
    let Some(pod) = pod.filter(|_| refusal.code() == 400) else { return refusal };
    let status = container_status(pod, container);
    match status["state"]["waiting"]["reason"].as_str().filter(|_| status["containerID"].is_null()) {
        Some(reason) => Status::bad_request(format!(
            "container {container:?} in pod {:?} is waiting to start: {reason}",
            pod.key.name()
        )),
        None => refusal,
    }
}

fn container_status(pod: &Object, container: &str) -> Value {
    let pod = pod.to_value();
    let lists = ["initContainerStatuses", "containerStatuses"].map(|list| pod["status"][list].as_array());
    lists.into_iter().flatten().flatten().find(|status| status["name"] == container).cloned().unwrap_or_default()
}

/// The node that runs or ran a pod.
struct LogLocation {
    node: String,
    uid: String,
}

/// Where the last pod of this name ran, by the events that its node reported. Others may write events too, but a node
/// and a uid that they make up give access to nothing.
fn last_location(view: &View, key: &Key) -> Option<LogLocation> {
    let told = view.objects(&EVENTS, Some(key.namespace())).filter_map(|event| {
        let node = event.meta.annotations.get(REPORTING_NODE_ANNOTATION)?.to_owned();
        // Decoded for this request only.
        let event: Value = serde_json::from_slice(&event.bytes()).ok()?;
        let (about, text) = (&event["involvedObject"], |value: &Value| value.as_str().map(str::to_owned));
        let is_its = about["kind"] == "Pod" && about["name"] == key.name();
        is_its.then_some((text(&event["lastTimestamp"])?, LogLocation { node, uid: text(&about["uid"])? }))
    });
    told.max_by(|(left, _), (right, _)| left.cmp(right)).map(|(_, place)| place)
}

fn log_query(pod: &Object, query: &Query) -> StatusResult<LogQuery> {
    let node = pod.node.as_deref().ok_or_else(|| {
        let name = pod.key.name();
        Status::bad_request(format!("pod {name} does not have a host assigned: it has not been scheduled yet"))
    })?;
    let place = LogLocation { node: node.to_owned(), uid: pod.meta.uid.clone() };
    let mut selected = log_query_at(&pod.key, place, container(pod, query.text("container"))?, query)?;
    // The previous run is that of `lastState`. While a container waits for a restart, that is its newest one.
    // With `earlier`, it is the run before the newest in any case.
    if selected.previous && !query.flag("earlier") {
        let status = container_status(pod, &selected.container);
        let id = &status["containerID"];
        if id.is_string() && *id == status["lastState"]["terminated"]["containerID"] {
            (selected.previous, selected.follow) = (false, false);
        }
    }
    Ok(selected)
}

fn log_query_at(pod: &Key, place: LogLocation, container: String, query: &Query) -> StatusResult<LogQuery> {
    let not_negative = |field: &str, least: i64| match query.number(field)? {
        Some(number) if number < least => {
            Err(Status::bad_request(format!("{field}: Invalid value: {number}: must be at least {least}")))
        }
        number => Ok(number),
    };
    let (since_seconds, since_time) = (not_negative("sinceSeconds", 1)?, query.text("sinceTime"));
    if since_seconds.is_some() && since_time.is_some() {
        return Err(Status::bad_request("at most one of sinceTime and sinceSeconds may be specified"));
    }
    if let Some(text) = since_time
        && text.parse::<copepod_api::Timestamp>().is_err()
    {
        return Err(Status::bad_request(format!("sinceTime: must be a time like 2026-11-23T10:00:00Z, not {text:?}")));
    }
    Ok(LogQuery {
        namespace: pod.namespace().to_owned(),
        pod: pod.name().to_owned(),
        uid: place.uid,
        node: place.node,
        container,
        follow: query.flag("follow"),
        previous: query.flag("previous"),
        timestamps: query.flag("timestamps"),
        tail_lines: not_negative("tailLines", 0)?,
        since_seconds,
        since_time: since_time.map(str::to_owned),
        limit_bytes: not_negative("limitBytes", 1)?,
        namespace_created: None,
        search: None,
        requests: None,
    })
}

/// The requested container; without one, the default or only container.
pub fn container(pod: &Object, asked: Option<&str>) -> StatusResult<String> {
    // Decoded for this request only: the stored object stays bytes.
    let value: Value = serde_json::from_slice(&pod.bytes()).map_err(Status::internal)?;
    let names = |field: &str| -> Vec<&str> {
        let containers = value.pointer(field).and_then(Value::as_array);
        containers.into_iter().flatten().filter_map(|container| container.get("name")?.as_str()).collect()
    };
    let (mains, inits) = (names("/spec/containers"), names("/spec/initContainers"));
    let ephemerals = names("/spec/ephemeralContainers");
    let name = pod.key.name();
    let default = pod.meta.annotations.get(DEFAULT_CONTAINER);
    let is_known = |asked: &str| [&mains, &inits, &ephemerals].iter().any(|names| names.contains(&asked));
    match (asked, mains.as_slice()) {
        (Some(asked), _) if is_known(asked) => Ok(asked.to_owned()),
        (Some(asked), _) => Err(Status::bad_request(format!(
            "container {asked} is not valid for pod {name}: choose one of: [{}]",
            [mains, inits, ephemerals].concat().join(" ")
        ))),
        (None, [only]) => Ok((*only).to_owned()),
        (None, _) if default.is_some_and(is_known) => Ok(default.unwrap_or_default().to_owned()),
        (None, _) => {
            let hint = match inits.is_empty() {
                true => String::new(),
                false => format!(" or one of the init containers: [{}]", inits.join(" ")),
            };
            Err(Status::bad_request(format!(
                "a container name must be specified for pod {name}, choose one of: [{}]{hint}",
                mains.join(" ")
            )))
        }
    }
}

//! From a request to a pod's answer.

mod answer;
mod cors;
mod headers;
mod path;
mod redirects;
mod refusal;
mod retries;
mod routing;
mod session;
mod spellings;
mod trace;
mod upgrades;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_routes::RouteAction;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header, uri::PathAndQuery};
use hyper::body::Incoming;

pub use answer::AnswerBody;
use answer::RequestRecord;
use retries::PodAnswer;
use routing::{Destination, RoutedRequest};
use upgrades::Upgrade;

use crate::{
    access_log::LogEntry,
    connection_facts::ConnectionFacts,
    pods::{ClientBody, Endpoint, PodBackend, PodRequest},
    proxy::Proxy,
    refusal::{Refusal, refuse},
    table::{CompiledAction, CompiledBackend, RoutingTable},
};

/// Copies of requests take no longer, as nobody waits for them.
const MIRROR_MAX: Duration = Duration::from_secs(30);

/// The body is `None` where the connection has seen that there is none.
pub type ClientRequest = Request<Option<Incoming>>;

/// A backend, and the pod of the client's session.
struct ChosenBackend<'a> {
    route: &'a CompiledBackend,
    pods: Arc<PodBackend>,
    pinned: Option<Arc<Endpoint>>,
}

/// A request that is ready for a pod.
struct Forwarding<'a> {
    request: PodRequest,
    body: ClientBody,
    upgrade: Option<Upgrade>,
    backend: ChosenBackend<'a>,
}

/// What a route does with a request.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
enum Treatment<'a> {
    Answer(Response<AnswerBody>),
    Forward(Forwarding<'a>),
}

impl Proxy {
    /// The request is boxed, and the steps that do not wait are functions of their own: this future is copied for each request.
    pub async fn answer(
        &self,
        mut request: Box<ClientRequest>,
        connection: &Arc<ConnectionFacts>,
    ) -> Response<AnswerBody> {
        let started = Instant::now();
        let is_grpc = refusal::is_grpc(request.headers());
        let table = self.table();
        let routed = match routing::find(&table, &mut request, connection) {
            Ok(Destination::Route(routed)) => routed,
            Ok(Destination::Challenge(answer)) => {
                return Response::new(AnswerBody::text(bytes::Bytes::copy_from_slice(answer.as_bytes())));
            }
            Err(refusal) => return recorded(refusal.answer(is_grpc), RequestRecord::new(started, self.unrouted())),
        };
        let action = routed.action;
        let cors = cors_headers(action, &request).map(Box::new);
        let mut record = RequestRecord::new(started, &action.metrics);
        if action.source.has_access_log {
            record.log = self.log_entry(&request, &routed, connection);
        }
        let answered = 'answered: {
            let mut forwarding = match self.treat(&table, *request, routed, connection, &mut record) {
                Ok(Treatment::Forward(forwarding)) => forwarding,
                Ok(Treatment::Answer(answer)) => break 'answered Ok(answer),
                Err(refusal) => break 'answered Err(refusal),
            };
            self.forward(&action.source, &mut forwarding, connection, &mut record, started).await
        };
        let mut response = answered.unwrap_or_else(|refusal| refusal.answer(is_grpc));
        if let Some(cors) = cors {
            cors::remove(response.headers_mut());
            for (name, value) in &*cors {
                response.headers_mut().append(name, value.clone());
            }
        }
        action.response_headers.apply(response.headers_mut());
        recorded(response, record)
    }

    fn treat<'a>(
        &self,
        table: &RoutingTable,
        mut request: ClientRequest,
        routed: RoutedRequest<'a>,
        connection: &ConnectionFacts,
        record: &mut RequestRecord,
    ) -> Result<Treatment<'a>, Refusal> {
        let action = routed.action;
        let source = &action.source;
        if let Some(answer) = own_answer(action, &request, &routed, connection)? {
            return Ok(Treatment::Answer(answer));
        }
        let backend = choose_backend(table, action, request.headers())?;
        record.count_for(&backend.route.metrics);
        if let Some(log) = &mut record.log {
            log.backend.clone_from(&backend.route.name);
        }

        let upgrade = upgrades::take(&mut request);
        let (mut head, body) = request.into_parts();
        let protocol = upgrade.as_ref().map(|upgrade| &upgrade.protocol);
        headers::prepare_for_pod(&mut head.headers, head.version, routed.host, protocol);
        trace::continue_trace(&mut head.headers);
        if let Some(log) = &mut record.log {
            trace::told(&head.headers).clone_into(&mut log.trace);
        }
        if let Some(host) =
            source.rewrite.as_ref().and_then(|rewrite| HeaderValue::try_from(rewrite.host.as_ref()?).ok())
        {
            head.headers.insert(header::HOST, host);
        }
        let target = match (routed.new_path, head.uri.into_parts().path_and_query) {
            (Some(path), asked) => routing::with_path(&path, asked.as_ref().and_then(PathAndQuery::query))?,
            (None, Some(asked)) => asked,
            (None, None) => PathAndQuery::from_static("/"),
        };
        // With HTTP/2 a pod may decline a request that was sent.
        let may_repeat = source.retry.is_some() || head.method.is_idempotent() || backend.pods.speaks_http2();
        let body = ClientBody::new(body, source.body_bytes_max, may_repeat);
        let client_headers = connection.headers.clone();
        let mut pod_request = PodRequest { method: head.method, target, headers: head.headers, client_headers };
        pod_request.change_headers(&action.request_headers);
        if !source.mirrors.is_empty() {
            self.mirror(table, action, &pod_request, &body);
        }
        pod_request.change_headers(&backend.route.request_headers);
        if !body.is_empty() {
            record.body = Some(body.clone());
        }
        Ok(Treatment::Forward(Forwarding { request: pod_request, body, upgrade, backend }))
    }

    async fn forward(
        &self,
        source: &RouteAction,
        Forwarding { request, body, upgrade, backend }: &mut Forwarding<'_>,
        connection: &Arc<ConnectionFacts>,
        record: &mut RequestRecord,
        started: Instant,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let deadline = after(|| started, source.timeout_milliseconds);
        if backend.pods.is_scaled_to_zero()
            && let Some(pods) = Box::pin(self.hold(&backend.route.name, &backend.route.metrics, deadline)).await
        {
            backend.pods = pods;
        }
        let sent =
            retries::send(source, &backend.pods, backend.pinned.take(), request, body, upgrade.is_some(), deadline);
        let (answer, guard, deadline) = sent.await?;
        if let Some(log) = &mut record.log {
            log.pod = guard.0.address.to_string();
        }
        let session = source
            .session
            .as_ref()
            .filter(|session| session.is_header || session::told(session, &request.headers) != Some(guard.0.token));
        let session = session.and_then(|session| session::header(session, guard.0.token, connection.is_tls()));
        let mut response = match (answer, upgrade.take()) {
            (PodAnswer::Switched(head, stream, first), Some(upgrade)) => {
                let counted = (guard, backend.route.metrics.clone());
                upgrades::connect(head, (stream, first), upgrade, counted, connection.clone())
            }
            (PodAnswer::Switched(..), None) => {
                return Err(refuse(StatusCode::BAD_GATEWAY, "the pod switched protocols without an upgrade request"));
            }
            (PodAnswer::Response(mut head, source), _) => {
                headers::remove_hop_by_hop(&mut head.headers);
                record.guard = Some(guard);
                Response::from_parts(head, AnswerBody::new(source, deadline))
            }
        };
        backend.route.response_headers.apply(response.headers_mut());
        if let Some((name, value)) = session {
            response.headers_mut().append(name, value);
        }
        Ok(response)
    }

    /// Sends copies to other services. Nobody waits for them.
    fn mirror(&self, table: &RoutingTable, action: &CompiledAction, request: &PodRequest, body: &ClientBody) {
        for mirror in &action.source.mirrors {
            if rand::random_range(0..1_000_000) >= mirror.share_per_million {
                continue;
            }
            let (Some(pods), Some(seat)) = (table.backend(&mirror.backend).cloned(), self.mirror_seat()) else {
                continue;
            };
            let (request, body) = (request.clone(), body.copy());
            tokio::spawn(async move {
                let copied = tokio::time::timeout(MIRROR_MAX, retries::send_copy(&pods, &request, body)).await;
                if !matches!(copied, Ok(Ok(()))) {
                    tracing::debug!(service = pods.name, "failed to mirror a request");
                }
                drop(seat);
            });
        }
    }

    fn log_entry(
        &self,
        request: &ClientRequest,
        routed: &RoutedRequest<'_>,
        connection: &ConnectionFacts,
    ) -> Option<Box<LogEntry>> {
        let text = |value: Option<&HeaderValue>| {
            value.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).unwrap_or_default()
        };
        let headers = request.headers();
        Some(Box::new(LogEntry {
            time: jiff::Timestamp::now().to_string(),
            client: connection.client,
            method: request.method().to_string(),
            host: text(Some(&routed.host)),
            path: request.uri().path_and_query().map(ToString::to_string).unwrap_or_default(),
            protocol: format!("{:?}", request.version()),
            user_agent: text(headers.get(header::USER_AGENT)),
            referer: text(headers.get(header::REFERER)),
            trace: String::new(),
            route: routed.action.source.route.clone(),
            backend: String::new(),
            pod: String::new(),
            to: self.log()?.clone(),
        }))
    }
}

fn recorded(mut response: Response<AnswerBody>, mut record: RequestRecord) -> Response<AnswerBody> {
    record.status = response.status().as_u16();
    response.body_mut().record(record);
    response
}

fn after(start: impl FnOnce() -> Instant, milliseconds: u64) -> Option<Instant> {
    (milliseconds > 0).then(|| start() + Duration::from_millis(milliseconds))
}

fn cors_headers(action: &CompiledAction, request: &ClientRequest) -> Option<HeaderMap> {
    let policy = action.source.cors.as_ref()?;
    let mut headers = cors::answer_headers(policy, request.headers(), cors::is_preflight(request));
    if headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).is_none_or(|origin| origin != "*") {
        // Caches must not give the answer for one site to another.
        headers.insert(header::VARY, header::ORIGIN.into());
    }
    Some(headers)
}

/// What the gateway answers before a pod is asked; `None` if one has to be.
fn own_answer(
    action: &CompiledAction,
    request: &ClientRequest,
    routed: &RoutedRequest<'_>,
    connection: &ConnectionFacts,
) -> Result<Option<Response<AnswerBody>>, Refusal> {
    let source = &action.source;
    action.admit(connection.client)?;
    if source.cors.is_some() && cors::is_preflight(request) {
        let mut response = Response::new(AnswerBody::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(Some(response));
    }
    if let Some(redirect) = &source.redirect
        && !(redirect.is_for_plain_requests && connection.is_tls())
    {
        return redirects::redirected(redirect, request, routed, connection).map(Some);
    }
    let length = || request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if source.body_bytes_max > 0 && length().is_some_and(|length: u64| length > source.body_bytes_max) {
        return Err(refuse(StatusCode::PAYLOAD_TOO_LARGE, "the body is larger than the route allows"));
    }
    Ok(None)
}

/// One of the route's backends: that of the client's session, if its pod is still there, or one by their weights.
fn choose_backend<'a>(
    table: &RoutingTable,
    action: &'a CompiledAction,
    headers: &HeaderMap,
) -> Result<ChosenBackend<'a>, Refusal> {
    let source = &action.source;
    if let Some(token) = source.session.as_ref().and_then(|session| session::told(session, headers)) {
        for route in action.weighted_backends() {
            let Some(pods) = table.backend(&route.name) else { continue };
            if let Some(pinned) = pods.endpoints.iter().find(|endpoint| endpoint.token == token) {
                return Ok(ChosenBackend { route, pods: pods.clone(), pinned: Some(pinned.clone()) });
            }
        }
    }
    let nowhere = || match source.is_invalid || !source.backends.is_empty() {
        true => refuse(StatusCode::INTERNAL_SERVER_ERROR, format!("{} has no valid backend", source.route)),
        false => refuse(StatusCode::NOT_FOUND, format!("{} has no backend", source.route)),
    };
    let route = action.choose_backend().ok_or_else(nowhere)?;
    let pods = table.backend(&route.name).ok_or_else(nowhere)?.clone();
    Ok(ChosenBackend { route, pods, pinned: None })
}

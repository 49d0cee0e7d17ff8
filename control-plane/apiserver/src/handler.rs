//! The entry point of every request: authenticates, classifies and authorizes it, and then calls the handler of its
//! route.

use std::{pin::pin, sync::Arc, time::Instant};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    response::Response,
    routing::any,
};
use copepod_access::{
    AccessRequest,
    permissions::{self, EndpointKind},
};
use copepod_api::{Status, StatusResult, User, backups::VolumeBackupRoute, resource::SERVICE_ACCOUNTS};
use copepod_base::task;
use copepod_registry::{Catalog, ConversionWebhook};
use copepod_store::View;
use copepod_transport::websocket_token::accept_websocket_token;
use http::{HeaderValue, Method, header::CACHE_CONTROL};
use tracing::{Instrument, Span};

use crate::{
    admin_routes, audit, audit_query,
    auth::{
        authorization::{self, Authorizer},
        tokens,
    },
    callers::{self, StreamAccess},
    certificates::CertificateCall,
    client_version,
    connections::{
        cut_off::CutOff,
        routes::{DirectHandler, ServerRoutes},
    },
    discovery, extension_proxy,
    extensions::aggregation,
    flow_control::{FlowClassification, Seat},
    frontend::ApiFrontend,
    login,
    monitoring::{component_status, health, metrics::RequestLabels},
    nodes::{image_digests, image_volumes, logs, proxy, released_images, resource_metrics, streams},
    objects::{list, node_leases, read, watch, watch_websocket, write},
    openapi,
    previews::{self, PreviewName},
    project_changes, reboots,
    request_line::RequestLine,
    requests::{
        body, compression, leader_forwarding,
        negotiation::{self, ResponseFormat, SupportedFormats},
        path_aliases,
        query::Query,
        request_info::RequestInfo,
        response, stalls, timeout, users,
    },
    reviews,
    route::{AcmeRoute, ApiRoute, VolumeCommandRoute},
    token_request,
    transactions::{self, past_objects},
    upgrades,
    volume_backups::VolumeBackupCall,
    volume_commands::{self, VolumeCaller},
};

/// Prometheus' text format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub fn routes(front: ApiFrontend) -> ServerRoutes {
    let front = Arc::new(front);
    let router = router(front.clone());
    let handling = front.clone();
    let api: DirectHandler = Arc::new(move |request| Box::pin(handle(State(handling.clone()), request)));
    client_version::checked(ServerRoutes { router, api: Some(api) }, front)
}

pub fn router(front: Arc<ApiFrontend>) -> Router {
    let console = front.config.console;
    let api = Router::new().route("/", any(handle)).route("/{*path}", any(handle)).with_state(front.clone());
    let api = api.merge(admin_routes::router(&front));
    let Some(console) = console else { return api };
    // The files are for everybody: neither authentication nor flow control has to look at these requests.
    let answer = move |request: Request| async move {
        console(request.method(), request.uri().path(), request.headers()).map(Body::from)
    };
    // A wildcard does not match the empty path.
    ["/console", "/console/", "/console/{*path}"].iter().fold(api, |api, path| api.route(path, any(answer)))
}

async fn handle(State(front): State<Arc<ApiFrontend>>, mut request: Request) -> Response {
    accept_websocket_token(request.headers_mut());
    if let Some(uri) = path_aliases::usual_uri(request.method(), request.uri()) {
        *request.uri_mut() = uri;
    }
    let encoding = negotiation::error_encoding(request.headers(), request.uri());
    let takes_gzip = compression::accepts_gzip(request.headers());
    let since = Instant::now();
    let mut counted = RequestAccounting { labels: RequestLabels::of_path(), class: None };
    let line = RequestLine::of(&request);
    let span = tracing::debug_span!("request", %line, user = tracing::field::Empty);
    let answered = {
        // Pinned, because each wrapper would otherwise copy these futures of several kilobytes.
        let answering = pin!(async {
            let Some(wanted) = timeout::from_uri(request.uri())? else {
                return answer(&front, request, &mut counted).await;
            };
            let answering = Box::pin(answer(&front, request, &mut counted));
            tokio::time::timeout(wanted, answering).await.unwrap_or_else(|_| Err(timeout::passed()))
        });
        // A panic fails this request only, and not the others on its connection.
        task::contain_async("API request", &line, answering).instrument(span.clone()).await
    };
    let mut response = match answered {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => response::from_status(&status, encoding),
        Err(_) => response::from_status(&line.panicked(), encoding),
    };
    // Responses depend on the user and on the current state, so caches may neither share them nor reuse them unchecked.
    if !response.headers().contains_key(CACHE_CONTROL) {
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    }
    if let Some(class) = &counted.class {
        class.add_headers(&mut response);
    }
    tracing::debug!(parent: &span, status = response.status().as_u16(), took = ?since.elapsed(), "answered");
    front.metrics.end(&counted.labels, response.status().as_u16(), since);
    if takes_gzip { compression::compress_if_long(response) } else { response }
}

/// The metrics labels and the flow classification of a request, set as soon as they are known.
struct RequestAccounting {
    labels: RequestLabels,
    class: Option<FlowClassification>,
}

/// Each request copies this future, which is as large as its largest branch. So the rare branches are boxed.
async fn answer(front: &Arc<ApiFrontend>, request: Request, counted: &mut RequestAccounting) -> StatusResult<Response> {
    let view = front.store.view();
    if let Some((path, remote)) = aggregation::find_server(&view, request.uri().path()) {
        return Box::pin(answer_from_extension(front, request, (path, remote), &view, counted)).await;
    }
    let route = ApiRoute::of(request.uri().path(), &Catalog::of(&view))?;
    if let ApiRoute::Health(endpoint, check) = &route {
        return front.health.answer(&*front.store, *endpoint, check.as_deref(), request.uri());
    }

    let authorizer = front.access.at(&view);
    let user = callers::authenticate(front, &authorizer, &request).await;
    if let ApiRoute::Version = route {
        // Everybody is told. Those who are known wait for their turn, as with other requests.
        if let Some(user) = user.ok().filter(|user| &*user.name != users::ANONYMOUS) {
            let access = AccessRequest::Path { verb: "get", path: request.uri().path() };
            counted.class = Some(front.fairness.seat(&view, &user, &access).await?.class());
        }
        return Ok(health::version());
    }
    let user = user?;
    Span::current().record("user", &*user.name);
    let query = Query::of(request.uri())?;
    match route {
        ApiRoute::Object(info) => {
            let verb = verb(request.method(), &info, &query)?;
            let is_apply =
                verb == "patch" && body::media_type(request.headers()).starts_with("application/apply-patch");
            counted.labels = RequestLabels::of(&info, verb, is_apply, query.text("dryRun").is_some());
            let _under_way = front.metrics.begin(&counted.labels);
            let seat = {
                let access = authorization::access_request(&info, verb, &query);
                admit(front, &view, &authorizer, &user, &access, counted).await?
            };
            // The registry adds the warning to writes.
            let is_read = ["get", "list", "watch"].contains(&verb);
            let warning = info.entry.deprecation().filter(|_| is_read).map(str::to_owned);
            match answer_revocably(front, request, user, info, verb, query).await {
                Ok(mut response) => {
                    response::warn(&mut response, warning.as_deref());
                    Ok(seat.release_after(response))
                }
                Err(refusal) => Err(refusal.with_warnings(warning)),
            }
        }
        ApiRoute::Review { review, namespace } => {
            let access = AccessRequest::Object(review.attributes(&namespace));
            let seat = front.fairness.seat(&view, &user, &access).await?;
            counted.class = Some(seat.class());
            Box::pin(reviews::answer(front, request, &user, &authorizer, (review, &namespace))).await
        }
        ApiRoute::ResourceMetrics(info) => {
            let access = resource_metrics::access_request(&info);
            let _seat = admit(front, &view, &authorizer, &user, &access, counted).await?;
            Box::pin(resource_metrics::answer(front, request, &user, &info, &query)).await
        }
        ApiRoute::ComponentStatus(name) => {
            let access = component_status::access_request(&name);
            let _seat = admit(front, &view, &authorizer, &user, &access, counted).await?;
            component_status::answer(&*front.store, &request, &name, &query)
        }
        route @ (ApiRoute::Transactions(_) | ApiRoute::Login) => {
            Box::pin(answer_transaction_or_login(front, request, user, &view, route, counted)).await
        }
        route @ (ApiRoute::ImageDigests | ApiRoute::ImageVolumes | ApiRoute::ReleasedImages) => {
            Box::pin(answer_image_query(front, request, &user, &view, route, counted)).await
        }
        ApiRoute::Acme(route) => Box::pin(answer_acme(front, request, &user, &view, route, counted)).await,
        ApiRoute::Audit => Box::pin(answer_audit(front, request, &user, &authorizer, counted)).await,
        ApiRoute::Upgrade => Box::pin(answer_upgrade(front, request, &user, &authorizer, counted)).await,
        ApiRoute::Reboot => Box::pin(answer_reboot(front, request, &user, &view, counted)).await,
        ApiRoute::ProjectChanges => Box::pin(answer_project(front, request, &user, &view, &query, counted)).await,
        ApiRoute::Preview(name) => Box::pin(answer_preview(front, request, &user, &view, &name, counted)).await,
        ApiRoute::VolumeBackups(route) => Box::pin(answer_backups(front, request, &user, &view, route, counted)).await,
        ApiRoute::VolumeCommand(route) => Box::pin(answer_volumes(front, request, &user, &view, route, counted)).await,
        ApiRoute::Past(moment, info) => {
            Box::pin(answer_past(front, request, &user, &authorizer, (&moment, &info, &query), counted)).await
        }
        route => {
            let verb = request.method().as_str().to_lowercase();
            let access = AccessRequest::Path { verb: &verb, path: request.uri().path() };
            let _seat = admit(front, &view, &authorizer, &user, &access, counted).await?;
            Box::pin(answer_non_resource(front, request, &user, &view, route)).await
        }
    }
}

/// Queues a transaction or a login. Its handler does the authorization.
async fn answer_transaction_or_login(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: User,
    view: &View,
    route: ApiRoute,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let verb = request.method().as_str().to_lowercase();
    let access = AccessRequest::Path { verb: &verb, path: request.uri().path() };
    let seat = front.fairness.seat(view, &user, &access).await?;
    counted.class = Some(seat.class());

    let ApiRoute::Transactions(endpoint) = route else {
        return Box::pin(login::answer(front, request, user, seat)).await;
    };
    Box::pin(transactions::answer(front, request, user, endpoint)).await
}

async fn answer_past(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    authorizer: &Authorizer,
    (moment, info, query): (&str, &RequestInfo, &Query),
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let verb = verb(request.method(), info, query)?;
    if !["get", "list"].contains(&verb) {
        return Err(Status::method_not_allowed("past revisions are read-only"));
    }
    let access = authorization::access_request(info, verb, query);
    let seat = admit(front, &front.store.view(), authorizer, user, &access, counted).await?;
    Ok(seat.release_after(past_objects::answer(front, request, user, (moment, info), query).await?))
}

/// Queues a query about images. Its handler does the authorization.
async fn answer_image_query(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    view: &View,
    route: ApiRoute,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let is_for_digests = matches!(route, ApiRoute::ImageDigests);
    let (method, verb) = if is_for_digests { (Method::POST, "post") } else { (Method::GET, "get") };
    if *request.method() != method {
        return Err(Status::method_not_allowed(format!("only {method} is supported here")));
    }

    let seat = front.fairness.seat(view, user, &AccessRequest::Path { verb, path: request.uri().path() }).await?;
    counted.class = Some(seat.class());

    match route {
        ApiRoute::ImageDigests => image_digests::answer(front, request, user).await,
        ApiRoute::ImageVolumes => image_volumes::answer(front, request, user).await,
        _ => released_images::answer(front, user).await,
    }
}

async fn answer_acme(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    view: &View,
    route: AcmeRoute,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let call = match route {
        AcmeRoute::Site => CertificateCall::about_site(&request)?,
        AcmeRoute::Setting => CertificateCall::about_setting(&request)?,
    };
    let authorizer = front.access.at(view);
    let _seat = admit(front, view, &authorizer, user, &call.access_request(), counted).await?;
    call.answer(front, request, user).await
}

async fn answer_audit(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    authorizer: &Authorizer,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let access = AccessRequest::Path { verb: "post", path: "/copepod/v1/audit" };
    let _seat = admit(front, &front.store.view(), authorizer, user, &access, counted).await?;
    audit_query::answer(front, request, user).await
}

async fn answer_upgrade(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    authorizer: &Authorizer,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let access = upgrades::access_request(request.method());
    let _seat = admit(front, &front.store.view(), authorizer, user, &access, counted).await?;
    upgrades::answer(front, request, user).await
}

async fn answer_reboot(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    view: &View,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let access = reboots::access_request(request.method());
    let authorizer = front.access.at(view);
    let _seat = admit(front, view, &authorizer, user, &access, counted).await?;
    reboots::answer(front, request, user).await
}

async fn answer_project(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    view: &View,
    query: &Query,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let access = project_changes::access_request(query);
    let authorizer = front.access.at(view);
    // The seat is released at once, because the change makes requests that need the same user's seats.
    drop(admit(front, view, &authorizer, user, &access, counted).await?);
    project_changes::answer(front, request, user).await
}

async fn answer_preview(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    view: &View,
    preview: &PreviewName,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let access = copepod_access::previews::preview_access("create", &preview.parent, &preview.name);
    let authorizer = front.access.at(view);
    let _seat = admit(front, view, &authorizer, user, &access, counted).await?;
    previews::answer(front, request, user, preview).await
}

async fn answer_backups(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: &User,
    view: &View,
    route: VolumeBackupRoute,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let authorizer = front.access.at(view);
    let call = VolumeBackupCall::of(route, &request)?;
    let _seat = admit(front, view, &authorizer, user, &call.access_request(), counted).await?;
    call.answer(front, request, user, &authorizer).await
}

async fn answer_volumes(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: &User,
    view: &View,
    route: VolumeCommandRoute,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let authorizer = front.access.at(view);
    let caller = VolumeCaller::of(&route, user, &authorizer);
    let _seat = admit(front, view, &authorizer, user, &caller.access_request(), counted).await?;
    volume_commands::answer(front, request, user, &route, caller).await
}

/// Waits until the request may run, and checks that its user may do this.
async fn admit(
    front: &ApiFrontend,
    view: &View,
    authorizer: &Authorizer,
    user: &User,
    access: &AccessRequest<'_>,
    counted: &mut RequestAccounting,
) -> StatusResult<Seat> {
    if let AccessRequest::Object(object) = access {
        audit::note_original(view, object);
    }
    let seat = front.fairness.seat(view, user, access).await?;
    counted.class = Some(seat.class());
    authorizer.check(user, access)?;
    Ok(seat)
}

/// Metrics, the keys of tokens, discovery and OpenAPI.
async fn answer_non_resource(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: &User,
    view: &View,
    route: ApiRoute,
) -> StatusResult<Response> {
    if request.method() != Method::GET {
        return Err(Status::method_not_allowed("only GET is supported here"));
    }

    let metrics = |text| Ok(response::typed(200, METRICS_CONTENT_TYPE, text));
    match route {
        ApiRoute::OpenIdConfiguration => tokens::openid_configuration(view, &front.keys),
        ApiRoute::Jwks => tokens::jwks(view, &front.keys),
        ApiRoute::HealthMetrics => metrics(front.health.metrics(&*front.store)),
        ApiRoute::Metrics => {
            let mut page = front.metrics.page(view, &front.fairness);
            front.config.diagnostics.iter().for_each(|source| source.write_metrics(view, &mut page));
            front.config.audit.iter().flat_map(|audit| &audit.log).for_each(|log| log.write_metrics(&mut page));
            metrics(page.finish())
        }
        ApiRoute::OpenApi(Some(path)) => match aggregation::openapi_documents::owner(view, &path) {
            Some(remote) => extension_proxy::answer(front, request, user, &remote).await,
            None => {
                let (catalog, uri, headers) = (Catalog::of(view), request.uri(), request.headers());
                openapi::answer(Some(&path), catalog, Default::default(), uri, headers).await
            }
        },
        route => answer_discovery(front, request, user, view, route).await,
    }
}

/// Discovery and the OpenAPI index, including what extension API servers serve; the leader asks them.
async fn answer_discovery(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: &User,
    view: &View,
    route: ApiRoute,
) -> StatusResult<Response> {
    let (catalog, registrations) = (Catalog::of(view), aggregation::ApiServiceRegistrations::of(view));
    let is_forwarded = users::is_forwarded(&request);
    let (request, _) = request.into_parts();
    let asks_extensions = match &route {
        ApiRoute::OpenApiV2 | ApiRoute::OpenApi(_) => true,
        route => discovery::is_aggregated(route, &request.headers),
    };
    if asks_extensions
        && let Some(response) = discovery::answer_at_leader(front, &request, is_forwarded, user, &registrations).await?
    {
        return Ok(response);
    }
    match route {
        ApiRoute::OpenApiV2 => {
            let extensions = aggregation::openapi_documents::v2_documents(&front.discovery_cache, view).await;
            openapi::answer_v2(catalog, extensions, &request.headers).await
        }
        ApiRoute::OpenApi(path) => {
            let extensions = aggregation::openapi_documents::v3_index_entries(&front.discovery_cache, view).await;
            openapi::answer(path.as_deref(), catalog, extensions, &request.uri, &request.headers).await
        }
        route => {
            let versions = match asks_extensions {
                true => aggregation::discovery_cache::discover_versions(&front.discovery_cache, view).await,
                false => Default::default(),
            };
            let offer = discovery::ServedApis { catalog: &catalog, registrations: &registrations, versions };
            discovery::answer(&route, &offer, &request.headers)
        }
    }
}

/// Authorizes a request for an extension API server and proxies it there.
async fn answer_from_extension(
    front: &Arc<ApiFrontend>,
    request: Request,
    (path, remote): (aggregation::AggregatedPath, aggregation::RemoteApiServer),
    view: &View,
    counted: &mut RequestAccounting,
) -> StatusResult<Response> {
    let authorizer = front.access.at(view);
    let user = callers::authenticate(front, &authorizer, &request).await?;
    let query = Query::of(request.uri())?;
    let full_path = request.uri().path().to_owned();
    let verb = path.verb(request.method(), &query);
    let access = path.access_request(&full_path, verb);
    let seat = admit(front, view, &authorizer, &user, &access, counted).await?;
    let stream = StreamAccess::of(&request);
    let response = extension_proxy::answer(front, request, &user, &remote).await?;
    let what = (path, full_path, verb);
    let response =
        stream.guard(front, what, |(path, full_path, verb)| path.access_request(full_path, verb), response)?;
    Ok(seat.release_after(response))
}

/// Watches, logs, commands, forwarded ports and proxied requests end when their access is withdrawn.
async fn answer_revocably(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: User,
    info: RequestInfo,
    verb: &'static str,
    query: Query,
) -> StatusResult<Response> {
    if verb == "watch"
        && let Err(refusal) = stalls::admit_watch(&*front.store).await
    {
        // On this connection the client would come back to this server for ever.
        request.extensions().get::<Arc<CutOff>>().inspect(|connection| connection.drain());
        return Err(refusal);
    }
    let is_long = verb == "watch" || info.subresource == "log" || proxy::is_proxy(&info) || streams::is_stream(&info);
    let stream = is_long.then(|| (StreamAccess::of(&request), Box::new((info.clone(), verb, query.clone()))));
    let response = answer_resource(front, request, user, info, verb, query).await?;
    let Some((stream, what)) = stream else { return Ok(response) };
    stream.guard(front, *what, |(info, verb, query)| authorization::access_request(info, verb, query), response)
}

async fn answer_resource(
    front: &Arc<ApiFrontend>,
    request: Request,
    user: User,
    info: RequestInfo,
    verb: &'static str,
    query: Query,
) -> StatusResult<Response> {
    if verb == "get" && &*info.subresource == "log" {
        if crate::log_search::is_search(&info) {
            return Box::pin(crate::log_search::answer(front, request, &user, &info, &query)).await;
        }
        return Box::pin(logs::answer(front, request, &user, &info, &query)).await;
    }
    if proxy::is_proxy(&info) {
        return Box::pin(proxy::answer(front, request, &user, &info)).await;
    }
    if streams::is_stream(&info) {
        return Box::pin(streams::answer(front, request, &user, &info, &query)).await;
    }
    if info.entry.kind.resource() == SERVICE_ACCOUNTS && &*info.subresource == "token" {
        return Box::pin(token_request::answer(front, request, &user, &info)).await;
    }
    let reads = ["get", "list", "watch"].contains(&verb);
    let asks_a_pod = info.entry.converter().is_some_and(ConversionWebhook::is_in_cluster);
    let request = match reads && asks_a_pod {
        false => request,
        // Only the leader has sessions with agents.
        true => {
            let forwarder = front.config.forwarder.as_ref();
            match Box::pin(leader_forwarding::forward_streaming(&front.store, forwarder, &user, request)).await? {
                leader_forwarding::StreamForwardOutcome::Here(request) => request,
                leader_forwarding::StreamForwardOutcome::Done(response) => return Ok(response),
            }
        }
    };
    let kind = &info.entry.kind;
    let has_protobuf = copepod_protobuf::has_message(&kind.api_version(), &kind.name);
    let wanted =
        ResponseFormat::of(request.headers(), request.uri(), SupportedFormats { has_protobuf, has_shapes: true })?;
    if reads && let Some(report) = node_leases::hook_for(front.config.lease_readers.as_ref(), &info) {
        report().await;
    }
    match verb {
        "get" => read::answer(front, &info, &query, &wanted).await,
        "list" => Box::pin(list::answer(front, &info, &query, &wanted)).await,
        "watch" => {
            let watch = Box::pin(watch::answer(front, info, &query, wanted)).await?;
            Ok(Box::pin(watch_websocket::upgrade_if_asked(request, watch, &front.watch_sockets)).await)
        }
        _ => write::answer(front, request, user, &info, verb, &query, &wanted).await,
    }
}

/// The verb that a request needs, if the kind supports it.
fn verb(method: &Method, info: &RequestInfo, query: &Query) -> StatusResult<&'static str> {
    let subresource = info.entry.kind.subresource(&info.subresource);
    let (endpoint, offered) = match subresource {
        Some(subresource) => (EndpointKind::Subresource(subresource.mode), subresource.verbs),
        None if !info.name.is_empty() => (EndpointKind::Object, info.entry.verbs),
        None if *method == Method::GET && query.flag("watch") => (EndpointKind::Watch, info.entry.verbs),
        None => (EndpointKind::Collection, info.entry.verbs),
    };
    let everywhere = info.entry.kind.is_namespaced() && info.namespace.is_empty();
    permissions::required_verb(method.as_str(), endpoint)
        .filter(|verb| offered.contains(verb) && (!everywhere || ["list", "watch"].contains(verb)))
        .ok_or_else(|| Status::method_not_allowed("the server does not allow this method on the requested resource"))
}

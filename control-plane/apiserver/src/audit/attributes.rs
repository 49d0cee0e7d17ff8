//! What a request asks for, read from its path alone as Kubernetes does. So it is also known of requests that fail
//! before they are routed.

use std::net::IpAddr;

use axum::extract::Request;
use copepod_api::{
    User,
    audit::{AuditEvent, AuditObjectRef},
    percent_encoding,
};
use copepod_audit::begin_event;
use http::{HeaderName, header::USER_AGENT};

use crate::{
    connections::serve::ClientAddress,
    requests::{path_aliases, query::Query, request_info::path_segments},
};

/// Clients choose these texts, and must not fill the log with them.
pub const URI_BYTES_MAX: usize = 4096;
const USER_AGENT_BYTES_MAX: usize = 1024;
pub const NAME_BYTES_MAX: usize = 512;
const ADDRESSES_MAX: usize = 16;
const SEGMENTS_MAX: usize = 16;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Its user is that of the connection, until the request is authenticated.
pub fn event_of(request: &Request) -> AuditEvent {
    let usual = path_aliases::usual_uri(request.method(), request.uri());
    let uri = usual.as_ref().unwrap_or(request.uri());
    let method = request.method().as_str().to_ascii_lowercase();
    let mut segments = path_segments(uri.path());
    segments.truncate(SEGMENTS_MAX);
    let decoded: Vec<String>;
    if uri.path().contains('%') {
        decoded = segments.into_iter().map(|it| percent_encoding::decode(it).unwrap_or_default()).collect();
        segments = decoded.iter().map(String::as_str).collect();
    }
    segments.iter_mut().for_each(|segment| *segment = start(segment, NAME_BYTES_MAX));
    let mut object = object_of(&segments);
    let verb = match (&mut object, method.as_str()) {
        (Some(object), "get" | "head") if object.name.is_empty() => {
            let query = Query::of(uri).ok();
            let selector = query.as_ref().and_then(|query| query.text("fieldSelector")).unwrap_or_default();
            let name = selector.split(',').find_map(|term| term.trim().strip_prefix("metadata.name="));
            object.name = cut(name.unwrap_or_default().trim_start_matches('='), NAME_BYTES_MAX);
            if query.is_some_and(|query| query.flag("watch")) { "watch" } else { "list" }
        }
        (Some(_), "head") => "get",
        (Some(_), "post") => "create",
        (Some(_), "put") => "update",
        (Some(object), "delete") if object.name.is_empty() => "deletecollection",
        (_, method) => method,
    };
    let whole = request.uri().path_and_query().map_or("/", |it| it.as_str());
    let mut event = begin_event(start(verb, NAME_BYTES_MAX), start(whole, URI_BYTES_MAX));
    let header = |name: HeaderName| request.headers().get(name).and_then(|value| value.to_str().ok());
    event.object_ref = object;
    event.user = request.extensions().get::<User>().map(Into::into).unwrap_or_default();
    event.user_agent = cut(header(USER_AGENT).unwrap_or_default(), USER_AGENT_BYTES_MAX);
    // Only the last address is not the client's own word.
    let claimed = header(FORWARDED_FOR).into_iter().flat_map(|list| list.split(',')).chain(header(REAL_IP));
    let own = request.extensions().get::<ClientAddress>().map(|address| address.0.ip().to_canonical());
    let addresses = claimed.take(ADDRESSES_MAX).filter_map(|text| text.trim().parse::<IpAddr>().ok()).chain(own);
    event.source_ips = addresses.map(|address| address.to_string()).collect();
    event.source_ips.dedup();
    event
}

fn object_of(segments: &[&str]) -> Option<AuditObjectRef> {
    let (group, version, rest) = match segments {
        ["copepod", "v1", "at" | "deleted-since", _, rest @ ..] => return object_of(rest),
        ["copepod", "v1", rest @ ..] if matches!(rest, ["namespaces", _, "previews", _]) => ("copepod.io", "v1", rest),
        ["api", version, rest @ ..] => ("", *version, rest),
        ["apis", group, version, rest @ ..] => (*group, *version, rest),
        _ => return None,
    };
    let (namespace, rest) = match rest {
        ["namespaces", namespace] | ["namespaces", namespace, "status" | "finalize"] => (*namespace, rest),
        ["namespaces", namespace, rest @ ..] => (*namespace, rest),
        _ => ("", rest),
    };
    let part = |place: usize| rest.get(place).copied().unwrap_or_default().to_owned();
    (!rest.is_empty()).then(|| AuditObjectRef {
        resource: part(0),
        namespace: namespace.to_owned(),
        name: part(1),
        api_group: group.to_owned(),
        api_version: version.to_owned(),
        subresource: part(2),
        ..AuditObjectRef::default()
    })
}

/// Such a request is recorded when its response starts too, and without bodies.
pub fn is_long_running(event: &AuditEvent) -> bool {
    let subresource = event.object_ref.as_ref().map_or("", |object| object.subresource.as_str());
    event.verb == "watch" || ["attach", "exec", "log", "portforward", "proxy"].contains(&subresource)
}

pub fn cut(text: &str, n_bytes: usize) -> String {
    start(text, n_bytes).to_owned()
}

fn start(text: &str, n_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(n_bytes)]
}

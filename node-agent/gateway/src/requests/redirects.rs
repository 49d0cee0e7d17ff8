//! Requests that are sent elsewhere.

use copepod_routes::Redirect;
use http::{HeaderValue, Response, StatusCode, header};

use super::{ClientRequest, answer::AnswerBody, routing::RoutedRequest};
use crate::refusal::{Refusal, refuse};

/// What a route does not name stays as the client has it.
pub fn redirected(
    redirect: &Redirect,
    request: &ClientRequest,
    routed: &RoutedRequest<'_>,
) -> Result<Response<AnswerBody>, Refusal> {
    if let Some(location) = &redirect.location {
        return to(&routed.expand(location, request), redirect.status);
    }
    let scheme = redirect.scheme.as_deref().unwrap_or(routed.caller.scheme());
    let host = redirect.host.as_deref().unwrap_or_else(|| routed.host_without_port());
    // A scheme has its usual port, unless another one is named.
    let port = redirect.port.or_else(|| redirect.scheme.is_none().then_some(routed.caller.port));
    let port = port.filter(|port| !matches!((scheme, port), ("http", 80) | ("https", 443)));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    let path = routed.new_path.as_deref().unwrap_or(request.uri().path());
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    to(&format!("{scheme}://{host}{port}{path}{query}"), redirect.status)
}

/// Redirects to the same URL with HTTPS, whatever the route would make of the path.
pub fn to_https(request: &ClientRequest, routed: &RoutedRequest<'_>) -> Result<Response<AnswerBody>, Refusal> {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    to(&format!("https://{}{target}", routed.host_without_port()), 308)
}

pub fn to(location: &str, status: u16) -> Result<Response<AnswerBody>, Refusal> {
    let location =
        HeaderValue::from_str(location).map_err(|error| refuse(StatusCode::BAD_REQUEST, error.to_string()))?;
    let mut response = Response::new(AnswerBody::empty());
    *response.status_mut() =
        StatusCode::from_u16(status).ok().filter(StatusCode::is_redirection).unwrap_or(StatusCode::FOUND);
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

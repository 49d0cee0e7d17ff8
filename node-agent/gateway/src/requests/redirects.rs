//! Requests that are sent elsewhere.

use copepod_routes::Redirect;
use http::{HeaderValue, Request, Response, StatusCode, header};

use super::{answer::AnswerBody, routing::RoutedRequest};
use crate::{
    connection_facts::ConnectionFacts,
    refusal::{Refusal, refuse},
};

/// What a route does not name stays as the client has it.
pub fn redirected<T>(
    redirect: &Redirect,
    request: &Request<T>,
    routed: &RoutedRequest<'_>,
    connection: &ConnectionFacts,
) -> Result<Response<AnswerBody>, Refusal> {
    let own_scheme = if connection.is_tls() { "https" } else { "http" };
    let scheme = redirect.scheme.as_deref().unwrap_or(own_scheme);
    let asked = routed.host.to_str().unwrap_or_default();
    let without_port = asked.rsplit_once(':').filter(|(_, port)| port.bytes().all(|digit| digit.is_ascii_digit()));
    let host = redirect.host.as_deref().unwrap_or_else(|| without_port.map_or(asked, |(host, _)| host));
    // A scheme has its usual port, unless another one is named.
    let port = redirect.port.or_else(|| redirect.scheme.is_none().then_some(connection.port));
    let port = port.filter(|port| !matches!((scheme, port), ("http", 80) | ("https", 443)));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    let path = routed.new_path.as_deref().unwrap_or(request.uri().path());
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    let location = HeaderValue::from_str(&format!("{scheme}://{host}{port}{path}{query}"));
    let location = location.map_err(|error| refuse(StatusCode::BAD_REQUEST, error.to_string()))?;
    let mut response = Response::new(AnswerBody::empty());
    *response.status_mut() =
        StatusCode::from_u16(redirect.status).ok().filter(StatusCode::is_redirection).unwrap_or(StatusCode::FOUND);
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

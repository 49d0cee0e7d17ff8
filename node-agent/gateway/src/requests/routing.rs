//! Whom and what a request is for.

use std::{borrow::Cow, net::IpAddr, sync::Arc};

use copepod_routes::{Redirect, SiteProbe};
use http::{
    HeaderValue, Method, Request, StatusCode, Uri, Version, header,
    uri::{Authority, PathAndQuery},
};
use hyper::ext::Protocol;

use super::{
    ClientRequest,
    caller::RequestCaller,
    path,
    spellings::{self, PathChoice},
};
use crate::{
    connection_facts::ConnectionFacts,
    refusal::{Refusal, refuse},
    table::{CompiledAction, CompiledPath, FoundHost, HostRoutes, RequestLook, RoutingTable, ServedPort},
};

const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// What load balancers request to check the gateway itself.
const HEALTH_PATH: &str = "/healthz";

/// Slashes are merged, escapes are decoded, and the slashes that were escaped are merged.
const RESPELLINGS_MAX: usize = 3;

/// What is for a request.
#[derive(Clone)]
pub struct RoutedRequest<'a> {
    pub port: &'a ServedPort,
    pub routes: &'a HostRoutes,
    pub matched: &'a CompiledPath,
    pub action: &'a CompiledAction,
    pub caller: RequestCaller,
    /// The host as the client writes it, perhaps with a port.
    pub host: HeaderValue,
    /// What the route makes of the path.
    pub new_path: Option<String>,
    /// The path and query as the client has spelled them, if the request has them otherwise and the pod may get them so.
    pub written_target: Option<Box<[u8]>>,
}

/// An extension of a request whose target had to be escaped before it could be parsed.
#[derive(Clone)]
pub struct WrittenTarget(pub Box<[u8]>);

impl<'a> RoutedRequest<'a> {
    pub fn host_without_port(&self) -> &str {
        let asked = self.host.to_str().unwrap_or_default();
        let without_port = asked.rsplit_once(':').filter(|(_, port)| port.bytes().all(|digit| digit.is_ascii_digit()));
        without_port.map_or(asked, |(host, _)| host)
    }

    /// Returns whether the route demands a password that its author must not learn.
    pub fn has_imposed_login(&self) -> bool {
        self.action.source.access.as_ref().is_some_and(|access| access.is_imposed)
    }

    /// Unless it is one to HTTPS, and the client has come that way.
    pub fn redirect(&self) -> Option<&'a Redirect> {
        self.action
            .source
            .redirect
            .as_ref()
            .filter(|redirect| !(redirect.is_for_plain_requests && self.caller.is_https))
    }

    /// For routes that are served over HTTPS only.
    pub fn hsts(&self) -> Option<&'a HeaderValue> {
        let has_no_plain = self.action.source.redirect.as_ref().is_some_and(|redirect| redirect.is_for_plain_requests);
        self.port.hsts.as_ref().filter(|_| (has_no_plain || self.has_imposed_login()) && self.caller.is_https)
    }
}

/// A request for a known host that none of its routes takes.
pub struct UnmatchedRequest<'a> {
    pub routes: &'a HostRoutes,
    pub host: HeaderValue,
    pub client: IpAddr,
    pub refusal: Refusal,
}

pub enum Destination<'a> {
    Route(RoutedRequest<'a>),
    Unmatched(Box<UnmatchedRequest<'a>>),
    /// What a certificate authority wants to read.
    Challenge(Arc<str>),
    /// A health check that no route serves, for a host without rules of its own.
    Health,
    /// A probe that is confirmed.
    Probe,
    /// A probe over plain HTTP for a host that redirects to HTTPS, with the URL to redirect it to.
    PlainProbe(String),
}

/// Reads whom and what a request is for, and puts its path in order.
pub fn find<'a>(
    table: &'a RoutingTable,
    request: &mut ClientRequest,
    connection: &ConnectionFacts,
) -> Result<Destination<'a>, Refusal> {
    if *request.method() == Method::CONNECT && request.extensions().get::<Protocol>().is_none() {
        return Err(refuse(StatusCode::METHOD_NOT_ALLOWED, "CONNECT is not supported"));
    }
    let unescaped = request.extensions_mut().remove::<WrittenTarget>();
    let normalized = path::normalized(request.uri().path());
    let asked = request.uri().path_and_query().filter(|_| normalized.is_some() || unescaped.is_some()).cloned();
    if let Some(path) = &normalized {
        set_path(request, path)?;
    }
    // A CA follows the redirect of a CDN to HTTPS, so a challenge may also arrive over TLS.
    if let Some(token) = request.uri().path().strip_prefix(CHALLENGES)
        && let Some(answer) = table.challenge(token)
    {
        return Ok(Destination::Challenge(answer.clone()));
    }
    let is_health_check = request.uri().path() == HEALTH_PATH;
    if is_health_check
        && request.version() == Version::HTTP_10
        && request.uri().host().is_none()
        && !request.headers().contains_key(header::HOST)
    {
        return Ok(Destination::Health);
    }
    let host = host_header(request)?;
    let name = host_name(&host)?;
    let nothing = |request: &ClientRequest| {
        let reason = format!("no route matches {name}{}", request.uri().path());
        refuse(StatusCode::NOT_FOUND, reason)
    };
    let port = table.port(&connection.port_key).ok_or_else(|| nothing(request))?;
    let came_by = connection.tls.as_ref().map(|tls| (tls.group.pattern.as_str(), &*tls.listener));
    let routes = match table.find_host(port, &name, came_by) {
        FoundHost::Routes(routes) => routes,
        FoundHost::Misdirected => {
            let reason = format!("this TLS connection is not valid for {name}");
            return Err(refuse(StatusCode::MISDIRECTED_REQUEST, reason));
        }
        FoundHost::Nothing if is_health_check => return Ok(Destination::Health),
        FoundHost::Nothing => return Err(nothing(request)),
    };
    let caller = RequestCaller::of(connection, port, request.headers());
    if let Some(probe) = SiteProbe::from_path(request.uri().path()) {
        if !caller.is_https && routes.redirects_to_https() {
            return Ok(Destination::PlainProbe(format!("https://{name}{}", request.uri().path())));
        }
        let is_confirmed = table.leaf_certificate(routes).is_some_and(|certificate| probe.expects(certificate));
        return if is_confirmed { Ok(Destination::Probe) } else { Err(nothing(request)) };
    }
    let unmatched = |refusal| {
        Destination::Unmatched(Box::new(UnmatchedRequest {
            routes,
            host: host.clone(),
            client: caller.address,
            refusal,
        }))
    };
    let (matched, action) = match choose(routes, request, caller.address) {
        Ok(Some(chosen)) => chosen,
        Ok(None) if is_health_check && routes.name.is_empty() => return Ok(Destination::Health),
        Ok(None) => return Ok(unmatched(nothing(request))),
        Err(refusal) => return Ok(unmatched(refusal)),
    };
    drop(name);
    let written_target = asked.and_then(|asked| {
        let look = RequestLook { path: asked.path(), ..RequestLook::of(request) };
        let is_respelled = request.uri().path() != normalized.as_deref().unwrap_or(asked.path());
        let stays = !is_respelled && (normalized.is_none() || spellings::may_stay(routes, look, matched, action));
        stays.then(|| unescaped.map_or_else(|| asked.as_str().as_bytes().into(), |written| written.0))
    });
    let mut routed = RoutedRequest { port, routes, matched, action, caller, host, new_path: None, written_target };
    let rewrite = match routed.redirect() {
        Some(redirect) => redirect.path.as_ref(),
        None => {
            action.source.rewrite.as_ref().filter(|it| it.target.is_none()).and_then(|rewrite| rewrite.path.as_ref())
        }
    };
    routed.new_path = rewrite.map(|rewrite| path::rewritten(RequestLook::of(request).path, rewrite, matched));
    Ok(Destination::Route(routed))
}

/// The route of a request at its host. The request gets the spelling of its path that has decided.
pub fn choose<'a>(
    routes: &'a HostRoutes,
    request: &mut ClientRequest,
    client: IpAddr,
) -> Result<Option<(&'a CompiledPath, &'a CompiledAction)>, Refusal> {
    for _ in 0..=RESPELLINGS_MAX {
        match spellings::choose(routes, RequestLook::of(request), client)? {
            PathChoice::Match(place) => {
                return Ok(place.and_then(|it| routes.at(it)).map(|(it, action)| (&it.path, &**action)));
            }
            PathChoice::Respelled(path) => set_path(request, &path)?,
        }
    }
    Err(refuse(StatusCode::BAD_REQUEST, "the path is ambiguous"))
}

fn set_path(request: &mut ClientRequest, path: &str) -> Result<(), Refusal> {
    let target = with_path(path, request.uri().query())?;
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    parts.path_and_query = Some(target);
    *request.uri_mut() = Uri::from_parts(parts).map_err(|error| refuse(StatusCode::BAD_REQUEST, error.to_string()))?;
    Ok(())
}

/// Whom the client asks for: HTTP/2 and proxies say it in the address, all others in the header.
fn host_header<T>(request: &Request<T>) -> Result<HeaderValue, Refusal> {
    let unclear = || refuse(StatusCode::BAD_REQUEST, "missing or invalid Host header");
    if let Some(authority) = request.uri().authority() {
        let host = authority.as_str().rsplit_once('@').map_or(authority.as_str(), |(_, host)| host);
        return HeaderValue::from_str(host).map_err(|_| unclear());
    }
    let mut hosts = request.headers().get_all(header::HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(host), None) => Ok(host.clone()),
        _ => Err(unclear()),
    }
}

/// In lower case, without a port or a dot at its end.
fn host_name(host: &HeaderValue) -> Result<Cow<'_, str>, Refusal> {
    let unclear = || refuse(StatusCode::BAD_REQUEST, "invalid Host header");
    let text = host.to_str().map_err(|_| unclear())?;
    let is_plain = |letter: u8| matches!(letter, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_');
    let (name, port) = text.split_once(':').unwrap_or((text, ""));
    if !name.is_empty() && name.bytes().all(is_plain) && port.bytes().all(|digit| digit.is_ascii_digit()) {
        return Ok(Cow::Borrowed(name.strip_suffix('.').unwrap_or(name)));
    }
    let authority = Authority::try_from(text).map_err(|_| unclear())?;
    let port = authority.as_str().strip_prefix(authority.host()).map(|rest| rest.trim_start_matches(':'));
    if authority.host().is_empty() || !port.is_some_and(|port| port.bytes().all(|digit| digit.is_ascii_digit())) {
        return Err(unclear());
    }
    Ok(Cow::Owned(authority.host().trim_end_matches('.').to_ascii_lowercase()))
}

pub fn target(text: &str) -> Result<PathAndQuery, Refusal> {
    with_path(text, None)
}

pub fn with_path(path: &str, query: Option<&str>) -> Result<PathAndQuery, Refusal> {
    let target = match query {
        Some(query) => PathAndQuery::try_from(format!("{path}?{query}")),
        None => PathAndQuery::try_from(path),
    };
    target.map_err(|error| refuse(StatusCode::BAD_REQUEST, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_compared_as_names() {
        let name = |host: &'static str| host_name(&HeaderValue::from_static(host)).map(Cow::into_owned).ok();
        for (host, meant) in [("A.test:80", "a.test"), ("a.test.", "a.test"), ("[::1]:80", "[::1]"), ("a_b", "a_b")] {
            assert_eq!(name(host).as_deref(), Some(meant), "{host}");
        }
        for host in ["", ":80", "a b", "a/b", "user@a", "a:b"] {
            assert_eq!(name(host), None, "{host}");
        }
    }
}

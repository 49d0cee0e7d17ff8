//! Asks another service whether a request may pass: `auth-url` of Ingresses, and `ExternalAuth` of the Gateway API.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_routes::ForwardAuth;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, response};
use http_body_util::{BodyExt, Limited};

use super::{AccessCheck, AccessDenial, AccessGrant};
use crate::{
    header_changes::CompiledChanges,
    pods::{ClientBody, IncomingBody, PodBackend, PodRequest},
    refusal::{Refusal, refuse},
    requests::{
        ClientRequest,
        answer::AnswerBody,
        choose_backend, headers,
        retries::{self, PodAnswer},
        routing::{self, RoutedRequest},
    },
};

/// For all tries and the whole response, also on routes without a timeout.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// Enough for a login page.
const BODY_BYTES_MAX: usize = 64 << 10;

/// They describe the service's own response, and say nothing of the user.
const OF_RESPONSE: [&str; 7] =
    ["host", "content-length", "content-type", "content-encoding", "date", "server", "set-cookie"];

impl AccessCheck<'_> {
    pub(super) async fn forward_auth(self, auth: &ForwardAuth, grant: &mut AccessGrant) -> Result<(), AccessDenial> {
        let failed = |refusal: Refusal| self.closed(format_args!("the auth service failed: {}", refusal.reason));
        let (mut head, body) = self.ask(auth).await.map_err(failed)?;
        headers::remove_hop_by_hop(&mut head.headers);
        let all = |name| head.headers.get_all(name).iter().cloned().collect::<Vec<_>>();
        let cookies = all(header::SET_COOKIE);
        match (head.status, &auth.sign_in) {
            (StatusCode::OK, _) => (),
            _ if auth.relays_denials => {
                head.headers.remove(header::CONTENT_LENGTH);
                return Err(AccessDenial::Answered(Box::new(Response::from_parts(head, AnswerBody::text(body)))));
            }
            (status, _) if status.is_success() => (),
            (StatusCode::UNAUTHORIZED, Some(page)) => return Err(self.redirected(page, cookies)),
            (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
                let challenges = all(header::WWW_AUTHENTICATE).into_iter().map(|it| (header::WWW_AUTHENTICATE, it));
                let cookies =
                    cookies.into_iter().filter(|_| auth.always_sets_cookies).map(|it| (header::SET_COOKIE, it));
                return Err(
                    self.denied(refuse(status, "the auth service denied the request"), challenges.chain(cookies))
                );
            }
            (status, _) => return Err(self.closed(format_args!("the auth service responded with {status}"))),
        }
        let is_passed = |name: &HeaderName| match &auth.response_headers {
            Some(names) => names.iter().any(|own| own == name.as_str()) && !OF_RESPONSE[..2].contains(&name.as_str()),
            None => !OF_RESPONSE.contains(&name.as_str()),
        };
        for (name, value) in head.headers.iter().filter(|(name, _)| is_passed(name)) {
            self.withhold(name.as_str(), grant);
            grant.request_headers.remove.push(name.clone());
            grant.request_headers.add.push((name.clone(), value.clone()));
        }
        (grant.cookies, grant.always_sets_cookies) = (cookies, auth.always_sets_cookies);
        Ok(())
    }

    async fn ask(self, auth: &ForwardAuth) -> Result<(response::Parts, Bytes), Refusal> {
        let mut question = self.question(auth)?;
        let pods = match &auth.backend {
            Some(name) => self.table.backend(name).cloned().ok_or_else(|| failure("it does not exist"))?,
            None => self.at_own_host(&mut question)?,
        };
        let (head, _) = question.into_parts();
        let mut request = PodRequest {
            client: self.routed.caller.address,
            method: head.method,
            target: head.uri.into_parts().path_and_query.ok_or_else(|| failure("its URL has no path"))?,
            written_target: None,
            headers: head.headers,
            client_headers: self.routed.caller.headers(self.connection),
            connect_seconds: self.routed.action.connect_seconds(),
        };
        let mut changes = CompiledChanges::default();
        for (name, template) in &auth.request_headers {
            let value = HeaderValue::try_from(self.routed.expand(template, self.request)).map_err(failure)?;
            changes.set.push((HeaderName::try_from(name).map_err(failure)?, value));
        }
        request.change_headers(&changes);
        let (no_body, deadline) =
            (ClientBody::new(IncomingBody::default(), 0, true), Some(Instant::now() + ANSWER_MAX));
        let sent = retries::send(&self.routed.action.source, &pods, None, (&request, &no_body), false, deadline, None);
        let (PodAnswer::Response(head, source), _guard, deadline) = sent.await.map_err(|failed| failed.refusal)? else {
            return Err(failure("it switched protocols"));
        };
        // The status decides. The body is read so that the connection can be used again.
        let body = Limited::new(AnswerBody::new(source, deadline), BODY_BYTES_MAX).collect().await;
        Ok((head, body.map(|body| body.to_bytes()).unwrap_or_default()))
    }

    /// The request to the service, which never has a body.
    fn question(self, auth: &ForwardAuth) -> Result<ClientRequest, Refusal> {
        let is_passed = |name: &HeaderName| {
            let is_named = auth.passed_headers.as_ref().is_none_or(|names| names.iter().any(|it| it == name.as_str()));
            is_named && name != header::CONTENT_LENGTH
        };
        let passed = self.request.headers().iter().filter(|(name, _)| is_passed(name));
        let mut passed: HeaderMap = passed.map(|(name, value)| (name.clone(), value.clone())).collect();
        headers::prepare_for_pod(&mut passed, self.request.version(), self.routed.host.clone(), None);
        if let Some(host) = &auth.host {
            passed.insert(header::HOST, HeaderValue::try_from(host).map_err(failure)?);
        }
        let method = match &auth.method {
            Some(method) => Method::from_bytes(method.as_bytes()).map_err(failure)?,
            // The start of a WebSocket in HTTP/2.
            None if self.request.method() == Method::CONNECT => Method::GET,
            None => self.request.method().clone(),
        };
        let target = routing::target(&self.routed.expand(&auth.target, self.request))?;
        let mut question =
            Request::builder().method(method).uri(target).body(IncomingBody::default()).map_err(failure)?;
        *question.headers_mut() = passed;
        Ok(question)
    }

    /// The pods that the client would reach with this request itself.
    fn at_own_host(self, question: &mut ClientRequest) -> Result<Arc<PodBackend>, Refusal> {
        let (routes, client) = (self.routed.routes, self.routed.caller.address);
        let found = routing::choose(routes, question, client)?.filter(|(_, action)| !action.needs_login(client));
        let (matched, action) =
            found.ok_or_else(|| failure("its path needs an Ingress on this host without a login"))?;
        action.admit(client)?;
        if let Some(rewrite) = &action.source.rewrite {
            let routed = RoutedRequest { action, matched, ..self.routed.clone() };
            if let Some(target) = &rewrite.target {
                *question.uri_mut() = routing::target(&routed.rewrite(target, question))?.into();
            }
            if let Some(host) = rewrite.host.as_ref().and_then(|host| HeaderValue::try_from(host).ok()) {
                question.headers_mut().insert(header::HOST, host);
            }
        }
        Ok(choose_backend(self.table, action, question.headers())?.pods)
    }
}

fn failure(why: impl ToString) -> Refusal {
    refuse(StatusCode::INTERNAL_SERVER_ERROR, why.to_string())
}

//! The access rules that take more than a look at the client's address. Whatever goes wrong in them rejects the request.

mod client_certificates;
mod forward_auth;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_routes::BasicAuth;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use super::{ClientRequest, answer::AnswerBody, routing::RoutedRequest};
use crate::{
    auth_files::CompiledAuthFile,
    connection_facts::ConnectionFacts,
    header_changes::CompiledChanges,
    header_names::is_same_name,
    refusal::{Refusal, refuse, unavailable},
    table::RoutingTable,
};

/// What the rules that a request has passed say to the pod and to the client.
#[derive(Default)]
pub struct AccessGrant {
    pub request_headers: CompiledChanges,
    pub cookies: Vec<HeaderValue>,
    pub always_sets_cookies: bool,
}

pub enum AccessDenial {
    Refused(Refusal),
    Answered(Box<Response<AnswerBody>>),
}

impl From<Refusal> for AccessDenial {
    fn from(refusal: Refusal) -> AccessDenial {
        AccessDenial::Refused(refusal)
    }
}

#[derive(Clone, Copy)]
pub struct AccessCheck<'a> {
    pub table: &'a RoutingTable,
    pub request: &'a ClientRequest,
    pub routed: &'a RoutedRequest<'a>,
    pub connection: &'a ConnectionFacts,
}

impl AccessCheck<'_> {
    pub async fn run(self) -> Result<AccessGrant, AccessDenial> {
        let mut grant = AccessGrant::default();
        self.client_certificate(&mut grant)?;
        let Some(rules) = &self.routed.action.source.access else { return Ok(grant) };
        // Also where the allow list lets the client in, the pod must not take its word for who it is.
        let of_server = rules.forward_auth.iter().flat_map(|auth| auth.response_headers.iter().flatten());
        of_server.for_each(|name| self.withhold(name, &mut grant));
        if rules.basic_auth.is_some() {
            self.withhold("authorization", &mut grant);
        }
        if !self.routed.action.needs_login(self.routed.caller.address) {
            return Ok(grant);
        }
        if let Some(auth) = &rules.basic_auth {
            let has_other_way = rules.satisfies_any && rules.forward_auth.is_some();
            match self.basic_auth(auth).await {
                Ok(()) if rules.satisfies_any => return Ok(grant),
                Err(denial) if !has_other_way => return Err(denial),
                _ => (),
            }
        }
        if let Some(auth) = &rules.forward_auth {
            self.forward_auth(auth, &mut grant).await?;
        }
        Ok(grant)
    }

    /// Keeps a header of the client from the pod, in all its spellings.
    fn withhold(self, name: &str, grant: &mut AccessGrant) {
        let is_meant = |own: &&HeaderName| is_same_name(own.as_str(), name);
        grant.request_headers.remove.extend(self.request.headers().keys().filter(is_meant).cloned());
    }

    async fn basic_auth(self, auth: &BasicAuth) -> Result<(), AccessDenial> {
        let Some(CompiledAuthFile::Users(users)) = self.table.auth_file(&auth.file) else {
            return Err(self.closed("its users are not loaded"));
        };
        if let Some((user, password)) = credentials(self.request.headers())
            && users.accepts(&user, &password).await
        {
            return Ok(());
        }
        let challenge = HeaderValue::try_from(format!("Basic realm=\"{}\"", auth.realm));
        let challenge = challenge.unwrap_or(HeaderValue::from_static("Basic realm=\"\""));
        Err(self.denied(
            refuse(StatusCode::UNAUTHORIZED, "a valid user name and password are required"),
            [(header::WWW_AUTHENTICATE, challenge)],
        ))
    }

    fn closed(self, why: impl std::fmt::Display) -> AccessDenial {
        unavailable(StatusCode::INTERNAL_SERVER_ERROR, format!("{} is closed: {why}", self.routed.action.source.route))
            .into()
    }

    fn denied(self, refusal: Refusal, headers: impl IntoIterator<Item = (HeaderName, HeaderValue)>) -> AccessDenial {
        let mut response = refusal.answer(super::refusal::is_grpc(self.request.headers()));
        response.headers_mut().extend(headers);
        AccessDenial::Answered(Box::new(response))
    }

    /// Sends the client to a page whose URL is a template.
    fn redirected(self, page: &str, cookies: Vec<HeaderValue>) -> AccessDenial {
        match super::redirects::to(&self.routed.expand(page, self.request), 302) {
            Ok(mut response) => {
                response.headers_mut().extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
                AccessDenial::Answered(Box::new(response))
            }
            Err(refusal) => refusal.into(),
        }
    }
}

/// RFC 7617.
fn credentials(headers: &HeaderMap) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let pair = BASE64_STANDARD.decode(encoded.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = pair.iter().position(|byte| *byte == b':')?;
    Some((String::from_utf8(pair[..colon].to_vec()).ok()?, pair[colon + 1..].to_vec()))
}

//! `/copepod/v1/acme` and `/copepod/v1/site`: authorizes calls about the certificates of applications, and brings them
//! to the leader.

use axum::{
    extract::{Query, Request},
    response::Response,
};
use copepod_access::{AccessRequest, RequestAttributes};
use copepod_api::{Status, StatusResult, User};
use http::Method;
use serde::Deserialize;

use crate::{
    frontend::ApiFrontend,
    requests::{
        leader_forwarding::{self, ForwardOutcome, LeaderRequest},
        negotiation::Encoding,
        response, users,
    },
};

#[derive(Deserialize)]
pub struct SiteQuery {
    namespace: String,
    name: String,
}

pub enum CertificateCall {
    ShowSetting,
    TurnOn,
    TurnOff,
    Report(SiteQuery),
    Retry(SiteQuery),
}

impl CertificateCall {
    pub fn about_setting(request: &Request) -> StatusResult<CertificateCall> {
        match *request.method() {
            Method::GET => Ok(CertificateCall::ShowSetting),
            Method::POST => Ok(CertificateCall::TurnOn),
            Method::DELETE => Ok(CertificateCall::TurnOff),
            _ => Err(Status::method_not_allowed("only GET, POST and DELETE are supported here")),
        }
    }

    pub fn about_site(request: &Request) -> StatusResult<CertificateCall> {
        let query = Query::<SiteQuery>::try_from_uri(request.uri());
        let site = query.map_err(|error| Status::bad_request(error.body_text()))?.0;
        match *request.method() {
            Method::GET => Ok(CertificateCall::Report(site)),
            Method::POST => Ok(CertificateCall::Retry(site)),
            _ => Err(Status::method_not_allowed("only GET and POST are supported here")),
        }
    }

    /// Returns the permission that the call needs. Whoever may apply an Ingress may retry its orders.
    pub fn access_request(&self) -> AccessRequest<'_> {
        let setting = RequestAttributes { group: "copepod.io", resource: "acmesettings", ..Default::default() };
        AccessRequest::Object(match self {
            CertificateCall::ShowSetting => RequestAttributes { verb: "get", ..setting },
            CertificateCall::TurnOn | CertificateCall::TurnOff => RequestAttributes { verb: "update", ..setting },
            CertificateCall::Report(site) => site.access("get"),
            CertificateCall::Retry(site) => site.access("patch"),
        })
    }

    pub async fn answer(&self, front: &ApiFrontend, request: Request, user: &User) -> StatusResult<Response> {
        let endpoint = front.config.certificates.as_ref().ok_or_else(Status::no_such_path)?;
        let is_forwarded = users::is_forwarded(&request);
        let (parts, body) = request.into_parts();
        let body = front.bodies.read(user, &parts.headers, body).await?;

        let for_leader = LeaderRequest::new(user, &parts, &body.bytes, is_forwarded);
        let forwarder = front.config.forwarder.as_ref();
        let outcome = leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await?;
        if let ForwardOutcome::Done(response) = outcome {
            return Ok(response);
        }

        let answer = match self {
            CertificateCall::ShowSetting => endpoint.status().await?,
            CertificateCall::TurnOn => {
                let setting = serde_json::from_slice(&body.bytes)
                    .map_err(|error| Status::bad_request(format!("invalid ACME setting: {error}")))?;
                endpoint.change(Some(setting)).await?
            }
            CertificateCall::TurnOff => endpoint.change(None).await?,
            CertificateCall::Report(site) => endpoint.report(&site.namespace, &site.name).await?,
            CertificateCall::Retry(site) => endpoint.retry(&site.namespace, &site.name).await?,
        };
        Ok(response::value(200, &answer, Encoding::Json))
    }
}

impl SiteQuery {
    fn access(&self, verb: &'static str) -> RequestAttributes<'_> {
        RequestAttributes {
            verb,
            group: "networking.k8s.io",
            resource: "ingresses",
            namespace: &self.namespace,
            name: &self.name,
            ..Default::default()
        }
    }
}

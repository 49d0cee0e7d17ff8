//! `/copepod/v1/ingress-reasons`: what is wrong with an Ingress now, for users who may not ask the admin API's `why`.
//!
//! The reasons repeat the Ingress's events, and say whether its Services and Secrets exist and can be used. So they
//! need the permission to read the Ingress, and the events and Services of its namespace. Any server answers.

use axum::{
    extract::{Query, Request},
    response::Response,
};
use copepod_access::AccessRequest;
use copepod_api::{
    Key, Status, StatusResult, User,
    resource::{EVENTS, INGRESSES, SERVICES},
};
use serde::Deserialize;

use super::{blocking, request::access_to};
use crate::{
    frontend::ApiFrontend,
    objects::read,
    requests::{negotiation::Encoding, response},
};

#[derive(Deserialize)]
struct IngressName {
    namespace: String,
    name: String,
}

pub async fn answer(front: &ApiFrontend, request: Request, user: User) -> StatusResult<Response> {
    let explain = front.config.ingress_reasons.ok_or_else(Status::no_such_path)?;
    let query = Query::<IngressName>::try_from_uri(request.uri());
    let IngressName { namespace, name } = query.map_err(|error| Status::bad_request(error.body_text()))?.0;
    let turn = front.forecasts.take(&user).await?;
    let view = read::view(&*front.store, None).await?;
    let key = Key::new(INGRESSES, namespace.as_str(), name);
    let [events, services] = [EVENTS, SERVICES].map(|resource| Key::new(resource, namespace.as_str(), ""));
    let authorizer = front.access.at(&view);
    for (object, verb) in [(&key, "get"), (&events, "list"), (&services, "list")] {
        authorizer.check(&user, &AccessRequest::Object(access_to(object, verb)))?;
    }
    if view.object(&key).is_none() {
        return Err(Status::not_found(&key.resource, key.name()));
    }
    let answer = blocking(move || {
        let _turn = turn;
        Ok(explain(&view, &key))
    });
    Ok(response::value(200, &answer.await?, Encoding::Json))
}

//! `/copepod/v1/deleted-volumes`: the volumes whose files a transaction would delete. It changes nothing, needs the
//! permissions that the transaction needs, and any server answers it.

use axum::{extract::Request, response::Response};
use copepod_api::{Status, StatusResult, User};

use super::{
    ClientTxn, blocking, parse,
    request::{access_to, may_read},
};
use crate::{
    frontend::ApiFrontend,
    objects::read,
    requests::{negotiation::Encoding, response},
};

pub async fn answer(front: &ApiFrontend, request: Request, user: User) -> StatusResult<Response> {
    let forecast = front.config.deleted_volumes.ok_or_else(Status::no_such_path)?;
    let (parts, body) = request.into_parts();
    let body = front.bodies.read(&user, &parts.headers, body).await?;
    let turn = front.forecasts.take(&user).await?;
    let view = read::view(&*front.store, None).await?;
    let (authorizer, bytes) = (front.access.at(&view), body.bytes.clone());
    let answer = blocking(move || {
        let _turn = turn;
        let mut requests = parse::<ClientTxn>(&bytes)?.authorized_requests(&user, &view, &authorizer)?.requests;
        // A dry run would leave the fork as it is.
        requests.iter_mut().for_each(|request| request.options.dry_run = false);
        Ok(forecast(&view, &requests, &|key| may_read(&authorizer, &user, access_to(key, "get"))))
    });
    Ok(response::value(200, &answer.await?, Encoding::Json))
}

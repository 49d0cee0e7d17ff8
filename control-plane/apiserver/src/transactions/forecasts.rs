//! `/copepod/v1/plan`: what a transaction would lead to. It changes nothing, needs the permissions that the transaction
//! needs, and names only objects that the user may read. Any server answers.
//!
//! With `?earlyHeaders=true`, the headers are sent as soon as the request is authorized and its view is fixed. The
//! client can then make the change while the simulation runs. If the simulation fails, the body is a `Status`.

use std::{collections::BTreeSet, convert::Infallible};

use axum::{body::Body, extract::Request, response::Response};
use copepod_api::{
    Key, Status, StatusResult, User,
    forecasts::ForecastReply,
    resource::{CONFIG_MAPS, SECRETS},
};
use copepod_base::task;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    ClientTxn, ClientTxnRequests, UntouchedData, blocking,
    loss_warnings::LossWarnings,
    request::{access_to, authorize_all, may_read},
};
use crate::{
    audit::AuditNotes,
    frontend::ApiFrontend,
    requests::{body::read_large, negotiation::Encoding, query::Query, response},
};

/// The size of the manifests of one plan: a large directory, written out. It may take several transactions to apply.
const MANIFESTS_BYTES_MAX: usize = 32 << 20;

pub async fn answer(front: &ApiFrontend, request: Request, user: User) -> StatusResult<Response> {
    let forecast = front.config.plan.clone().ok_or_else(Status::no_such_path)?;
    let (parts, body) = request.into_parts();
    let sends_headers_early = Query::of(&parts.uri)?.flag("earlyHeaders");
    let large_length = super::stated_length(&parts.headers).filter(|length| *length > super::BODY_BYTES_MAX);
    let (bytes, large, memory) = if let Some(length) = large_length {
        let turn = front.large_transactions.take(&user).await?;
        if length > MANIFESTS_BYTES_MAX {
            return Err(Status::too_large(format!("the manifests exceed {} MiB", MANIFESTS_BYTES_MAX >> 20)));
        }
        (read_large(&user, body, length).await?, Some(turn), None)
    } else {
        let body = front.bodies.read(&user, &parts.headers, body).await?;
        (body.bytes.clone(), None, Some(body))
    };

    let turn = front.forecasts.take(&user).await?;
    let view = front.store.view();
    let authorizer = front.access.at(&view);
    let notes = AuditNotes::current();
    let diagnostics = front.config.diagnostics.clone();
    let prepared = blocking(move || {
        let txn: ClientTxn = super::parse_at_most(&bytes, MANIFESTS_BYTES_MAX)?;
        txn.note_named_objects(&notes, &view);
        notes.set_incomplete(false);
        let mut authorized = txn.authorized_requests(&user, &view, &authorizer)?;
        if let Some(draft) = authorized.release.take() {
            // Unlike the dry run, these leave out the Jobs that do not run, and replace those that run again.
            authorized.requests = draft.all_steps(&view);
            authorize_all(&mut authorized.requests, &authorizer)?;
        }
        let loss_warnings = LossWarnings::prepare(diagnostics.as_ref(), &authorizer, &user, &authorized);
        let ClientTxnRequests { mut requests, .. } = authorized;
        notes.objects(&view, requests.iter().map(|request| request.target.key()));
        // A dry run would leave the fork as it is.
        requests.iter_mut().for_each(|request| request.options.dry_run = false);

        let simulate = move |has_left: CancellationToken| {
            let _permits = (turn, large, memory);
            let is_readable = |key: &Key| may_read(&authorizer, &user, access_to(key, "get"));
            forecast(&view, &requests, &is_readable, &|| !has_left.is_cancelled())
        };
        Ok((simulate, loss_warnings))
    });
    let (simulate, loss_warnings) = prepared.await?;

    // The simulation starts here, so that a client that reads no body cannot keep its permits.
    let has_left = CancellationToken::new();
    let is_waiting = has_left.clone().drop_guard();
    let simulation = task::blocking("transaction", move || simulate(has_left));
    let outcome = async move {
        // This future is dropped when its client leaves.
        let _is_waiting = is_waiting;
        let mut answer = simulation.await.map_err(Status::internal)??;
        if let Some(mut warnings) = loss_warnings {
            untouched_data(&warnings.requests, &answer).remove_from(&mut warnings.requests);
            answer.loss_warnings = warnings.collect().await;
        }
        Ok::<Value, Status>(json!(answer))
    };
    if !sends_headers_early {
        return Ok(response::value(200, &outcome.await?, Encoding::Json));
    }

    let body = futures::stream::once(async move {
        Ok::<_, Infallible>(outcome.await.unwrap_or_else(|status| status.to_value()).to_string())
    });
    Ok(response::typed(200, "application/json", Body::from_stream(body)))
}

/// Returns the ConfigMaps and Secrets that the requests leave as they are, according to their forecast.
fn untouched_data(requests: &[copepod_api::Request], forecast: &ForecastReply) -> UntouchedData {
    if forecast.hidden > 0 {
        return UntouchedData::default();
    }

    let changed: BTreeSet<Key> = forecast.changes.iter().map(|entry| entry.place.clone().key()).collect();
    let keys = requests.iter().map(|request| request.target.key());
    UntouchedData(keys.filter(|key| [CONFIG_MAPS, SECRETS].contains(&key.resource) && !changed.contains(key)).collect())
}

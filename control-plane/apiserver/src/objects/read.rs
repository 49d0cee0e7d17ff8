//! Gets a single object.

use std::time::Duration;

use axum::response::Response;
use copepod_api::{Key, Revision, Status, StatusResult, Timestamp, validation::names};
use copepod_store::{ClusterStore, View};

use crate::{
    frontend::ApiFrontend,
    objects::shape,
    requests::{negotiation::ResponseFormat, query::Query, request_info::RequestInfo, response},
};

/// How long a read waits for a revision that this server does not have yet. A follower rarely lags by more, and a
/// client that sends a revision of another cluster should get its error soon.
const REVISION_WAIT_MAX: Duration = Duration::from_secs(3);

/// How long a read waits for the leader to confirm the newest revision (ReadIndex): longer than an election takes.
const FRESH_WAIT_MAX: Duration = Duration::from_secs(10);

pub async fn answer(
    front: &ApiFrontend,
    info: &RequestInfo,
    query: &Query,
    wanted: &ResponseFormat,
) -> StatusResult<Response> {
    names::path_segment(&info.name)
        .map_err(|why| Status::bad_request(format!("Name parameter invalid: {:?}: {why}", info.name)))?;
    let view = view(&*front.store, query.revision()?).await?;
    let resource = info.entry.resource();
    let key = Key::new(resource, info.namespace.as_str(), info.name.as_str());
    let object = view.object(&key).ok_or_else(|| Status::not_found(&info.entry.kind.resource(), &info.name))?;
    let object = &front.versions.one(&view, &info.entry, object).await?;
    if &*info.subresource == "scale" {
        let scale = info.entry.scale(object).ok_or_else(Status::no_such_path)?;
        return Ok(response::value(200, &scale, wanted.encoding));
    }
    Ok(response::json(200, shape::render(&info.entry, object, wanted, Timestamp::now()), wanted.encoding))
}

/// The view for a read at `revision`: `None` for the newest state, 0 for any.
pub async fn view(store: &dyn ClusterStore, revision: Option<Revision>) -> StatusResult<View> {
    match revision {
        None => match tokio::time::timeout(FRESH_WAIT_MAX, store.linearizable_view()).await {
            Ok(view) => view,
            Err(_) => {
                Err(Status::timeout("the cluster has no leader, so a consistent read is not possible; try again later"))
            }
        },
        Some(Revision::ZERO) => Ok(store.view()),
        Some(revision) => {
            let view = store.view();
            if view.revision() >= revision {
                return Ok(view);
            }
            let wait_for_revision = tokio::time::timeout(REVISION_WAIT_MAX, store.wait_for_revision(revision)).await;
            wait_for_revision.unwrap_or_else(|_| Err(too_large(revision, store.view().revision())))
        }
    }
}

fn too_large(asked: Revision, current: Revision) -> Status {
    let mut status = Status::timeout(format!("Too large resource version: {asked}, current: {current}")).with_cause(
        "ResourceVersionTooLarge",
        "",
        "Too large resource version",
    );
    status.details_mut().retry_after_seconds = Some(1);
    status
}

//! `/copepod/v1/at/MOMENT/api/…`: an object or a list as it was. It needs the same right as the path without the prefix.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use copepod_api::{EncodedObject, Key, Object, Revision, Status, StatusResult, Timestamp, User};
use copepod_history::PastPoint;

use super::{
    blocking,
    history::{PastAccess, PastOutcome, as_forwarded, check_size},
};
use crate::{
    auth::authentication,
    objects::{list, selection::Selection, shape},
    requests::{
        handler::ApiFrontend,
        negotiation::{ResponseFormat, SupportedFormats},
        query::Query,
        response,
        route::RequestInfo,
    },
};

pub async fn answer(
    front: &ApiFrontend,
    request: Request,
    user: &User,
    (moment, info): (&str, &RequestInfo),
    query: &Query,
) -> StatusResult<Response> {
    let point = PastPoint::parse(moment, Timestamp::now())?;
    let formats = SupportedFormats { has_protobuf: false, has_shapes: true };
    let wanted = ResponseFormat::of(request.headers(), request.uri(), formats)?;
    let selection = Selection::of(info, query)?;
    let is_forwarded = authentication::is_forwarded(&request);
    let (parts, _) = request.into_parts();
    let access = match PastAccess::find(front, &as_forwarded(user, &parts, &Bytes::new(), is_forwarded)).await? {
        PastOutcome::Here(access) => access,
        PastOutcome::Done(response) => return Ok(response),
    };
    let (view, asked) = (access.past.view.clone(), info.clone());
    let objects = blocking(move || objects_at(&access, point, &asked)).await?;
    let mut objects = front.versions.all(&view, &info.entry, objects).await?;
    if info.name.is_empty() {
        objects.retain(|object| selection.matches(object));
        return list::from_objects(&info.entry, objects, view.revision(), &wanted).await;
    }
    let object = objects.first().ok_or_else(|| Status::not_found(&info.entry.kind.resource(), &info.name))?;
    let shown = shape::render(&info.entry, &info.entry.show(object), wanted.shape, Timestamp::now());
    Ok(response::json(200, shown, wanted.encoding))
}

/// In the order of their names.
fn objects_at(access: &PastAccess, point: PastPoint, info: &RequestInfo) -> StatusResult<Vec<Arc<Object>>> {
    let resource = info.entry.resource();
    let is_asked = |key: &Key| {
        key.resource == resource
            && info.namespace().is_none_or(|namespace| namespace == key.namespace())
            && (info.name.is_empty() || info.name == key.name())
    };
    let changed = access.past.changed_since(point, Some(&resource), is_asked)?;
    let live = access.past.view.objects(&resource, info.namespace());
    let mut objects: Vec<_> = live.filter(|it| is_asked(&it.key) && !changed.contains_key(&it.key)).cloned().collect();
    let mut n_bytes = 0;
    for (key, change) in changed.iter().filter(|(_, change)| access.may_read(change)) {
        let Some(value) = change.before.read()? else { continue };
        let revision = value["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0);
        let object =
            Object::store(key.clone(), &EncodedObject::encode(&value), Revision(revision)).map_err(Status::internal)?;
        n_bytes += object.size();
        check_size(n_bytes)?;
        objects.push(Arc::new(object));
    }
    objects.sort_by(|one, other| one.key.name.cmp(&other.key.name));
    Ok(objects)
}

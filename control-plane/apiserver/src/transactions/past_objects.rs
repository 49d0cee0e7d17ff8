//! `/copepod/v1/at/MOMENT/api/…`: an object or a list as it was. It needs the same right as the path without the prefix.
//!
//! `/copepod/v1/deleted-since/MOMENT/api/…` lists the objects that were deleted since, in their last state, newest first.

use std::sync::Arc;

use axum::{extract::Request, response::Response};
use bytes::Bytes;
use copepod_api::{
    EncodedObject, Key, Object, Revision, Status, StatusResult, Timestamp, User, json::set_field, resource::NAMESPACES,
    time::rfc3339,
};
use copepod_history::{PastChange, PastChangeKind, PastPoint, is_recorded, share_of};
use serde_json::{Value, json};

use super::{
    blocking,
    history::{ANSWER_BYTES_MAX, PastAccess, PastOutcome, as_forwarded, check_size},
};
use crate::{
    frontend::ApiFrontend,
    objects::{list, selection::Selection, shape},
    requests::{
        negotiation::{ResponseFormat, SupportedFormats},
        query::Query,
        request_info::RequestInfo,
        response, users,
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
    let is_forwarded = users::is_forwarded(&request);
    let (parts, _) = request.into_parts();
    let mut access = match PastAccess::find(front, &as_forwarded(user, &parts, &Bytes::new(), is_forwarded)).await? {
        PastOutcome::Here(access) => access,
        PastOutcome::Done(response) => return Ok(response),
    };
    let asked = info.target().key();
    let is_everywhere = info.name.is_empty() && (asked.resource == NAMESPACES || info.entry.kind.is_namespaced());
    access.past.limit_to(|namespace| namespace == share_of(&asked) || is_everywhere && info.namespace.is_empty());
    let (view, asked) = (access.past.view.clone(), info.clone());
    let (objects, warning) = match parts.uri.path().starts_with("/copepod/v1/deleted-since/") {
        true => blocking(move || deleted_since(&access, point, &asked)).await?,
        false => blocking(move || objects_at(access, point, &asked)).await?,
    };
    let mut objects = front.versions.all(&view, &info.entry, objects).await?;
    if info.name.is_empty() {
        objects.retain(|object| selection.matches(object));
        let mut list = list::from_objects(&info.entry, objects, view.revision(), &wanted).await?;
        response::warn(&mut list, warning.iter().map(String::as_str));
        return Ok(list);
    }
    let object = objects.first().ok_or_else(|| Status::not_found(&info.entry.kind.resource(), &info.name))?;
    let shown = shape::render(&info.entry, &info.entry.show(object), &wanted, Timestamp::now());
    let mut response = response::json(200, shown, wanted.encoding);
    response::warn(&mut response, warning.iter().map(String::as_str));
    Ok(response)
}

/// In the order of their names. The text says what is not known of them.
fn objects_at(
    mut access: PastAccess,
    point: PastPoint,
    info: &RequestInfo,
) -> StatusResult<(Vec<Arc<Object>>, Option<String>)> {
    let resource = info.entry.resource();
    let knows_status = access.past.include_status(point) || info.entry.kind.subresource("status").is_none();
    let changed = access.past.changed_since(point, Some(&resource), |key| is_asked(info, key))?;
    let live = access.past.view.objects(&resource, info.namespace());
    let mut objects: Vec<_> =
        live.filter(|it| is_asked(info, &it.key) && !changed.contains_key(&it.key)).cloned().collect();
    let mut n_bytes = 0;
    for change in changed.values().filter(|change| access.may_read(change)) {
        let Some(object) = before(change)? else { continue };
        n_bytes += object.size();
        check_size(n_bytes)?;
        objects.push(object);
    }
    objects.sort_by(|one, other| one.key.name.cmp(&other.key.name));
    if !is_recorded(&resource) {
        return Ok((objects, Some(format!("the history does not record {resource}; these are the current ones"))));
    }
    if knows_status {
        return Ok((objects, None));
    }
    for object in &mut objects {
        let mut value: Value = serde_json::from_slice(&object.bytes()).map_err(Status::internal)?;
        set_field(&mut value, ["status"], json!({}));
        *object = Arc::new(object.with_value(&value).map_err(Status::internal)?);
    }
    let warning = "the status at that time is no longer known and is left out; ignore columns such as READY and STATUS";
    Ok((objects, Some(warning.to_owned())))
}

/// Returns the objects of a list that were deleted since a time, and whether this server knows all of them.
pub async fn recently_deleted(
    front: &ApiFrontend,
    user: &User,
    list: RequestInfo,
    since: Timestamp,
) -> StatusResult<(Vec<Arc<Object>>, bool)> {
    let access = PastAccess::own(front, user).await?;
    let (objects, warning) = blocking(move || deleted_since(&access, PastPoint::At(since), &list)).await?;
    Ok((objects, warning.is_none()))
}

/// As far as the history goes back. The text says so if that is not as far as was asked.
fn deleted_since(
    access: &PastAccess,
    point: PastPoint,
    info: &RequestInfo,
) -> StatusResult<(Vec<Arc<Object>>, Option<String>)> {
    let (mut objects, mut n_bytes) = (Vec::new(), 0);
    let warning = |at| format!("{} that were deleted before {} are not known", info.entry.resource(), rfc3339(at));
    for txn in access.past.transactions(|key| is_asked(info, key)) {
        let txn = txn?;
        match point {
            PastPoint::At(at) if txn.at <= at => break,
            PastPoint::After(revision) if txn.revision <= revision => break,
            _ if n_bytes > ANSWER_BYTES_MAX => return Ok((objects, Some(warning(txn.at)))),
            _ => (),
        }
        for change in txn.changes.iter().filter(|it| it.kind == PastChangeKind::Deleted && access.may_read(it)) {
            // The start of a graceful deletion is recorded as a deletion too.
            let (None, Some(object)) = (change.after.read()?, before(change)?) else { continue };
            n_bytes += object.size();
            objects.push(object);
        }
    }
    let horizon = access.past.horizon(Some(&info.entry.resource()));
    let is_cut_short = matches!(point, PastPoint::At(at) if at < horizon.at && horizon.revision != Revision::ZERO);
    Ok((objects, is_cut_short.then(|| warning(horizon.at))))
}

fn is_asked(info: &RequestInfo, key: &Key) -> bool {
    *key.resource.plural == *info.entry.kind.plural
        && *key.resource.group == *info.entry.kind.group
        && info.namespace().is_none_or(|namespace| namespace == key.namespace())
        && (info.name.is_empty() || info.name == key.name())
}

fn before(change: &PastChange) -> StatusResult<Option<Arc<Object>>> {
    let Some(value) = change.before.read()? else { return Ok(None) };
    let revision = value["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).unwrap_or(0);
    let object = Object::store(change.key.clone(), &EncodedObject::encode(&value), Revision(revision));
    Ok(Some(Arc::new(object.map_err(Status::internal)?)))
}

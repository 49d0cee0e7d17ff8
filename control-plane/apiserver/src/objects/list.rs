//! Lists of a collection, whole or in pages.

use std::{ops::Bound, sync::Arc};

use axum::response::Response;
use copepod_api::{Object, Revision, Status, StatusResult, Timestamp};
use copepod_registry::KindEntry;
use copepod_store::View;
use serde_json::json;

use crate::{
    frontend::ApiFrontend,
    objects::{
        continue_token::{self, PageStart},
        list_at_revision::{self, PastObjects},
        list_body, list_options, read,
        selection::Selection,
    },
    requests::{negotiation::ResponseFormat, query::Query, request_info::RequestInfo},
};

pub async fn answer(
    front: &ApiFrontend,
    info: &RequestInfo,
    query: &Query,
    wanted: &ResponseFormat,
) -> StatusResult<Response> {
    list_options::check(query, false)?;
    let selection = Selection::of(info, query)?;
    // As in Kubernetes, a limit below one means no limit.
    let limit = query.number("limit")?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(0);
    let now = Timestamp::now();
    let start = PageStart::of(query, now)?;
    let (view, undone) = snapshot(front, info, query, start.as_ref()).await?;
    let at = match &start {
        Some(start) => start.at,
        None => exact_revision(query)?,
    };
    let shown = ListSnapshot {
        revision: at.unwrap_or(view.revision()),
        since: start.as_ref().filter(|start| start.at.is_some()).map_or(now, |start| start.since),
    };
    let page = Page::of(front, &selection, &view, &undone, start.as_ref(), limit).await?;
    respond(&info.entry, page, &shown, wanted).await
}

/// The view to list, and the earlier states of objects that changed since the requested revision.
async fn snapshot(
    front: &ApiFrontend,
    info: &RequestInfo,
    query: &Query,
    start: Option<&PageStart>,
) -> StatusResult<(View, PastObjects)> {
    let store = &*front.store;
    let at = match start {
        Some(start) => start.at,
        None => exact_revision(query)?,
    };
    match at {
        Some(at) => {
            let view = read::view(store, Some(at)).await?;
            let undone = list_at_revision::past_objects(store, &view, &info.entry.resource(), at).await;
            let undone = undone.map_err(|_| match start {
                Some(start) => start.expired(),
                None => Status::expired("The resourceVersion for the provided list is too old."),
            })?;
            Ok((view, undone))
        }
        // A continuation without a revision shows the current state: the client gave up consistency to continue.
        None => Ok((read::view(store, query.revision()?.filter(|_| start.is_none())).await?, PastObjects::new())),
    }
}

/// The revision that the list must show, if the client requires an exact one.
fn exact_revision(query: &Query) -> StatusResult<Option<Revision>> {
    Ok(query.revision()?.filter(|_| list_options::is_exact(query)))
}

/// The revision that a list shows, and when its first page was made.
struct ListSnapshot {
    revision: Revision,
    since: Timestamp,
}

/// The objects of one page.
struct Page {
    objects: Vec<Arc<Object>>,
    has_more: bool,
    /// `None` if there are selectors.
    remaining: Option<usize>,
}

impl Page {
    async fn of(
        front: &ApiFrontend,
        selection: &Selection,
        view: &View,
        undone: &PastObjects,
        start: Option<&PageStart>,
        limit: usize,
    ) -> StatusResult<Page> {
        let (stored, left) = stored(selection, view, undone, start);
        let (objects, has_more) = match (selection.needs_conversion(), limit) {
            (true, _) => Page::converted(front, selection, view, stored, limit).await?,
            (false, 0) => (stored.filter(|object| selection.matches(object)).collect(), false),
            (false, _) => {
                let mut matching = stored.filter(|object| selection.matches(object));
                let objects: Vec<_> = matching.by_ref().take(limit).collect();
                (objects, matching.next().is_some())
            }
        };
        let remaining = left.filter(|_| has_more && selection.is_everything());
        Ok(Page { remaining: remaining.map(|left| left.saturating_sub(objects.len())), objects, has_more })
    }

    /// The objects of a page, and whether more follow, for kinds that a webhook converts. Selectors apply to the
    /// converted objects.
    async fn converted(
        front: &ApiFrontend,
        selection: &Selection,
        view: &View,
        stored: Box<dyn Iterator<Item = Arc<Object>> + Send + '_>,
        limit: usize,
    ) -> StatusResult<(Vec<Arc<Object>>, bool)> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let mut objects = Vec::new();
        let mut rest = stored.peekable();
        while rest.peek().is_some() && objects.len() < limit {
            let batch = rest.by_ref().take(limit - objects.len()).collect();
            let shown = front.versions.all(view, selection.entry(), batch).await?;
            objects.extend(shown.into_iter().filter(|object| selection.matches(object)));
        }
        Ok((objects, rest.peek().is_some()))
    }
}

/// The stored objects from `start` on, and their number. Counting makes a page as expensive as the whole list, so each
/// page passes the number to the next. It is counted again only if the list continues at the current state instead of
/// its first revision.
fn stored<'a>(
    selection: &'a Selection,
    view: &'a View,
    undone: &'a PastObjects,
    start: Option<&'a PageStart>,
) -> (Box<dyn Iterator<Item = Arc<Object>> + Send + 'a>, Option<usize>) {
    let after = start.map(|start| &start.after);
    let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(after.clone()));
    let undone = undone.range((from, Bound::Unbounded)).filter(|(name, _)| selection.is_in_namespace(name));
    let all = || list_at_revision::count(selection.count(view), undone.clone(), |name| selection.is_live(view, name));
    let left = match start {
        None => Some(all()),
        Some(start) if start.at.is_none() && selection.is_everything() => {
            Some(list_at_revision::merge(selection.candidates(view, after), undone.clone()).count())
        }
        Some(start) => start.remaining,
    };
    // An index knows only the current state, but objects that changed since are in `undone`, whatever the index says.
    (Box::new(list_at_revision::merge(selection.candidates(view, after), undone).cloned()), left)
}

async fn respond(
    entry: &Arc<KindEntry>,
    page: Page,
    shown: &ListSnapshot,
    wanted: &ResponseFormat,
) -> StatusResult<Response> {
    let mut metadata = json!({"resourceVersion": shown.revision.to_string()});
    if let (true, Some(last)) = (page.has_more, page.objects.last()) {
        metadata["continue"] =
            continue_token::encode_token(Some(shown.revision), &last.key.name, shown.since, page.remaining).into();
        if let Some(remaining) = page.remaining {
            metadata["remainingItemCount"] = remaining.into();
        }
    }
    list_body::respond(entry, page.objects, &metadata, wanted).await
}

/// Responds with a list of these objects, in one page.
pub async fn from_objects(
    entry: &Arc<KindEntry>,
    objects: Vec<Arc<Object>>,
    revision: Revision,
    wanted: &ResponseFormat,
) -> StatusResult<Response> {
    let shown = ListSnapshot { revision, since: Timestamp::now() };
    respond(entry, Page { objects, has_more: false, remaining: None }, &shown, wanted).await
}

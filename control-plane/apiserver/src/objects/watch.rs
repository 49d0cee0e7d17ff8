//! Watches of a collection.
//!
//! A watch is a cursor into the event log and a selection of objects. It has no queue: the next events are read from
//! the log when the connection can take more bytes, so a client that reads slowly costs nothing but its cursor.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    hash::{BuildHasher, RandomState},
    sync::Arc,
    time::Duration,
    vec,
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use copepod_api::{NamespacedName, Object, Revision, Status, StatusResult, Timestamp};
use copepod_registry::KindEntry;
use copepod_store::{ClusterStore, CompactedError, Cursor, View, WatchEvent, WatchEventKind};
use copepod_transport::page_offset;
use futures::StreamExt;
use serde_json::{Value, json};
use tokio::time::{Instant, Sleep};

use crate::{
    extensions::conversion::VersionConverter,
    frontend::ApiFrontend,
    monitoring::metrics::{LongRunningRequest, RequestLabels},
    objects::{list_options, node_leases, read, selection::Selection, shape, watch_encoder::WatchEncoder},
    requests::{
        negotiation::{IncludeObject, MetaVersion, ObjectForm, ObjectShape, ResponseFormat},
        query::Query,
        request_info::RequestInfo,
        response, stalls,
    },
    watch_event_cache::{WatchEventCache, WatchEventFormat},
    when_woken::WhenWoken,
};

/// Events are sent in pieces of about this size when there are many.
const PIECE_BYTES: usize = 64 * 1024;

/// The size of an event without its object, at most.
const FRAME_BYTES: usize = 48;

/// How often a client that allows bookmarks gets one while there are no events.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);

/// A watch without a timeout ends after half an hour to an hour, so that clients are spread over the servers again.
const TIMEOUT_MIN: Duration = Duration::from_secs(30 * 60);

/// The annotation of the bookmark that follows the initial objects.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

pub async fn answer(
    front: &ApiFrontend,
    info: RequestInfo,
    query: &Query,
    wanted: ResponseFormat,
) -> StatusResult<Response> {
    let frames = WatchEncoder::of(&info, &wanted)?;
    let selection = Selection::of(&info, query)?;
    let allows_bookmarks = query.flag("allowWatchBookmarks");
    let revision = query.revision()?;
    let sends_initial = query.optional_flag("sendInitialEvents");
    list_options::check(query, true)?;
    let timeout = match query.number("timeoutSeconds")? {
        None | Some(0) => TIMEOUT_MIN + TIMEOUT_MIN.mul_f64(jitter()),
        // A negative timeout ends the watch at once.
        Some(seconds) => Duration::from_secs(u64::try_from(seconds).unwrap_or(0)).min(2 * TIMEOUT_MIN),
    };

    let store = &*front.store;
    let starts_anywhere = revision.is_none_or(|revision| revision == Revision::ZERO);
    let sends_initial = sends_initial.unwrap_or(starts_anywhere);
    let view = read::view(store, revision).await?;
    let from = match revision {
        Some(revision) if !sends_initial && !starts_anywhere => revision,
        _ => view.revision(),
    };

    let now = Instant::now();
    let counted = front.metrics.running(RequestLabels::of(&info, "watch", false, false));
    let content_type = frames.content_type();
    let lease_hook = node_leases::hook_for(front.config.lease_readers.as_ref(), &info);
    let ends_at = now + timeout;
    let bookmark_at = allows_bookmarks.then(|| now + BOOKMARK_INTERVAL.mul_f64(0.75 + jitter() / 4.0));
    // Boxed, because the stream moves it for each piece.
    let watch = Box::new(Watch {
        store: front.store.clone(),
        versions: front.versions.clone(),
        fanout: front.watch_event_caches.of(&info.entry),
        cursor: store.watch(Some(info.entry.resource()), from),
        entry: info.entry,
        selection,
        shape: wanted.shape,
        form: wanted.form(),
        frames,
        from,
        initial: sends_initial.then_some(InitialEvents { view, after: None }),
        marks_initial: sends_initial && allows_bookmarks,
        events: vec::IntoIter::default(),
        columns_sent: false,
        allows_bookmarks,
        ends_at,
        timer: timer(bookmark_at, ends_at),
        has_ended: false,
        _counted: counted,
    });
    let stream = futures::stream::unfold(watch, |mut watch| async move {
        let piece = watch.next().await?;
        Some((Ok::<_, Infallible>(piece), watch))
    });
    let store = front.store.clone();
    let interruption = async move {
        tokio::select! {
            () = stalls::until_stalled(&*store) => {}
            () = node_leases::report_watch(lease_hook) => {}
        }
    };
    // A clean end, so that the client resumes from its last revision and need not list again.
    let stream = stream.take_until(WhenWoken::new(interruption));
    Ok(response::typed(200, content_type, Body::from_stream(stream)))
}

/// Expires at the earlier of the two times.
fn timer(bookmark_at: Option<Instant>, ends_at: Instant) -> WhenWoken<Sleep> {
    WhenWoken::new(tokio::time::sleep_until(bookmark_at.map_or(ends_at, |at| at.min(ends_at))))
}

/// A number from 0 to 1 that differs between watches.
fn jitter() -> f64 {
    RandomState::new().hash_one(0) as f64 / u64::MAX as f64
}

/// The events with their objects converted to the watched version.
async fn convert_events(
    store: &dyn ClusterStore,
    versions: &VersionConverter,
    selection: &Selection,
    events: Vec<WatchEvent>,
) -> StatusResult<Vec<WatchEvent>> {
    let is_meant = |event: &WatchEvent| selection.is_in_namespace(&event.object.key.name);
    let mut events: Vec<WatchEvent> = events.into_iter().filter(is_meant).collect();
    let objects = events.iter().map(|event| event.object.clone());
    let previous = events.iter().filter_map(|event| event.previous.clone());
    let all = objects.chain(previous).collect();
    let mut shown = versions.all(&store.view(), selection.entry(), all).await?.into_iter();
    let objects: Vec<Arc<Object>> = shown.by_ref().take(events.len()).collect();
    for (event, object) in events.iter_mut().zip(objects) {
        event.object = object;
        if event.previous.is_some() {
            event.previous = shown.next();
        }
    }
    Ok(events)
}

/// The objects with which a watch begins: a position in a view, so that a client that reads slowly costs a pointer,
/// however many objects there are.
struct InitialEvents {
    view: View,
    after: Option<NamespacedName>,
}

struct Watch {
    store: Arc<dyn ClusterStore>,
    versions: Arc<VersionConverter>,
    fanout: Arc<WatchEventCache>,
    cursor: Box<dyn Cursor>,
    entry: Arc<KindEntry>,
    selection: Selection,
    shape: ObjectShape,
    form: ObjectForm,
    frames: WatchEncoder,
    from: Revision,
    /// The objects that existed at `from`, until all of them are sent.
    initial: Option<InitialEvents>,
    /// A bookmark follows the initial objects.
    marks_initial: bool,
    /// Read from the log and not sent yet.
    events: vec::IntoIter<WatchEvent>,
    /// The first table of a stream has column definitions; the others do not.
    columns_sent: bool,
    allows_bookmarks: bool,
    ends_at: Instant,
    /// For the next bookmark or the end. It stays registered from one event to the next.
    timer: WhenWoken<Sleep>,
    has_ended: bool,
    _counted: LongRunningRequest,
}

impl Watch {
    /// The next piece of the stream; waits for events. Rare steps are boxed, so that an event touches little memory.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if self.has_ended {
                return None;
            }

            if self.initial.is_some() {
                let mut out = Vec::new();
                if let Err(status) = Box::pin(self.write_initial(&mut out)).await {
                    return Some(self.end(out, &status));
                }
                if !out.is_empty() {
                    return Some(page_offset::offset_from_page_start(out));
                }
                continue;
            }
            if let Some(piece) = self.events_piece() {
                return Some(piece);
            }

            let taken = tokio::select! {
                biased;
                () = &mut self.timer => None,
                taken = self.cursor.next() => Some(taken),
            };
            match taken {
                Some(Ok(events)) if self.selection.needs_conversion() => {
                    match Box::pin(convert_events(&*self.store, &self.versions, &self.selection, events)).await {
                        Ok(events) => self.events = events.into_iter(),
                        Err(status) => return Some(self.end(Vec::new(), &status)),
                    }
                }
                Some(Ok(events)) => self.events = events.into_iter(),
                Some(Err(CompactedError { asked, oldest })) => {
                    let status = Status::expired(format!("too old resource version: {asked} ({oldest})"));
                    return Some(self.end(Vec::new(), &status));
                }
                None => {
                    let now = Instant::now();
                    self.has_ended = now >= self.ends_at;
                    self.timer = timer(self.allows_bookmarks.then(|| now + BOOKMARK_INTERVAL), self.ends_at);
                    // A bookmark says that the client has missed nothing.
                    if self.allows_bookmarks && stalls::is_following(&self.store.progress()) {
                        let seen = self.cursor.position().max(self.from);
                        return Some(self.bookmark(seen, false));
                    }
                }
            }
        }
    }

    /// Ends the watch with an error event.
    fn end(&mut self, mut out: Vec<u8>, status: &Status) -> Bytes {
        self.has_ended = true;
        self.frames.write_status(&mut out, status);
        out.into()
    }

    async fn write_initial(&mut self, out: &mut Vec<u8>) -> StatusResult<()> {
        let Some(InitialEvents { view, after }) = self.initial.take() else { return Ok(()) };
        let mut last = None;
        let mut batch = Vec::new();
        let mut bytes = 0;
        let is_known = !self.selection.needs_conversion();
        let candidates = self.selection.candidates(&view, after.as_ref());
        for object in candidates.filter(|object| !is_known || self.selection.matches(object)) {
            bytes += object.size();
            batch.push(object.clone());
            if bytes >= PIECE_BYTES {
                last = Some(object.key.name.clone());
                break;
            }
        }
        for object in self.versions.all(&view, &self.entry, batch).await? {
            if is_known || self.selection.matches(&object) {
                self.write(out, "ADDED", &object);
            }
        }
        if last.is_some() {
            self.initial = Some(InitialEvents { view, after: last });
        } else if std::mem::take(&mut self.marks_initial) {
            let bookmark = self.bookmark(self.from, true);
            out.extend_from_slice(&bookmark);
        }
        Ok(())
    }

    /// The next events. A single one is the shared buffer that all watchers send; several are copied into one piece,
    /// which costs more to copy and less to send.
    fn events_piece(&mut self) -> Option<Bytes> {
        let mut first = None;
        let mut more = Vec::new();
        while more.len() < PIECE_BYTES
            && let Some(event) = self.events.next()
        {
            let Some(written) = self.event(&event) else { continue };
            match &first {
                None => first = Some(written),
                Some(first) => {
                    if more.is_empty() {
                        more.extend_from_slice(first);
                    }
                    more.extend_from_slice(&written);
                }
            }
        }
        if self.events.as_slice().is_empty() {
            // Frees the buffer on the thread that has just allocated it, which is cheaper than on another one.
            self.events = vec::IntoIter::default();
        }
        if more.is_empty() { first } else { Some(page_offset::offset_from_page_start(more)) }
    }

    /// Converts an event for this watcher: an object that begins to match was added, and one that ceases to match was
    /// deleted.
    fn event(&mut self, event: &WatchEvent) -> Option<Bytes> {
        if !self.selection.is_in_namespace(&event.object.key.name) {
            return None;
        }
        let is_in = event.kind != WatchEventKind::Deleted && self.selection.matches(&event.object);
        let was_in = match (&event.previous, event.kind) {
            (Some(previous), _) => self.selection.matches(previous),
            (None, WatchEventKind::Deleted) => self.selection.matches(&event.object),
            (None, _) => false,
        };
        match (was_in, is_in) {
            (false, false) => None,
            (false, true) => Some(self.shared("ADDED", &event.object, event.object.revision)),
            (true, true) => Some(self.shared("MODIFIED", &event.object, event.object.revision)),
            (true, false) => Some(match (&event.previous, event.kind) {
                // The last state that matched, with the revision at which it ceased to match.
                (Some(previous), WatchEventKind::Added | WatchEventKind::Modified) => {
                    self.shared("DELETED", previous, event.revision)
                }
                _ => self.shared("DELETED", &event.object, event.object.revision),
            }),
        }
    }

    /// The event of `object` at `revision`, encoded once for all watchers.
    fn shared(&mut self, kind: &'static str, object: &Arc<Object>, revision: Revision) -> Bytes {
        let is_table = matches!(self.shape, ObjectShape::Table(..));
        let table_time = is_table.then(Timestamp::now);
        let form = WatchEventFormat {
            event: kind,
            revision,
            shape: self.shape,
            form: self.form,
            is_protobuf: matches!(self.frames, WatchEncoder::Protobuf(_)),
            with_columns: is_table && !std::mem::replace(&mut self.columns_sent, true),
            second: table_time.map_or(0, |now| now.as_second()),
        };
        self.fanout.written(object, form, || {
            let object = if object.revision == revision { object.clone() } else { Arc::new(object.at(revision)) };
            let object = self.entry.show(&object);
            let mut out = Vec::with_capacity(object.size() + FRAME_BYTES);
            let now = table_time.unwrap_or_else(Timestamp::now);
            let shown = |out: &mut Vec<u8>| {
                shape::write(out, &self.entry, &object, (form.shape, form.form), now, form.with_columns)
            };
            self.frames.write(&mut out, kind, shown);
            out.into()
        })
    }

    fn write(&mut self, out: &mut Vec<u8>, kind: &str, object: &Arc<Object>) {
        let object = &self.entry.show(object);
        let with_columns = !std::mem::replace(&mut self.columns_sent, true);
        self.frames.write(out, kind, |out| {
            shape::write(out, &self.entry, object, (self.shape, self.form), Timestamp::now(), with_columns)
        });
    }

    fn bookmark(&self, seen: Revision, ends_initial: bool) -> Bytes {
        let mut metadata = json!({"resourceVersion": seen.to_string(), "creationTimestamp": null});
        if ends_initial {
            metadata["annotations"] = json!(BTreeMap::from([(INITIAL_EVENTS_END, "true")]));
        }
        let whole =
            || json!({"kind": self.entry.kind.name, "apiVersion": self.entry.kind.api_version(), "metadata": metadata});
        let partial = |meta: MetaVersion| json!({"kind": "PartialObjectMetadata", "apiVersion": meta.api_version(), "metadata": metadata});
        let object = match self.shape {
            ObjectShape::Whole => whole(),
            ObjectShape::Metadata(meta) => partial(meta),
            // A row with empty cells, whose object carries the revision.
            ObjectShape::Table(include, meta) => json!({
                "kind": "Table", "apiVersion": meta.api_version(), "columnDefinitions": null,
                "metadata": {"resourceVersion": seen.to_string()},
                "rows": [{
                    "cells": vec![""; self.entry.table_columns().len()],
                    "object": match include {
                        IncludeObject::Nothing => Value::Null,
                        IncludeObject::Metadata => partial(meta),
                        IncludeObject::Object => whole(),
                    },
                }],
            }),
        };
        let mut out = Vec::new();
        self.frames.write(&mut out, "BOOKMARK", |out| out.extend_from_slice(object.to_string().as_bytes()));
        out.into()
    }
}

//! What controllers read from watch events.

use copepod_api::Object;
use copepod_store::{WatchEvent, WatchEventKind};

/// An object before and after an event. That of a deletion has the last state as its object.
pub(crate) fn states(event: &WatchEvent) -> [Option<&Object>; 2] {
    match event.kind {
        WatchEventKind::Deleted => [Some(&*event.object), None],
        _ => [event.previous.as_deref(), Some(&*event.object)],
    }
}

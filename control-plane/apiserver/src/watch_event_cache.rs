//! Encodes each watch event once for all watchers.
//!
//! The bytes of an event depend on the event, its shape and its encoding, and on nothing else about the watcher. So the
//! first watcher that needs an event in some format encodes it, and the others send the same bytes. The cache is
//! separate from the objects, which live longer: it keeps an event only as long as watchers that keep up need it. A
//! watcher that lags behind encodes the event again.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, OnceLock, PoisonError, Weak},
};

#[cfg(test)]
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use copepod_api::{Object, Revision};
use copepod_registry::KindEntry;

use crate::requests::negotiation::{ObjectForm, ObjectShape};

/// The size of the cache for one version of a watched kind: a batch of events of ordinary size, so that watchers that
/// read the same batch one after the other find all of it.
const CACHE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The memory of an entry beside the object's bytes.
const ENTRY_BYTES: usize = 256;

/// Everything that the bytes of an event depend on, apart from the object.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct WatchEventFormat {
    pub event: &'static str,
    pub revision: Revision,
    pub shape: ObjectShape,
    pub form: ObjectForm,
    pub is_protobuf: bool,
    /// The first table of a stream has column definitions.
    pub with_columns: bool,
    /// For a table, which shows ages: the current second; otherwise zero.
    pub second: i64,
}

/// The caches of all kinds that are watched on this server.
#[derive(Default)]
pub struct WatchEventCaches {
    kinds: Mutex<Vec<Weak<WatchEventCache>>>,
}

impl WatchEventCaches {
    /// The cache that the watchers of this entry share. It is dropped with the last of them.
    pub fn of(&self, entry: &Arc<KindEntry>) -> Arc<WatchEventCache> {
        let mut kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = kinds.iter().filter_map(Weak::upgrade).find(|known| Arc::ptr_eq(&known.entry, entry)) {
            return known;
        }
        kinds.retain(|known| known.strong_count() > 0);
        let fanout = Arc::new(WatchEventCache {
            entry: entry.clone(),
            remembered: Mutex::default(),
            #[cfg(test)]
            n_written: AtomicUsize::default(),
        });
        kinds.push(Arc::downgrade(&fanout));
        fanout
    }
}

pub struct WatchEventCache {
    entry: Arc<KindEntry>,
    remembered: Mutex<CachedEvents>,
    /// How often an event was encoded, by any watcher.
    #[cfg(test)]
    n_written: AtomicUsize,
}

#[derive(Default)]
struct CachedEvents {
    places: HashMap<CacheKey, Arc<CachedEvent>>,
    /// In order of insertion, the oldest first.
    order: VecDeque<(CacheKey, Arc<CachedEvent>)>,
    bytes: usize,
}

/// The object's address, which is unique as long as the entry holds the object, and the format.
type CacheKey = (usize, WatchEventFormat);

struct CachedEvent {
    object: Arc<Object>,
    written: OnceLock<Bytes>,
}

impl CachedEvent {
    fn cost(&self) -> usize {
        self.object.size() + ENTRY_BYTES
    }
}

impl WatchEventCache {
    /// The bytes of an event of `object` in this format; `write` encodes it if no other watcher has.
    pub fn written(
        self: &Arc<Self>,
        object: &Arc<Object>,
        form: WatchEventFormat,
        write: impl FnOnce() -> Bytes,
    ) -> Bytes {
        let write = || {
            #[cfg(test)]
            self.n_written.fetch_add(1, Ordering::Relaxed);
            write()
        };
        if Arc::strong_count(self) == 1 {
            return write();
        }
        // A watcher that needs an event while another encodes it waits here, without blocking those that need other
        // events.
        self.place(object, form).written.get_or_init(write).clone()
    }

    fn place(&self, object: &Arc<Object>, form: WatchEventFormat) -> Arc<CachedEvent> {
        let id = (Arc::as_ptr(object) as usize, form);
        let mut remembered = self.remembered.lock().unwrap_or_else(PoisonError::into_inner);
        // Watchers that keep up all ask for the newest entry, which is found without a hash.
        let newest = remembered.order.back().filter(|(key, _)| *key == id).map(|(_, place)| place);
        if let Some(place) = newest.or_else(|| remembered.places.get(&id)) {
            return place.clone();
        }
        let place = Arc::new(CachedEvent { object: object.clone(), written: OnceLock::new() });
        remembered.bytes += place.cost();
        remembered.places.insert(id, place.clone());
        remembered.order.push_back((id, place.clone()));
        while remembered.bytes > CACHE_BYTES_MAX
            && let Some((key, oldest)) = remembered.order.pop_front()
        {
            remembered.places.remove(&key);
            remembered.bytes -= oldest.cost();
        }
        place
    }

    #[cfg(test)]
    pub fn n_written(&self) -> usize {
        self.n_written.load(Ordering::Relaxed)
    }
}

//! Controllers that delete what is not needed any more: dependents without an owner, contents of namespaces, old
//! events.

pub mod crd_finalizer;
pub mod event_ttl;
pub mod garbage_collector;
pub mod namespace;
pub mod previews;
pub mod release_parts;
pub mod stop_order;

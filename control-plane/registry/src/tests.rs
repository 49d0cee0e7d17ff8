//! Tests of the registry: clusters and requests in short form, and the objects and errors that result.

mod accounts;
mod admission;
mod certificates;
mod changes;
mod decoding;
mod deferred_work;
mod definitions;
mod encodings;
mod field_subresources;
pub(crate) mod fixture;
mod hostile;
mod kinds;
mod lifecycle;
mod limits;
mod new_defaults;
mod partial_objects;
mod policies;
mod rbac;
mod recorded;
mod stale_endpoints;
mod stored_forms;
mod tables;
mod transactions;
mod validations;
mod validity;
mod warnings;
mod webhooks;

//! Ingresses and the Gateway API: who listens where, which routes are served, and what nodes are told of it.
//!
//! `table.rs` has what all gateways serve, for the nodes. Controllers use the rest, to say in statuses what comes of an object.

pub mod attachments;
pub mod autoscaled;
pub mod backends;
mod canaries;
pub mod entry_points;
mod hostnames;
mod http_rules;
pub mod index;
pub mod ingress_annotations;
pub mod ingress_conversion;
pub mod ingress_rules;
pub mod listeners;
pub mod objects;
mod parts;
pub mod references;
pub mod route_rules;
mod table;

#[cfg(test)]
mod tests;

pub use table::{EntryChanges, RouteTable, is_same, secrets_named_by};

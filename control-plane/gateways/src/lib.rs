//! Ingresses and the Gateway API: who listens where, which routes are served, and what nodes are told of it.
//!
//! `table.rs` has what all gateways serve, for the nodes. Controllers use the rest, to say in statuses what comes of an object.

pub mod access_changes;
mod access_rules;
pub mod addresses;
pub mod annotation_checks;
pub mod attachments;
pub mod autoscaled;
pub mod backends;
pub mod claim_order;
pub mod claims;
pub mod costs;
mod destinations;
pub mod entry_points;
mod hostnames;
mod htpasswd;
mod http_rules;
pub mod index;
mod ingress_annotations;
pub mod ingress_conversion;
mod ingress_outline;
mod ingress_paths;
mod ingress_references;
pub mod ingress_reports;
pub mod ingress_rules;
pub mod limits;
pub mod listeners;
mod merging;
pub mod objects;
mod parts;
mod patterns;
pub mod preview_images;
pub mod previews;
pub mod references;
mod request_logs;
pub mod route_rules;
pub mod settings;
pub mod shared_limits;
mod table;
pub mod withdrawal;

#[cfg(test)]
mod tests;

pub use ingress_annotations::www_counterpart;
pub use table::{EntryChanges, RouteTable, is_same, named_secrets, secrets_named_by};

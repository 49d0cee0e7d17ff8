//! The audit log: who asked for what, in Kubernetes' policy and event formats (`audit.k8s.io/v1`).
//!
//! The server that takes a request records it once, in files of bounded size. Queries and the webhook read these files,
//! so a slow receiver costs no memory. Whenever events are lost, an event says so.

mod event;
mod files;
mod line;
mod log;
mod policy;
mod query;
mod settings;
#[cfg(test)]
mod tests;
mod webhook;

pub use event::{AuditEvent, AuditLevel, AuditObjectRef, AuditStage, AuditUser, GAP_ANNOTATION, OBJECTS_ANNOTATION};
pub use log::AuditLog;
pub use policy::{AuditPolicy, AuditRule};
pub use query::{AuditAnswer, AuditQuery};
pub use settings::{AuditSettings, AuditWebhook};

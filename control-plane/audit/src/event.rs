//! Begins audit events: they get an id and the time.

use copepod_api::{
    Timestamp,
    audit::{AuditEvent, AuditLevel, AuditStage, GAP_ANNOTATION},
    time::rfc3339_micro,
    uuid_v4,
};

/// The event of a request that arrives now.
pub fn begin_event(verb: &str, request_uri: &str) -> AuditEvent {
    AuditEvent {
        api_version: "audit.k8s.io/v1".to_owned(),
        audit_id: uuid_v4(rand::random()),
        request_uri: request_uri.to_owned(),
        verb: verb.to_owned(),
        request_received_timestamp: rfc3339_micro(Timestamp::now()),
        ..AuditEvent::default()
    }
}

/// An event that stands for lost ones.
pub(crate) fn gap_event(why: &str) -> AuditEvent {
    let mut event = begin_event("gap", "/copepod/v1/audit");
    event.level = AuditLevel::Metadata;
    event.stage = AuditStage::ResponseComplete;
    event.user.username = "system:audit".into();
    event.annotations.insert(GAP_ANNOTATION.to_owned(), why.to_owned());
    event.stage_timestamp = event.request_received_timestamp.clone();
    event
}

//! An audit event, with the fields and their order as in Kubernetes.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Timestamp, User, time::rfc3339_micro};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Marks an event that stands for lost ones, and says why they were lost.
pub const GAP_ANNOTATION: &str = "copepod.io/audit-gap";

/// The objects that a transaction names, separated by commas, each as `GROUP/RESOURCE/NAMESPACE/NAME`.
pub const OBJECTS_ANNOTATION: &str = "copepod.io/objects";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuditLevel {
    #[default]
    None,
    Metadata,
    Request,
    RequestResponse,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditStage {
    #[default]
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", tag = "kind", rename = "Event")]
pub struct AuditEvent {
    pub api_version: String,
    pub level: AuditLevel,
    #[serde(rename = "auditID")]
    pub audit_id: String,
    pub stage: AuditStage,
    #[serde(rename = "requestURI")]
    pub request_uri: String,
    pub verb: String,
    pub user: AuditUser,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub impersonated_user: Option<AuditUser>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    pub source_ips: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object_ref: Option<AuditObjectRef>,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub response_status: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub request_object: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub response_object: Value,
    pub request_received_timestamp: String,
    pub stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// Empty if the credentials were not accepted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditUser {
    #[serde(skip_serializing_if = "str::is_empty")]
    pub username: Arc<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<Arc<str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Arc<str>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<Arc<str>, Vec<Arc<str>>>,
}

impl PartialEq<User> for AuditUser {
    fn eq(&self, User { name, uid, groups, extra }: &User) -> bool {
        (&self.username, &self.uid, &self.groups, &self.extra) == (name, uid, groups, extra)
    }
}

impl From<&User> for AuditUser {
    fn from(user: &User) -> AuditUser {
        let User { name: username, uid, groups, extra } = user.clone();
        AuditUser { username, uid, groups, extra }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AuditObjectRef {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
}

impl AuditObjectRef {
    pub(crate) fn of_path(path: &str) -> AuditObjectRef {
        let mut parts = path.splitn(4, '/').map(str::to_owned);
        let [api_group, resource, namespace, name] = [(); 4].map(|()| parts.next().unwrap_or_default());
        AuditObjectRef { api_group, resource, namespace, name, ..AuditObjectRef::default() }
    }

    /// Whether the bodies of requests and responses may hold a Secret's value or a token.
    pub fn is_confidential(&self) -> bool {
        ["secrets", "tokenreviews"].contains(&&*self.resource) || self.subresource == "token"
    }
}

impl AuditEvent {
    /// The event of a request that arrives now.
    pub fn begin(verb: &str, request_uri: &str) -> AuditEvent {
        // A version 4 UUID.
        let id = (rand::random::<u128>() & !(0xf << 76) & !(0b11 << 62)) | (4 << 76) | (0b10 << 62);
        let mut audit_id = String::with_capacity(36);
        for place in 0..32 {
            if matches!(place, 8 | 12 | 16 | 20) {
                audit_id.push('-');
            }
            audit_id.push(
                b"0123456789abcdef"[usize::from(id.to_be_bytes()[place / 2] >> (4 - place % 2 * 4) & 0xf)].into(),
            );
        }
        AuditEvent {
            api_version: "audit.k8s.io/v1".to_owned(),
            audit_id,
            request_uri: request_uri.to_owned(),
            verb: verb.to_owned(),
            request_received_timestamp: rfc3339_micro(Timestamp::now()),
            ..AuditEvent::default()
        }
    }

    pub(crate) fn gap(why: &str) -> AuditEvent {
        let mut event = AuditEvent::begin("gap", "/copepod/v1/audit");
        (event.level, event.stage) = (AuditLevel::Metadata, AuditStage::ResponseComplete);
        event.user.username = "system:audit".into();
        event.annotations.insert(GAP_ANNOTATION.to_owned(), why.to_owned());
        event.stage_timestamp = event.request_received_timestamp.clone();
        event
    }

    pub fn is_gap(&self) -> bool {
        self.annotations.contains_key(GAP_ANNOTATION)
    }

    pub fn is_failure(&self) -> bool {
        self.response_status["code"].as_u64().is_some_and(|code| code >= 400)
    }

    /// Whether authentication or authorization, or an admission check, has refused the request.
    pub fn is_refusal(&self) -> bool {
        matches!(self.response_status["code"].as_u64(), Some(401 | 403))
    }
}

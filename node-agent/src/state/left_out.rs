//! Objects that a node was sent and cannot decode or store. Each fails alone: the rest of its update applies.

use bytes::Bytes;
use copepod_api::FromJson;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Namespace, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service},
    networking::v1::NetworkPolicy,
    node::v1::RuntimeClass,
    storage::v1::{CSIDriver, VolumeAttachment},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::state::assignments::AssignedObjectKey;

/// The fields that can be read of any object, whatever is wrong with the others.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AssignedObjectHeader {
    pub api_version: String,
    pub kind: String,
    pub metadata: AssignedObjectUid,
    /// The server has sent only the certificate of this Secret.
    pub gateway_only: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct AssignedObjectUid {
    pub uid: String,
}

impl AssignedObjectHeader {
    pub fn of(object: &[u8]) -> AssignedObjectHeader {
        serde_json::from_slice(object).unwrap_or_default()
    }
}

pub struct LeftOutObject {
    pub header: AssignedObjectHeader,
    pub cause: String,
    /// The object, if it may be stored later.
    pub pending: Option<Bytes>,
    pub fallback: LeftOutFallback,
}

/// What the node uses in place of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeftOutFallback {
    Nothing,
    PreviousVersion,
    /// A NetworkPolicy without its rules.
    DenyAll,
}

impl LeftOutObject {
    /// The reason of its events.
    pub fn reason(&self) -> &'static str {
        if self.pending.is_some() { "FailedToStore" } else { "FailedToDecode" }
    }

    pub fn message(&self, node: &str, place: &AssignedObjectKey) -> String {
        let (verb, retry) = if self.pending.is_some() { ("store", " and will retry") } else { ("decode", "") };
        let meanwhile = match self.fallback {
            LeftOutFallback::Nothing => "runs without it",
            LeftOutFallback::PreviousVersion => "keeps the previous version",
            LeftOutFallback::DenyAll => "denies all traffic that the policy would control",
        };
        let (kind, name, cause) = (&self.header.kind, &place.name, &self.cause);
        format!("node {node} cannot {verb} {kind} {name:?}: {cause}; the node {meanwhile}{retry}")
    }
}

/// Checks that the agent's readers can decode an object. Those that the server composes are checked where they are used.
pub fn check_decodes(place: &AssignedObjectKey, object: &[u8]) -> Result<(), String> {
    fn check<T: FromJson>(object: &[u8]) -> Result<(), String> {
        T::from_json(object).map(drop).map_err(|error| error.to_string())
    }
    match place.plural.as_str() {
        "configmaps" => check::<ConfigMap>(object),
        "csidrivers" => check::<CSIDriver>(object),
        "namespaces" => check::<Namespace>(object),
        "networkpolicies" => check::<NetworkPolicy>(object),
        "persistentvolumeclaims" => check::<PersistentVolumeClaim>(object),
        "persistentvolumes" => check::<PersistentVolume>(object),
        "pods" => check::<Pod>(object),
        "runtimeclasses" => check::<RuntimeClass>(object),
        // The decoder's error may quote a value, and more people can read events than Secrets.
        "secrets" => check::<Secret>(object).map_err(|_| "a field has an invalid value".to_owned()),
        "services" => check::<Service>(object),
        "volumeattachments" => check::<VolumeAttachment>(object),
        _ => Ok(()),
    }
}

/// A policy that closes the pods which an undecodable one selects, or its whole namespace if that is not known either.
pub fn deny_all(place: &AssignedObjectKey, policy: &[u8]) -> Bytes {
    let policy: Value = serde_json::from_slice(policy).unwrap_or_default();
    let metadata = json!({"name": place.name, "namespace": place.namespace});
    let with = |selector: &Value, types: &Value| {
        let spec = json!({"podSelector": selector, "policyTypes": types});
        json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})
    };
    let narrow = with(&policy["spec"]["podSelector"], &policy["spec"]["policyTypes"]);
    let closed = match NetworkPolicy::from_value(&narrow) {
        Ok(_) => narrow,
        Err(_) => with(&json!({}), &json!(["Ingress", "Egress"])),
    };
    closed.to_string().into()
}

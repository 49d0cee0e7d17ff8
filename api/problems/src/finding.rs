//! The result of a diagnosis, as `/copepod/v1/diagnosis` serves it.

use std::fmt;

use copepod_api::{Key, Object, Resource, Timestamp};
use serde::{Deserialize, Serialize};

/// The kind of a problem, for programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    ImagePulling,
    ImagePullFailed,
    /// A ConfigMap, a Secret or one of their keys is missing.
    ContainerConfig,
    /// The node cannot create the container yet, usually because of a volume.
    ContainerWaiting,
    StartFailed,
    Exited,
    OutOfMemory,
    LivenessProbeFailed,
    ReadinessProbeFailed,
    InitContainerRunning,
    ReadinessGate,
    Unschedulable,
    /// The node did not admit the pod, or evicted it.
    RejectedByNode,
    NodeNotReady,
    NodeUnhealthy,
    /// Admission refuses what a controller writes for the object.
    Refused,
    RolloutStuck,
    RolledBack,
    JobFailed,
    /// A Job of a CronJob runs for much longer than it should.
    JobStuck,
    /// A CronJob did not start a Job that was due.
    RunMissed,
    Suspended,
    NoEligibleNode,
    NoDisruptionsAllowed,
    SelectorMatchesNothing,
    TargetPort,
    NetworkPolicy,
    /// Others have the host, path or port of an Ingress, or it is closed or beyond a limit.
    NotServed,
    /// A program on a node listens on a port that the cluster wants.
    PortConflict,
    Terminating,
    /// Another condition of the object is not as it should be.
    Condition,
    /// What a controller says about the object.
    Waiting,
    /// Something worth knowing that keeps nothing from working, such as a certificate of the cluster's own CA.
    Remark,
    /// A Warning event.
    Warning,
    /// An alert that rests on measurements, such as errors of a route or a full disk.
    Alert,
    /// A part of Copepod panics on the object.
    InternalError,
    /// The reader may not read something that the diagnosis needs.
    Hidden,
    /// A cause that a later version has added.
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    pub cause: Cause,
    pub object: FindingSubject,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
    pub message: String,
    pub details: Vec<String>,
    pub cures: Vec<String>,
    /// The log of the container that helps to explain it. Clients fetch it with their own permissions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<ContainerLogChoice>,
    /// When it happened, if it is not known to hold now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub past: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerLogChoice {
    Current,
    Previous,
}

/// The object that a finding or an alert is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct FindingSubject {
    pub group: String,
    pub plural: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl Finding {
    pub fn new(cause: Cause, object: &Object, message: impl Into<String>) -> Finding {
        let (object, message) = (FindingSubject::of(object), message.into());
        Finding { cause, object, container: None, message, details: vec![], cures: vec![], log: None, past: None }
    }

    pub fn cure(mut self, cure: impl Into<String>) -> Finding {
        self.cures.push(cure.into());
        self
    }
}

impl FindingSubject {
    pub fn of(object: &Object) -> FindingSubject {
        FindingSubject::new(&object.key, &object.type_meta().kind)
    }

    pub fn new(key: &Key, kind: &str) -> FindingSubject {
        let [group, plural, kind, namespace, name] =
            [&*key.resource.group, &*key.resource.plural, kind, key.namespace(), key.name()].map(str::to_owned);
        FindingSubject { group, plural, kind, namespace, name }
    }

    pub fn key(&self) -> Key {
        Key::new(Resource::named(&self.group, &self.plural), self.namespace.as_str(), self.name.as_str())
    }
}

/// `deployment/web`, as commands take it.
impl fmt::Display for FindingSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind.to_lowercase(), self.name)
    }
}

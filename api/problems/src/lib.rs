//! What servers say about the problems of a cluster, in the form that clients read: findings and alerts.
//!
//! `copepod-diagnosis` and `copepod-alerts` find them. The command line needs only these types.

mod alert_rules;
mod alerts;
mod disks;
mod finding;
mod messages;
mod outages;
mod refused_nodes;

pub use alert_rules::{AlertRule, AlertSeverity};
pub use alerts::{ALERTS_NAMESPACE, Alert, AlertReceiver, AlertSilence, ReceiverFormat};
pub use disks::{DiskConsumer, DiskConsumerKind, MachineDisk, MachineDisks};
pub use finding::{Cause, ContainerLogChoice, Finding, FindingSubject};
pub use messages::{AlertMessage, render};
pub use outages::ControlPlaneOutage;
pub use refused_nodes::refused_nodes_key;

//! What servers say about the problems of a cluster, in the form that clients read: findings and alerts.
//!
//! `copepod-diagnosis` and `copepod-alerts` find them. The command line needs only these types.

mod alert_rules;
mod alerts;
mod finding;
mod messages;
mod outages;

pub use alert_rules::{AlertRule, AlertSeverity};
pub use alerts::{ALERTS_NAMESPACE, Alert, AlertReceiver, AlertSilence, ReceiverFormat};
pub use finding::{Cause, ContainerLogChoice, Finding, FindingSubject};
pub use messages::{AlertMessage, render};
pub use outages::ControlPlaneOutage;

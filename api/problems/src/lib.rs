//! What servers say about the problems of a cluster, in the form that clients read: findings and alerts.
//!
//! `copepod-diagnosis` and `copepod-alerts` find them. The command line needs only these types.

mod alert_rules;
mod alerts;
mod disks;
mod finding;
mod messages;
mod node_loss;
mod outages;
mod reboot_record;
mod refused_nodes;
mod release_notices;
mod status;

pub use alert_rules::{AlertRule, AlertSeverity};
pub use alerts::{ALERTS_NAMESPACE, Alert, AlertReceiver, AlertSilence, LEDGER_CONFIG_MAP, LEDGER_KEY, ReceiverFormat};
pub use disks::{DiskConsumer, DiskConsumerKind, MachineDisk, MachineDisks};
pub use finding::{Cause, ContainerLogChoice, Finding, FindingSubject};
pub use messages::{AlertMessage, render};
pub use node_loss::{
    CheckedRebootPlan, LossOutcome, LossReport, MemoryShortfall, NodeLoss, OutageChecks, QuorumAfterLoss, VolumeLoss,
    WorkloadLoss,
};
pub use outages::ControlPlaneOutage;
pub use reboot_record::RebootRecord;
pub use refused_nodes::refused_nodes_key;
pub use release_notices::ReleaseNotice;
pub use status::{
    ApplicationHealth, ApplicationOverview, ReadyCount, RelatedSymptom, ScheduleOverview, StatusOverview,
    StatusProblem, StatusVerdict,
};

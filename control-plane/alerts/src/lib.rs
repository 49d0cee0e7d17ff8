//! Decides which alerts fire, and who is told what.
//!
//! `rules` finds the symptoms that a view shows now, and `sites` those that visitors see.
//! The `AlertLedger` turns those that last into alerts, takes their
//! text from the diagnosis once, and records which receivers know of each. What a receiver is owed is the difference
//! between that record and what fires, so there is no queue, and a new leader that reads the ledger goes on where the
//! last one stopped. A message may arrive twice, and is never lost while its alert fires.
//!
//! What a drain or reboot has announced (`planned_work`) starts no alert. An alert does not end while its problem
//! continues with another symptom (`successors`).
//!
//! People read the same symptoms with their current text (`open_alerts`), grouped by cause (`status`), or as
//! part of the diagnosis of an object (`why`).
//!
//! Messages about finished releases do have a queue (`release_feed`), because they report events instead of a state.
//!
//! Receivers are Secrets and silences are a ConfigMap (`settings`), so RBAC, backups and `apply` work on them as on
//! anything else. `monitoring/src/alerting.rs` has the clock and the network.

mod clocks;
mod coincidences;
mod disk_trend;
mod explanations;
mod ledger;
mod open_alerts;
mod planned_work;
mod receiver_health;
mod receiver_networks;
mod release_feed;
mod rules;
mod settings;
mod sites;
mod status;
mod successors;
#[cfg(test)]
mod tests;
mod why;

pub use clocks::clock_symptoms;
pub use copepod_problems::{
    ALERTS_NAMESPACE, Alert, AlertReceiver, AlertRule, AlertSeverity, AlertSilence, ControlPlaneOutage, DiskConsumer,
    DiskConsumerKind, LEDGER_CONFIG_MAP, MachineDisk, MachineDisks, ReadyCount, ReceiverFormat, StatusOverview,
    StatusVerdict, refused_nodes_key,
};
pub use disk_trend::{DiskForecast, DiskTrend};
pub use ledger::{AlertLedger, alert_as_finding, alert_for_reader_of_pods, repeats_diagnosis};
pub use open_alerts::{DIAGNOSES_MAX, OpenAlert};
pub use planned_work::PlannedWork;
pub use receiver_health::{alerts_reach_nobody, receiver_symptoms, recovery_probe};
pub use receiver_networks::{ReceiverNetworks, as_routed};
pub use release_feed::{DueNotice, ReleaseFeed};
pub use rules::{Symptom, certificate_symptoms, symptoms};
pub use settings::{namespace_of, receivers, silences};
pub use sites::{SiteWatch, is_site_alert};
pub use status::StatusQuestion;
pub use why::WhyQuestion;

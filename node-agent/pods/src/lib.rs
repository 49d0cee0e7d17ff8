//! The life of one pod as pure functions: what to do next, and which status to report.
//!
//! The input is the desired pod, what was observed of it on this machine, and the time. The output is a list of
//! actions, a status, and the time to look again. The agent carries the actions out, records the outcomes in
//! `ObservedPod`, and calls `next` again. This crate knows no runtime, clock or file, so every rule of a pod's life is
//! tested as a table.

pub mod action;
pub mod admission;
pub mod backoff;
mod clock_steps;
pub mod command_values;
mod container_checks;
pub mod downward_api;
pub mod env;
mod env_file;
pub mod next;
pub mod observed;
pub mod probe;
pub mod qos;
pub mod resize;
pub mod site_check;
pub mod spec;
pub mod status;
pub mod tasks;
pub mod termination;
#[cfg(test)]
mod tests;
mod time;

pub use action::{ActionKey, NextActions, PodAction, PodFailure};
pub use next::next;
pub use observed::{
    AttemptFailure, ContainerRun, ContainerTermination, ImageDownload, ObservedContainer, ObservedImage, ObservedPod,
    ObservedSandbox, RunResources, RunSetup, RunState, VolumeSetup,
};
pub use probe::{ProbeKind, ProbeRecord};
pub use qos::QosClass;
pub use spec::DesiredPod;
pub use status::{is_beginning, is_marked_node_lost, status};

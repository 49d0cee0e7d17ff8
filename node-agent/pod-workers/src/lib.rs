//! The life of a pod on this node: its admission, its worker, and everything that its containers get.

mod admission;
mod checkpoints;
mod compose;
mod configuration;
mod container;
mod container_metrics;
mod declared_volumes;
mod device_plugins;
mod etc_files;
mod former_writers;
mod host_ports;
mod launcher;
mod manager;
mod probe_metrics;
mod probes_and_hooks;
mod recovery;
mod rehearsal;
mod sandboxes;
mod security_context;
mod simulation;
mod start_limiter;
mod static_pods;
mod unconfirmed;
mod volumes;
mod worker;

pub use admission::NodeAdmission;
pub use checkpoints::PodCheckpoints;
pub use container::initial_oom_score;
pub use device_plugins::DeviceCheckpoint;
pub use launcher::ContainerLauncher;
pub use manager::PodWorkers;
pub use sandboxes::PodSandboxes;
pub use start_limiter::StartLimiter;
pub use static_pods::StaticPods;
pub use volumes::PodVolumes;
pub use worker::{PodEviction, PodView, WorkerHandle, WorkerParts};

//! Runs the pure loops: controllers, scheduler and autoscalers on the leader, and the same on a fork of the view for
//! `copepod plan` and `copepod why`.

pub mod api_services;
pub mod autoscaling;
pub mod controller_manager;
pub mod event_expiry;
pub mod image_prefetch;
pub mod lease;
mod panics;
pub mod plan;
pub mod rebalancing;
pub mod scheduling;

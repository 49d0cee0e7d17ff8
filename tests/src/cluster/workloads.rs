//! Pods and their controllers: how pods start, serve, scale, keep their data and end.

pub(crate) mod address_pools;
pub(crate) mod autoscaling;
pub(crate) mod compose;
mod compose_commands;
mod compose_copies;
mod compose_lifecycle;
mod compose_machine;
mod compose_sharing;
mod compose_tasks;
mod compose_writable_binds;
pub(crate) mod configuration;
mod consequences;
pub(crate) mod daemons;
mod django;
pub(crate) mod gateway;
pub(crate) mod local_class;
mod machine_ports;
mod one_off;
pub(crate) mod ordered_certificates;
pub(crate) mod pods;
pub(crate) mod releases;
mod secret_values;
mod stateful;
pub(crate) mod streams;
pub(crate) mod traffic;
pub(crate) mod volume_safety;
mod volumes;

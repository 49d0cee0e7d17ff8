//! Checks that many kinds share: fields, metadata, label selectors, webhook addresses and warnings.

pub(crate) mod addresses;
pub(crate) mod cel_rules;
pub(crate) mod embedded_resources;
pub(crate) mod field_checks;
pub(crate) mod label_selector;
pub(crate) mod load_balancer_status;
pub(crate) mod ratcheting;
pub(crate) mod replica_status;
pub(crate) mod resource_names;

pub(crate) mod object_meta;
pub(crate) mod warnings;
pub(crate) mod webhook_client_config;

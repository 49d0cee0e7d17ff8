//! Programs of users that extend the API: admission and conversion webhooks, and extension API servers.

pub(crate) mod aggregation;
pub(crate) mod conversion;
pub(crate) mod https_client;
pub mod own_requests;
pub(crate) mod own_write_reviews;
mod webhook_client;
pub(crate) mod webhooks;

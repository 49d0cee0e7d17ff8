//! Authentication, authorization by RBAC, impersonation, tokens and revocation.

pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod browsers;
pub(crate) mod impersonation;
pub(crate) mod object_access;
pub(crate) mod oidc;
pub(crate) mod open_streams;
pub(crate) mod revocations;
pub(crate) mod tokens;

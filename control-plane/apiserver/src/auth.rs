//! Authentication, authorization by RBAC, impersonation and tokens.

pub(crate) mod authentication;
pub(crate) mod authorization;
pub(crate) mod browsers;
pub(crate) mod impersonation;
pub(crate) mod tokens;

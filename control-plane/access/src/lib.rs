//! Authorization: role-based access control (RBAC) as a pure function of the cluster's state.
//!
//! An `AccessRequest` is the operation to authorize. `RbacIndex` holds all permissions that roles and bindings grant,
//! indexed by user and group. It is computed from a view, and updated only when one of the four RBAC collections has
//! changed, decoding only the changed objects. `escalation` prevents users from granting permissions that they do not
//! hold. `default_roles` has the roles of every cluster.

mod access_request;
pub mod default_roles;
pub mod escalation;
pub mod identities;
pub mod node_authorizer;
pub mod node_keys;
pub mod permissions;
mod pod_grants;
mod policy_rule;
pub mod previews;
mod rbac_index;
mod rbac_resources;
pub mod revocations;
mod subject;
#[cfg(test)]
mod tests;

pub use access_request::{AccessRequest, RequestAttributes};
pub use pod_grants::{GrantExposure, PodGrant};
pub use policy_rule::PolicyRule;
pub use rbac_index::{Decision, RbacIndex};
pub use rbac_resources::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};
pub use subject::{SERVICE_ACCOUNT_PREFIX, service_account_user};

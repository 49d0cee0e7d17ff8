//! Pools of addresses for Services of type LoadBalancer: the names that servers and agents share.

use crate::resource::Resource;

/// The group and the resource that a CustomResourceDefinition defines in every cluster.
pub const ADDRESS_POOLS: Resource = Resource::known("copepod.io", "addresspools");

/// The annotation of a service with an address from a pool: the node that announces the address. It is empty while no
/// node may.
pub const ANNOUNCED_BY: &str = "copepod.io/announced-by";

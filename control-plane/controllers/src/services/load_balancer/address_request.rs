//! What a service asks for in the way of addresses. Annotations of MetalLB count as well, since people come from there.

use std::net::IpAddr;

use copepod_api::{TypedObject, cidr::IpFamily, k8s_openapi::api::core::v1::Service};

use crate::services::endpointslice::families;

/// The AddressPool to take an address from.
const POOL: &str = "copepod.io/address-pool";

/// Its value where the pool should be named, for the addresses of nodes.
const NODES: &str = "nodes";

/// Services with the same value may have one address.
pub const SHARED: &str = "copepod.io/shared-address";

/// Prefixes of MetalLB's annotations, the older one first.
const METALLB: [&str; 2] = ["metallb.universe.tf/", "metallb.io/"];

#[derive(Debug, Default, PartialEq)]
pub struct AddressRequest {
    /// All of these and no others; empty if any address will do.
    pub addresses: Vec<IpAddr>,
    /// Those of the service, the primary one first.
    pub families: Vec<IpFamily>,
    pub pool: Option<String>,
    pub shared_by: Option<String>,
    /// Our own annotation names the pool, which says so even where there is none yet.
    pub names_pool: bool,
    /// What cannot be an address here.
    pub fault: Option<String>,
}

impl AddressRequest {
    pub fn of(service: &TypedObject<Service>) -> AddressRequest {
        let annotations = &service.meta().annotations;
        let foreign = |name: &str| METALLB.iter().find_map(|prefix| annotations.get(&format!("{prefix}{name}")));
        let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
        let asked = field.filter(|address| !address.is_empty()).or_else(|| foreign("loadBalancerIPs"));
        let families = service.spec.as_ref().map(families).unwrap_or_default();
        let mut request = AddressRequest {
            families: families.into_iter().filter_map(IpFamily::named).collect(),
            pool: annotations.get(POOL).or_else(|| foreign("address-pool")).map(str::to_owned),
            shared_by: annotations.get(SHARED).or_else(|| foreign("allow-shared-ip")).map(str::to_owned),
            names_pool: annotations.get(POOL).is_some(),
            ..AddressRequest::default()
        };
        for text in asked.iter().flat_map(|asked| asked.split(',')).map(str::trim) {
            match text.parse() {
                Ok(address) if request.allows(address) => request.addresses.push(address),
                Ok(address) => {
                    let family = IpFamily::of(address).name();
                    request.fault = Some(format!("requested address {address} needs {family} in spec.ipFamilies"));
                }
                Err(_) => request.fault = Some(format!("requested address {text:?} is not an IP address")),
            }
        }
        request
    }

    pub fn allows(&self, address: IpAddr) -> bool {
        self.families.contains(&IpFamily::of(address))
    }

    pub fn is_for_nodes(&self) -> bool {
        self.names_pool && self.pool.as_deref() == Some(NODES)
    }

    /// Whether only a pool can give what is asked for.
    pub fn needs_pool(&self) -> bool {
        self.pool.is_some() || !self.addresses.is_empty() || self.fault.is_some()
    }
}

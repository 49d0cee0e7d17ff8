//! The core group: `v1`.

mod allocate;
mod configmap;
mod endpoints;
pub(crate) mod event;
mod limitrange;
mod namespace;
mod node;
mod persistentvolume;
mod persistentvolumeclaim;
pub(crate) mod pod;
pub(crate) mod pod_validation;
mod podtemplate;
mod replicationcontroller;
mod resourcequota;
mod secret;
mod service;
mod service_addresses;
mod serviceaccount;

use crate::KindEntry;

pub(crate) use persistentvolumeclaim::spec as claim_spec;

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![
        configmap::entry(),
        endpoints::entry(),
        event::entry(),
        limitrange::entry(),
        namespace::entry(),
        node::entry(),
        persistentvolumeclaim::entry(),
        persistentvolume::entry(),
        pod::entry(),
        podtemplate::entry(),
        replicationcontroller::entry(),
        resourcequota::entry(),
        secret::entry(),
        serviceaccount::entry(),
        service::entry(),
    ]
}

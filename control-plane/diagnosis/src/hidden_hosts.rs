//! A Service whose pods have the address of a machine behind NAT, which other nodes cannot reach.

use std::net::IpAddr;

use copepod_api::{
    Key, Object,
    k8s_openapi::api::core::v1::Pod,
    node::mesh::{MESH_ANNOTATION, NodeMeshInfo, is_hidden_by_nat, tunnels_to_host},
    resource::NODES,
};
use copepod_problems::{Cause, Finding};
use copepod_store::View;

use crate::terms::in_own_terms;

fn mesh_info(node: &Object) -> Option<NodeMeshInfo> {
    node.meta.annotations.get(MESH_ANNOTATION).map(NodeMeshInfo::parse)
}

/// It tells nothing of other nodes but their number, so it is for whoever may read the pods.
pub fn explain(view: &View, service: &Object, pods: &[(&Object, Pod)]) -> Option<Finding> {
    pods.iter().find_map(|(object, pod)| {
        let node = pod.spec.as_ref().filter(|spec| spec.host_network == Some(true))?.node_name.as_deref()?;
        let address: IpAddr = pod.status.as_ref()?.pod_ip.as_deref()?.parse().ok()?;
        let host = mesh_info(view.object(&Key::new(NODES, "", node))?).filter(|host| host.behind_nat)?;
        let others = view.objects(&NODES, None).filter_map(|other| mesh_info(other));
        let n_cut_off =
            others.filter(|other| is_hidden_by_nat(other, &host) && !tunnels_to_host(other, (address, &host))).count();
        let setting = in_own_terms(object, "hostNetwork", "`network_mode: host`");
        let message = format!(
            "pod {} uses {setting} on node {node}, which is behind NAT: {n_cut_off} of the other nodes reach its \
             address {address} only if a private network or VPN leads there",
            object.key.name()
        );
        let cure = format!("if none does, remove {setting}, or set `encryption: always` on the node");
        (n_cut_off > 0).then(|| Finding::new(Cause::NotServed, service, message).cure(cure))
    })
}

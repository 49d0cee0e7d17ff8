//! Completes what an agent reports for the WireGuard mesh with what only the leader knows.

use std::{collections::BTreeSet, net::IpAddr};

use copepod_api::{
    Gate, Key, Object, Request, User,
    k8s_openapi::api::core::v1::Node,
    node::mesh::{ALL_PEERS, FALLBACKS_MAX, MESH_ANNOTATION, NodeMeshInfo},
    resource::NODES,
};
use copepod_store::View;
use serde_json::{Value, json};

/// Rewrites the annotation in the Node that an agent reports from the address `caller`. Fails if another node has its key.
pub fn complete(view: &View, name: &str, caller: Option<IpAddr>, reported: &mut Value) -> Result<(), String> {
    let stored_info = |node: &Object| node.meta.annotations.get(MESH_ANNOTATION).map(NodeMeshInfo::parse);
    let stored = view.object(&Key::new(NODES, "", name)).and_then(|node| stored_info(node));
    let address = reported["status"]["addresses"][0]["address"].as_str().and_then(|text| text.parse().ok());
    let mut info = match reported["metadata"]["annotations"][MESH_ANNOTATION].as_str() {
        Some(text) => NodeMeshInfo::parse(text),
        // An agent that has left the mesh, for example for a CNI plugin, has no key any more.
        None if stored.is_some() => NodeMeshInfo::default(),
        None => return Ok(()),
    };
    if !info.key.is_empty() && stored.as_ref().is_none_or(|stored| stored.key != info.key) {
        let has_key =
            |node: &Object| node.meta.annotations.get(MESH_ANNOTATION).is_some_and(|text| text.contains(&info.key));
        if let Some(owner) = view.objects(&NODES, None).find(|node| has_key(node)) {
            return Err(format!(
                "node {} has the same WireGuard key; delete that node if it is gone, or remove network/wireguard.key from \
                 this agent's data directory and restart the agent",
                owner.key.name()
            ));
        }
    }
    info.observe(address, caller);
    // They outlast a restart of the agent, but not its return to a version that would never end them.
    let kept = stored.as_ref().filter(|_| info.probe_mtu.is_some());
    info.fallbacks = kept.map(|stored| stored.fallbacks.clone()).unwrap_or_default();
    // The default is the same for all nodes of a cluster, so one that joins takes it from any other.
    let model = stored.clone().or_else(|| view.objects(&NODES, None).find_map(|node| stored_info(node)));
    info.filters_uplinks = model.is_none_or(|model| model.filters_uplinks);
    info.plain_peers = match &stored {
        Some(stored) => stored.plain_peers.clone(),
        None => (view.level() >= Gate::EncryptedSubnets.level()).then(BTreeSet::new),
    };
    info.upgraded = stored.is_some_and(|stored| stored.upgraded);
    if let Some(annotations) = reported.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.insert(MESH_ANNOTATION.to_owned(), info.to_annotation().into());
    }
    Ok(())
}

/// The request that replaces the fallbacks of a node; `None` if nothing changes.
pub fn set_fallbacks(view: &View, user: &User, name: &str, wanted: &[String]) -> Option<Request> {
    change(view, user, name, |info| info.fallbacks = known_peers(view, wanted))
}

/// The request that shrinks the plain peers of a node; `None` if nothing changes. A pair never returns to plain text.
pub fn set_plain_peers(view: &View, user: &User, name: &str, wanted: &[String]) -> Option<Request> {
    if view.level() < Gate::EncryptedSubnets.level() {
        return None;
    }

    change(view, user, name, |info| {
        let peers = known_peers(view, wanted);
        if peers.iter().all(|peer| info.has_plain_peer(peer)) {
            info.plain_peers = Some(peers);
        }
    })
}

/// Leaves out the names of no node.
fn known_peers(view: &View, names: &[String]) -> BTreeSet<String> {
    let is_peer = |peer: &&String| *peer == ALL_PEERS || view.object(&Key::new(NODES, "", peer.as_str())).is_some();
    names.iter().take(FALLBACKS_MAX).filter(is_peer).cloned().collect()
}

fn change(view: &View, user: &User, name: &str, edit: impl FnOnce(&mut NodeMeshInfo)) -> Option<Request> {
    let node = view.object(&Key::new(NODES, "", name))?;
    let stored = NodeMeshInfo::parse(node.meta.annotations.get(MESH_ANNOTATION)?);
    let mut changed = stored.clone();
    edit(&mut changed);
    if changed == stored {
        return None;
    }

    // A new session may write the annotation meanwhile.
    let annotations = json!({MESH_ANNOTATION: changed.to_annotation()});
    let metadata = json!({"resourceVersion": node.revision.0.to_string(), "annotations": annotations});
    Some(Request::merge::<Node>(user, "", name, json!({"metadata": metadata})))
}

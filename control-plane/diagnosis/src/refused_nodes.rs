//! Tells a node that an admission webhook locks out from a machine that is down.

use copepod_api::{Object, k8s_openapi::api::core::v1::ConfigMap};
use copepod_problems::{Cause, Finding, refused_nodes_key};
use copepod_store::View;

/// Returns the finding for a node that is not ready, if a webhook is the cause.
pub fn finding(view: &View, node: &Object) -> Option<Finding> {
    let configuration = refusing_configuration(view, node.key.name())?;
    let message =
        format!("not Ready: its agent reaches the servers, but a webhook of {configuration} refuses its writes");

    Some(Finding::new(Cause::NodeNotReady, node, message).cure(cure(view, node.key.name())?))
}

/// Returns what to do about a node that is not ready, if a webhook is the cause.
pub fn cure(view: &View, node: &str) -> Option<String> {
    let configuration = refusing_configuration(view, node)?;

    Some(format!(
        "make the webhook accept the writes of node {node}; if it was uninstalled, an administrator runs `copepod delete \
         {configuration}`"
    ))
}

fn refusing_configuration(view: &View, node: &str) -> Option<String> {
    let key = refused_nodes_key();
    let refused_nodes = view.get::<ConfigMap>(key.namespace(), key.name())?;

    refused_nodes.data.as_ref()?.get(node).cloned()
}

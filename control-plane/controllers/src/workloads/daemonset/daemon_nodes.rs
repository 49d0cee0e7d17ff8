//! The pods of a DaemonSet on each node.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{Object, resource, stops::STOPPED};

use super::{
    DaemonSetContext,
    node_eligibility::{NodeEligibility, NodeRequirements},
    pod,
};

pub struct DaemonNode<'a> {
    pub node: &'a str,
    pub fit: NodeEligibility,
    /// The set's pods that are on the node or meant for it, the oldest first.
    pub pods: Vec<&'a Arc<Object>>,
}

impl<'a> DaemonNode<'a> {
    pub fn staying(&self) -> impl Iterator<Item = &'a Arc<Object>> + '_ {
        self.pods.iter().copied().filter(|pod| !pod.meta.is_terminating())
    }
}

pub struct DaemonNodes<'a> {
    pub all: Vec<DaemonNode<'a>>,
    /// Pods that wait for a node that is gone. Those that were on one are deleted by the pod garbage collector.
    pub strays: Vec<&'a Arc<Object>>,
}

impl<'a> DaemonNodes<'a> {
    pub fn of(work: &DaemonSetContext<'a>, own: &'a [Arc<Object>]) -> DaemonNodes<'a> {
        let mut pods: BTreeMap<String, Vec<&Arc<Object>>> = BTreeMap::new();
        let mut strays = Vec::new();
        for pod in own {
            match pod::node_of(pod) {
                Some(node) => pods.entry(node).or_default().push(pod),
                None => strays.push(pod),
            }
        }
        let is_stopped = work.set.meta().annotations.contains_key(STOPPED);
        let rules = work.template().filter(|_| !is_stopped).map(NodeRequirements::of);
        let nodes = work.view.objects(&resource::NODES, None).map(|node| {
            let mut pods = pods.remove(node.key.name()).unwrap_or_default();
            pods.sort_by_key(|pod| (pod.meta.creation_timestamp, &pod.key));
            let fit = rules.as_ref().map_or(NodeEligibility::Ineligible, |rules| rules.fit(node));
            DaemonNode { node: node.key.name(), fit, pods }
        });
        let all = nodes.collect();
        strays.extend(pods.into_values().flatten());
        strays.retain(|pod| pod.node.is_none() && !pod.meta.is_terminating());
        DaemonNodes { all, strays }
    }

    pub fn wanted(&self) -> impl Iterator<Item = &DaemonNode<'a>> {
        self.all.iter().filter(|post| post.fit == NodeEligibility::ShouldRun)
    }
}

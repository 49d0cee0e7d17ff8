//! The workload: its controller, the scheduler, the agents that run its pod, and the pod's writes.

use copepod_api::{Key, resource::PODS, volume_copies::CopyClaim};
use serde_json::json;

use super::{FAULTS_END, VolumeWorld, WorldEvent};
use crate::volumes::{
    objects::{NODE_NAMES, SimVolume, common_node, new_pod, pod_key, pod_report},
    storage::WriteSet,
};

/// A pod whose process is running.
pub(super) struct SimPodRun {
    pub pod: Key,
    /// The ID of the copy that it has mounted of each volume.
    pub mounts: Vec<String>,
    pub is_stopping: bool,
}

impl VolumeWorld {
    pub(super) fn reconcile_pods(&mut self) {
        if self.leader.is_none() {
            return;
        }
        let pods = Vec::from_iter(self.store.view.objects(&PODS, None).cloned());
        if self.users.is_scaled_down {
            return pods.iter().for_each(|pod| self.store.terminate(pod));
        }

        if pods.iter().all(|pod| self.replaces_early && pod.meta.is_terminating()) {
            let key = pod_key(&format!("db-{}", self.next_id()));
            self.store.create(&key, new_pod(self.oracles.len()));
        }

        let Some(pending) = pods.iter().find(|pod| pod.node.is_none()) else { return };
        let volumes = SimVolume::all(&self.store.view);
        if let Some(node) = common_node(&volumes).filter(|node| self.is_reporting(*node))
            && volumes.iter().all(|volume| volume.state().volume.pod_hold("").is_none())
            && volumes.iter().all(|volume| volume.state().claim.adoption_hold("").is_none())
        {
            self.trace(format_args!("pod {} is bound to n{node}", pending.key.name()));
            self.store.merge(&pending.key, &json!({"spec": {"nodeName": NODE_NAMES[node]}}));
        }
    }

    /// Gives an agent the current state, and lets it act on that.
    pub(super) fn sync(&mut self, node: usize) {
        if !self.nodes[node].has_session {
            return;
        }
        let view = self.store.view.clone();
        let agent = &mut self.nodes[node];
        agent.journal = view.clone();
        if let Some(run) = &mut agent.run {
            // A restored state may have the pod from before it was bound. An agent only receives its own pods.
            run.is_stopping |=
                !view.pods_on(NODE_NAMES[node]).any(|pod| pod.key == run.pod && !pod.meta.is_terminating());
        }

        match &agent.run {
            Some(run) if run.is_stopping => self.schedule_once(10, 3000, WorldEvent::Exit(node)),
            Some(_) if agent.is_given_up => {
                // The operation may have been forgotten by a restored state. The node then serves the volumes again.
                let volumes = SimVolume::all(&view);
                agent.is_given_up = common_node(&volumes) != Some(node) || volumes.iter().any(SimVolume::is_held);
            }
            Some(_) => (),
            None => {
                agent.is_given_up = false;
                self.start_pod(node);
            }
        }

        let is_ready = !self.nodes[node].crashes_pods;
        for pod in view.pods_on(NODE_NAMES[node]) {
            let is_running = self.nodes[node].run.as_ref().is_some_and(|run| run.pod == pod.key);
            if !is_running && pod.meta.is_terminating() {
                self.store.remove(&pod.key);
            } else if is_running && !pod.facts().is_ready && (is_ready || pod.facts().restarts == 0) {
                self.store.merge(&pod.key, &pod_report(is_ready));
            }
        }
    }

    /// Starts a pod of the node's journal, if the agent admits it to its volumes.
    pub(super) fn start_pod(&mut self, node: usize) {
        let journal = self.nodes[node].journal.clone();
        let Some(pod) = journal.pods_on(NODE_NAMES[node]).find(|pod| !pod.meta.is_terminating()) else { return };
        let volumes = SimVolume::all(&journal);
        if common_node(&volumes) != Some(node) {
            return;
        }

        let mut mounts = Vec::new();
        for (index, volume) in volumes.iter().enumerate() {
            let Some(copy) = self.nodes[node].storage[index].admit(volume.state().volume.generation) else { return };
            if volume.is_held() || self.check_not_restoring(node, index).is_err() {
                return;
            }
            mounts.push(copy.id.clone());
        }

        for (storage, volume) in self.nodes[node].storage.iter_mut().zip(&volumes) {
            let claim = CopyClaim::of(&volume.claim);
            storage.stamp(volume.state().volume.generation, Some(claim)).expect("the copy was admitted");
        }
        self.trace(format_args!("pod {} starts on n{node}", pod.key.name()));
        self.nodes[node].run = Some(SimPodRun { pod: pod.key.clone(), mounts, is_stopping: false });
        self.write(node);
    }

    pub(super) fn exit_pod(&mut self, node: usize) {
        if self.nodes[node].run.as_ref().is_some_and(|run| run.is_stopping) {
            self.trace(format_args!("the pod on n{node} exits"));
            self.write(node);
            self.nodes[node].run = None;
            self.send(WorldEvent::Sync(node));
        }
    }

    pub(super) fn write_periodically(&mut self) {
        (0..NODE_NAMES.len()).for_each(|node| self.write(node));
        if self.now < FAULTS_END {
            self.schedule_once(500, 2500, WorldEvent::Write);
        }
    }

    /// Has the pod of a node acknowledge one write to each of its volumes.
    fn write(&mut self, node: usize) {
        let agent = &mut self.nodes[node];
        let Some(run) = agent.run.as_ref().filter(|_| self.n_writes < WriteSet::BITS) else { return };
        let write: WriteSet = 1 << self.n_writes;
        self.n_writes += 1;

        for (volume, id) in run.mounts.iter().enumerate() {
            // A user may delete the copy of a node that was given up while its pod is still stopping.
            if agent.is_given_up && self.users.deleted.contains(id) && agent.storage[volume].find(id).is_none() {
                continue;
            }
            agent.storage[volume].write(id, write);
            self.oracles[volume].acknowledge(write, self.store.now, agent.is_given_up);
        }
        if agent.is_given_up {
            self.report.outcomes.insert("write on a node that was given up".to_owned());
        }
    }
}

//! Stops a container, and reports how the process of a Compose service reacted to its stop signal.

use std::time::Duration;

use copepod_api::{
    compose::SERVICE_LABEL,
    events::{GRACE_PERIOD_EXCEEDED, STOP_SIGNAL_UNHANDLED},
};
use copepod_cluster_client::EventRecorder;
use copepod_interfaces::{PodRef, RuntimeBackend};
use copepod_pods::spec;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

/// The exit code of a process that SIGKILL has ended.
const KILLED_EXIT_CODE: i32 = 137;

pub struct ContainerStop<'a> {
    pub runtime: &'a dyn RuntimeBackend,
    pub events: &'a EventRecorder,
    pub pod: &'a Pod,
    pub pod_ref: &'a PodRef,
    pub name: &'a str,
    pub id: &'a str,
}

impl ContainerStop<'_> {
    /// Kills the container after `grace`, or after `unhandled_grace` if its process does not handle the stop signal.
    pub async fn run(&self, grace: Duration, unhandled_grace: Duration) -> Result<(), String> {
        let is_service = self.pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL));
        if !is_service || grace.is_zero() {
            return self.stop(grace).await;
        }

        // Many programs remove their handler when it has run, so this is observed before the signal.
        let part = spec::field_path(self.pod, self.name);
        if !self.runtime.handles_stop_signal(self.id).await {
            let message = format!("Container {} does not handle its stop signal", self.name);
            self.events.normal(self.pod_ref, Some(&part), STOP_SIGNAL_UNHANDLED, message);
            return self.stop(unhandled_grace).await;
        }

        let began = Instant::now();
        self.stop(grace).await?;
        if began.elapsed() >= grace && !self.has_exited_by_itself().await {
            let message = format!(
                "container {} was killed, because it had not exited {} s after its stop signal; if it needs more time, \
                 raise `stop_grace_period`",
                self.name,
                grace.as_secs()
            );
            self.events.warning(self.pod_ref, Some(&part), GRACE_PERIOD_EXCEEDED, message);
        }
        Ok(())
    }

    async fn stop(&self, grace: Duration) -> Result<(), String> {
        self.runtime.stop(self.id, grace).await.map_err(|error| error.0)
    }

    /// The container may already have been removed with its pod.
    async fn has_exited_by_itself(&self) -> bool {
        self.runtime.wait(self.id).await.is_ok_and(|exit| exit.code != KILLED_EXIT_CODE)
    }
}

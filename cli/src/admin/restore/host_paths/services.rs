//! Stops Compose services for the restore of their host paths, as `copepod stop` does, and starts them again.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use copepod_api::{
    Resource,
    backups::host_data::{HostData, SERVICE_KINDS},
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    hazards::HazardKind,
    json::{text, text_at},
    resource::JOBS,
    stops,
};
use copepod_archive::HostPathState;
use copepod_backup::ObjectSource;
use copepod_client::{
    consent::{Consent, ConsentMode},
    error::{CliError, CliResult, ErrorContext},
};
use serde_json::Value;

use crate::admin::{backup::cluster::RemoteCluster, restore::outcomes::first_error};

/// How long pods may take to exit. That of a Job is not stopped, and has to complete.
const EXIT_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The workloads that this command has stopped, as they are now.
#[derive(Default)]
pub(super) struct StoppedServices(Vec<(Resource, Value)>);

impl StoppedServices {
    /// `services` are namespaces, projects and names.
    pub fn stop(&mut self, cluster: &RemoteCluster, services: &BTreeSet<&[String; 3]>) -> CliResult {
        for namespace in BTreeSet::from_iter(services.iter().map(|[namespace, ..]| namespace.as_str())) {
            for resource in SERVICE_KINDS.into_iter().filter(|resource| *resource != JOBS) {
                for workload in cluster.objects(&resource, Some(namespace)).context("failed to list the services")? {
                    let labels = &workload["metadata"]["labels"];
                    let own =
                        [namespace, text(&labels[PROJECT_LABEL]), text(&labels[SERVICE_LABEL])].map(str::to_owned);
                    if !services.contains(&own) || stops::is_stopped(&workload) || workload["spec"]["suspend"] == true {
                        continue;
                    }

                    let stopped = patch(cluster, &resource, &workload, &stops::stop_patch(&workload))?;
                    eprintln!("stopped for the restore; if that is interrupted, run `{}`", start_command(&stopped));
                    self.0.push((resource.clone(), stopped));
                }
            }
        }
        Ok(())
    }

    pub fn start(&self, cluster: &RemoteCluster) -> CliResult {
        first_error(self.0.iter().map(|(resource, workload)| {
            patch(cluster, resource, workload, &stops::start_patch(workload, 0))?;
            eprintln!("{} started", reference(workload));
            Ok(())
        }))
    }

    pub fn print_left_stopped(&self) {
        for (_, workload) in &self.0 {
            let (name, command) = (reference(workload), start_command(workload));
            eprintln!("warning: {name} stays stopped, because the restore is incomplete; afterwards, run `{command}`");
        }
    }
}

pub(super) fn wait_until_unused(cluster: &RemoteCluster, target: &HostData) -> CliResult {
    let began = Instant::now();
    loop {
        let state = copepod_backup::inspect_host_path(cluster, target).context(target)?;
        let HostPathState::Files(files) = state else { return Ok(()) };
        let Some([namespace, _, service]) = files.users.first() else { return Ok(()) };
        if began.elapsed() > EXIT_TIMEOUT {
            return Err(CliError::new(format!("a pod of {namespace}/{service} still uses {target}"))
                .hint("nothing was restored; repeat the command when that pod has exited"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn patch(cluster: &RemoteCluster, resource: &Resource, workload: &Value, patch: &Value) -> CliResult<Value> {
    // The user has accepted the downtime, and the replicas that return have shared their files before.
    let consent = Consent::of(Vec::new(), ConsentMode::Refuse);
    consent.imply(&[HazardKind::Downtime, HazardKind::SecondWriter]);
    let client = cluster.client.with_consent(&consent);

    let namespace = Some(text_at(workload, "metadata.namespace"));
    let api = client.custom_api([&resource.group, "v1", "", &resource.plural], namespace);
    Ok(cluster.runtime.block_on(api.merge(text_at(workload, "metadata.name"), patch))??)
}

fn reference(workload: &Value) -> String {
    format!("{}/{}", text_at(workload, "kind").to_lowercase(), text_at(workload, "metadata.name"))
}

fn start_command(workload: &Value) -> String {
    format!("copepod start {} -n {}", reference(workload), text_at(workload, "metadata.namespace"))
}

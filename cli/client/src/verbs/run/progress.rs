//! Follows the pod of a Job that `copepod run` has created, from its start to its exit status.

use std::{io::Write, time::Duration};

use copepod_api::{pod::status, rollouts::verdict::PodDelay};
use k8s_openapi::api::{
    batch::v1::Job,
    core::v1::{ContainerStatus, Pod},
};
use kube_core::{params::ListParams, subresource::LogParams};
use serde_json::Value;

use crate::{
    cluster::workloads::{self, typed},
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    follow::{Wait, Watched},
    output::text,
};

/// A start that takes longer than this says what it waits for.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// How long a node gets to report the end of a container whose streams have ended.
const STATUS_MAX: Duration = Duration::from_secs(60);

pub struct JobProgress<'a> {
    pub client: &'a Client,
    pub namespace: &'a str,
    pub job: &'a str,
    pub container: &'a str,
}

pub struct StartedPod {
    pub pod: String,
    pub is_running: bool,
}

impl JobProgress<'_> {
    pub async fn until_started(&self, timeout: Duration) -> CliResult<StartedPod> {
        let selector = ListParams::default().labels(&format!("batch.kubernetes.io/job-name={}", self.job));
        let mut wait = Wait::new(self.client, format!("job/{}", self.job)).timeout(timeout);
        let mut job = Watched::object(self.client.api::<Job>(self.namespace), self.job);
        let mut pods = Watched::list(self.client.api::<Pod>(self.namespace), selector);
        loop {
            wait.next([&mut job, &mut pods]).await?;
            let job = job.get()?;
            if failure(job).is_some() {
                // The command may have run and failed, which the other watch has not reported yet.
                wait.read(&mut pods).await?;
            }

            let why = match pods.find() {
                Some(pod) => match self.start_of(&typed(pod)?)? {
                    Ok(started) => return Ok(started),
                    Err(why) => why,
                },
                None => wait.request(async |_| self.why_no_pod(job).await).await?,
            };
            if let Some(failure) = failure(job) {
                return Err(CliError::new(format!("the command did not start: {failure}")));
            }
            if wait.is_late() {
                return Err(CliError::new(format!("the command did not start in {} s: {why}", timeout.as_secs())));
            }
            if wait.elapsed() > SILENCE_MAX {
                wait.report(&why);
            }
        }
    }

    /// Waits until the command has started, and prints its Job. Returns this client's exit status.
    pub async fn detach(&self, timeout: Duration) -> CliResult<i32> {
        self.until_started(timeout).await?;

        let JobProgress { job, namespace, .. } = self;
        println!("job/{job}");
        eprintln!("follow it with `copepod logs -f job/{job} -n {namespace}`; deleting the Job stops it");
        Ok(0)
    }

    /// The inner error says what the pod waits for.
    fn start_of(&self, pod: &Pod) -> CliResult<Result<StartedPod, String>> {
        let name = pod.metadata.name.clone().unwrap_or_default();
        let own = self.own_status(pod);
        if let Some(end) = own.and_then(status::terminated).filter(|end| end.reason.as_deref() == Some("StartError")) {
            return Err(CliError::new(format!("the command did not start: {}", end.message.as_deref().unwrap_or(""))));
        }
        if let Some(own) = own.filter(|own| status::is_running(own) || status::terminated(own).is_some()) {
            return Ok(Ok(StartedPod { pod: name, is_running: status::is_running(own) }));
        }
        match PodDelay::of(pod) {
            Some(delay) if delay.needs_a_change() => Err(CliError::new(format!("pod {name} {delay}"))),
            Some(delay) => Ok(Err(format!("pod {name} {delay}"))),
            None => Ok(Err(format!("pod {name} is starting"))),
        }
    }

    /// A quota or a policy may refuse the pod, which only the events of the Job say.
    async fn why_no_pod(&self, job: &Value) -> CliResult<String> {
        let events = workloads::events_of(self.client, job).await?;
        Ok(match events.iter().rfind(|event| event["type"] == "Warning") {
            Some(event) => format!("job/{} has no pod: {}", self.job, text(&event["message"])),
            None => format!("job/{} has no pod yet", self.job),
        })
    }

    fn own_status<'p>(&self, pod: &'p Pod) -> Option<&'p ContainerStatus> {
        status::containers(pod).iter().find(|it| it.name == self.container)
    }

    /// Copies the log to standard output until the container ends.
    pub async fn print_log(&self, pod: &str) -> CliResult {
        let params = LogParams { follow: true, container: Some(self.container.to_owned()), ..LogParams::default() };
        let mut log = self.client.api::<Pod>(self.namespace).logs(pod, &params, &[]).await??;
        while let Some(bytes) = log.chunk().await {
            std::io::stdout().write_all(&bytes).context("standard output")?;
        }
        std::io::stdout().flush().context("standard output")
    }

    pub async fn exit_code(&self, pod: &str) -> CliResult<i32> {
        let mut wait = Wait::new(self.client, format!("pod {pod}")).timeout(STATUS_MAX);
        let mut watched = Watched::object(self.client.api::<Pod>(self.namespace), pod);
        while !wait.is_late() {
            wait.next([&mut watched]).await?;
            let Some(found) = watched.find() else { break };
            let found: Pod = typed(found)?;
            if found.metadata.deletion_timestamp.is_some() {
                break;
            }
            if let Some(end) = self.own_status(&found).and_then(status::terminated) {
                if end.reason.as_deref() == Some("OOMKilled") {
                    eprintln!("the command ran out of memory");
                }
                return Ok(end.exit_code);
            }
        }
        Err(CliError::new(format!(
            "the command's exit status is unknown: pod {pod} was stopped, or has not reported one"
        )))
    }
}

/// Why a Job has failed, if it has.
pub fn failure(job: &Value) -> Option<&str> {
    workloads::condition(job, "Failed").filter(|it| it["status"] == "True").map(|it| text(&it["message"]))
}

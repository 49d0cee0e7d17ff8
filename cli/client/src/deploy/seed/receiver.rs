//! The temporary pod through which files reach a PVC, and the requests to its node.

use std::{
    fs::File,
    io::{self, BufWriter, Read, Write},
    time::Duration,
};

use copepod_api::{
    compose::file_transfer::{FileReply, FileRequest, RECEIVE_COMMAND},
    json::{map_at, set_field},
    percent_encoding::encode,
    pod::status,
    rollouts::verdict::PodDelay,
};
use copepod_compose::ComposeSeed;
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube_core::params::DeleteParams;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::local::LocalEntry;
use crate::{
    cluster::workloads,
    connection::{
        Api, Client,
        streams::{
            remote_command::{QUEUE, RemoteCommand, StreamInput},
            tar_upload::{PART_BYTES, StdinWriter},
        },
    },
    error::{CliError, CliResult, ErrorContext, if_found},
    follow::{Wait, Watched},
    output::text,
};

/// A request, with the entry whose content follows it.
pub type OutgoingRequest = (FileRequest, Option<Box<LocalEntry>>);

pub struct ReceiverPod<'a> {
    client: &'a Client,
    pods: Api<'a>,
    config_maps: Api<'a>,
    timeout: Duration,
    /// The node of the first pod that had to run on the project's machine.
    machine: Option<String>,
    /// The manifest of the pod that was created, or null.
    manifest: Value,
    /// The user and the group that the service runs as.
    pub user: (u32, u32),
}

impl<'a> ReceiverPod<'a> {
    pub fn new(client: &'a Client, namespace: &str, timeout: Duration) -> ReceiverPod<'a> {
        ReceiverPod {
            client,
            pods: client.api::<Pod>(namespace),
            config_maps: client.api::<ConfigMap>(namespace),
            machine: None,
            timeout,
            manifest: Value::Null,
            user: (0, 0),
        }
    }

    /// Starts the pod, unless it already runs for another PVC of the service.
    pub async fn start(&mut self, seed: &ComposeSeed) -> CliResult {
        let manifest = &seed.pod;
        if self.manifest == *manifest {
            return Ok(());
        }
        self.remove().await?;
        self.manifest = manifest.clone();
        self.create(seed).await?;

        let name = text(&manifest["metadata"]["name"]);
        let mut wait = Wait::new(self.client, format!("pod {name}")).timeout(self.timeout);
        let mut watched = Watched::object(self.pods.clone(), name);
        loop {
            wait.next([&mut watched]).await?;
            let pod: Pod = workloads::typed(watched.get()?)?;
            if let Some(end) = status::containers(&pod).iter().find_map(status::terminated) {
                let [reason, message] = [&end.reason, &end.message].map(|text| text.as_deref().unwrap_or_default());
                return Err(CliError::new(format!("pod {name} has ended: {reason} {message}"))
                    .hint("if the image is missing sleep, specify another with `x-copepod: {seed_image: IMAGE}`"));
            }
            let Some(delay) = PodDelay::of(&pod) else {
                self.user = user_of(&pod).unwrap_or_default();
                if seed.machine_record.is_some() && self.machine.is_none() {
                    self.machine = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
                }
                return Ok(());
            };
            if delay.needs_a_change() || wait.is_late() {
                return Err(CliError::new(format!("pod {name} {delay}")));
            }
        }
    }

    /// Deletes the pod, and waits until its resources are free for the service.
    pub async fn remove(&self) -> CliResult {
        let Some(name) = self.manifest["metadata"]["name"].as_str() else { return Ok(()) };
        if if_found(self.pods.delete(name, &DeleteParams::default()).await?)?.is_none() {
            return Ok(());
        }

        let mut wait = Wait::new(self.client, format!("pod {name}")).timeout(self.timeout);
        let mut pod = Watched::object(self.pods.clone(), name);
        while !wait.is_late() {
            wait.next([&mut pod]).await?;
            if pod.find().is_none() {
                return Ok(());
            }
        }
        Err(CliError::new(format!("pod {name} does not terminate")))
    }

    /// Sends requests. `replies` also gets the replies that arrive before a failure.
    pub async fn exchange(
        &self,
        claim: &str,
        requests: Vec<OutgoingRequest>,
        replies: &mut Vec<FileReply>,
    ) -> CliResult {
        let n_requests = requests.len();
        if n_requests == 0 {
            return Ok(());
        }

        let remote = RemoteCommand::open(self.client, &self.exec_path(&[RECEIVE_COMMAND, claim])).await?;
        let (input, queued) = mpsc::channel(QUEUE);
        let writer = std::thread::spawn(move || {
            let written = write_requests(&requests, BufWriter::with_capacity(PART_BYTES, StdinWriter(input.clone())));
            let is_connected = input.blocking_send(StreamInput::end_of_stdin()).is_ok();
            // If the node has ended the transfer, its reply has the cause.
            if is_connected { written } else { Ok(()) }
        });

        let mut output = Vec::new();
        let code = self.client.while_running(remote.forward(queued, &mut output, io::sink())).await.flatten();
        *replies = serde_json::Deserializer::from_slice(&output).into_iter().map_while(Result::ok).collect();
        writer.join().map_err(|_| CliError::new("failed to read the files"))??;

        if let Some(FileReply::Failed(why)) = replies.last() {
            return Err(CliError::new(why));
        }
        if code? != 0 || replies.len() != n_requests {
            return Err(CliError::new("the node ended the transfer early"));
        }
        Ok(())
    }

    async fn create(&self, seed: &ComposeSeed) -> CliResult {
        // An interrupted apply may have left its pod behind.
        self.remove().await?;
        self.pods.create(&self.placed(seed).await?, false).await??;
        Ok(())
    }

    /// Returns the manifest of the pod, with a preference for the machine that its service is tied to. A new volume stays
    /// on the node of this pod.
    async fn placed(&self, seed: &ComposeSeed) -> CliResult<Value> {
        let mut pod = seed.pod.clone();
        let Some(name) = &seed.machine_record else { return Ok(pod) };
        let record = if_found(self.config_maps.get(name).await?)?.unwrap_or_default();

        let own = format!("{}.", text(&pod["spec"]["containers"][0]["name"]));
        let ties = map_at(&record, "data").filter(|(key, _)| !key.starts_with('_'));
        let recorded = ties.min_by_key(|(key, _)| !key.starts_with(&own)).map(|(_, node)| json!(node));
        if let Some(node) = recorded.or(self.machine.clone().map(Value::from)) {
            let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
            let field = ["spec", "affinity", "nodeAffinity", "preferredDuringSchedulingIgnoredDuringExecution"];
            set_field(&mut pod, field, json!([{"weight": 100, "preference": term}]));
        }
        Ok(pod)
    }

    fn exec_path(&self, command: &[&str]) -> String {
        let pod = self.pods.path(text(&self.manifest["metadata"]["name"]));
        let mut path = format!("{pod}/exec?stdin=true&stdout=true&stderr=true");
        path.extend(command.iter().map(|word| format!("&command={}", encode(word))));
        path
    }
}

/// Returns the user that the node has resolved. With a CRI runtime, only the requested user is known.
fn user_of(pod: &Pod) -> Option<(u32, u32)> {
    let (user, group) = match status::containers(pod).iter().find_map(|it| it.user.as_ref()?.linux.as_ref()) {
        Some(resolved) => (resolved.uid, resolved.gid),
        None => {
            let context = pod.spec.as_ref()?.containers.first()?.security_context.as_ref()?;
            (context.run_as_user?, context.run_as_group.unwrap_or_default())
        }
    };
    Some((user.try_into().ok()?, group.try_into().ok()?))
}

fn write_requests(requests: &[OutgoingRequest], mut output: impl Write) -> CliResult {
    const DOING: &str = "sending a request";
    for (request, entry) in requests {
        serde_json::to_writer(&mut output, request).context(DOING)?;
        output.write_all(b"\n").context(DOING)?;
        if let Some(entry) = entry {
            write_content(entry, &mut output).context(entry.source.display())?;
        }
    }
    output.flush().context(DOING)
}

fn write_content(entry: &LocalEntry, output: &mut impl Write) -> io::Result<()> {
    if let Some(content) = &entry.content {
        return output.write_all(content);
    }

    let file = File::open(&entry.source)?;
    if io::copy(&mut file.take(entry.size), output)? != entry.size {
        return Err(io::Error::other("the file changed while it was sent; stop the program that writes to it"));
    }
    Ok(())
}

//! A running cluster as backups and restores reach it, from a thread that may block.

use std::io::{self, Write};

use copepod_api::{Resource, percent_encoding::encode};
use copepod_archive::{TreeTotals, VolumeLink, VolumeOperation, size_for_people};
use copepod_backup::{BackupSource, ObjectSource, SavedImage, SavedVolume};
use copepod_client::{
    connection::{Client, streams::ChunkReader},
    deploy::image::upload::ImageUpload,
    error::{CliError, CliResult, refused},
};
use copepod_control_plane::{BackupError, BackupSummary, VOLUME_PROTOCOL, VolumeRequest};
use futures::{SinkExt, StreamExt, TryStreamExt, sink, stream};
use kube_core::params::ListParams;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio_tungstenite::tungstenite::Message;

pub struct RemoteCluster {
    pub client: Client,
    pub runtime: Handle,
}

impl RemoteCluster {
    pub fn new(client: &Client, runtime: Handle) -> RemoteCluster {
        RemoteCluster { client: client.clone(), runtime }
    }

    pub fn wait<T>(&self, request: impl Future<Output = CliResult<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(|error| io::Error::other(error.message))
    }

    /// Writes the backup of the state as it arrives, and verifies it on the way.
    pub fn copy_state(&self, out: &mut dyn Write) -> io::Result<BackupSummary> {
        let mut body = self.wait(async {
            self.client
                .stream("/copepod/v1/backup", "application/octet-stream")
                .await?
                .map_err(|status| refused(&status))
        })?;
        // Probes must go to the server that sends the stream.
        let sender = self.client.without_failover();
        let mut arriving = ChunkReader::new(|| {
            let chunk = self.runtime.block_on(sender.while_running(body.chunk())).map_err(stalled)?;
            out.write_all(chunk.as_deref().unwrap_or_default())?;
            Ok(chunk)
        });
        copepod_control_plane::check_backup(&mut arriving).map_err(|error| match error {
            BackupError::Io(error) => error,
            error => io::Error::other(format!("the state was received incomplete or damaged: {error}")),
        })
    }

    /// A link to the node of a volume, through the server that leads.
    pub fn open_volume(&self, request: &VolumeRequest) -> io::Result<VolumeLink> {
        self.open_link(request, "")
    }

    /// Opens the link on which a restore operation receives its data.
    pub fn open_upload(&self, request: &VolumeRequest, operation: &str) -> io::Result<VolumeLink> {
        self.open_link(request, &format!("&operation={}", encode(operation)))
    }

    fn open_link(&self, request: &VolumeRequest, parameters: &str) -> io::Result<VolumeLink> {
        let path = format!("/copepod/v1/volume?request={}{parameters}", encode(&serde_json::to_string(request)?));
        let socket = self.wait(async {
            self.client.websocket(&path, VOLUME_PROTOCOL).await?.map_err(|status| CliError::new(status.message()))
        })?;
        // Probes must go to the server that has the socket.
        let leader = self.client.without_failover();
        let (to_server, from_server) = socket.split();
        let from_server = from_server.filter_map(|message| async {
            match message {
                Ok(Message::Binary(data)) => Some(Ok(data)),
                Ok(_) => None,
                Err(error) => Some(Err(connection_lost(&error))),
            }
        });
        let from_server = stream::try_unfold((Box::pin(from_server), leader.clone()), |(mut from, leader)| async {
            let next = leader.while_running(from.try_next()).await.map_err(stalled)??;
            Ok(next.map(|data| (data, (from, leader))))
        });
        let to_server = to_server.sink_map_err(|error| connection_lost(&error));
        let to_server = sink::unfold((to_server, leader), |(mut to, leader), data| async {
            leader.while_running(to.send(Message::Binary(data))).await.map_err(stalled)??;
            Ok((to, leader))
        });
        Ok(VolumeLink::over_messages(self.runtime.clone(), from_server, to_server))
    }
}

impl ObjectSource for RemoteCluster {
    fn objects(&self, resource: &Resource, namespace: Option<&str>) -> io::Result<Vec<Value>> {
        let api = self.client.custom_api([&resource.group, "v1", "", &resource.plural], namespace);
        self.wait(async {
            match api.page(&ListParams::default().limit(1)).await? {
                Err(status) if status.code() == 404 => Ok(Vec::new()),
                _ => api.all().await,
            }
        })
    }
}

impl BackupSource for RemoteCluster {
    fn write_state(&self, out: &mut dyn Write) -> io::Result<String> {
        let summary = self.copy_state(out)?;
        eprintln!("state: {}", super::describe(&summary));
        Ok(summary.cluster)
    }

    fn open(&self, volume: &SavedVolume, operation: VolumeOperation) -> io::Result<VolumeLink> {
        self.open_volume(&VolumeRequest::of(volume, None, operation))
    }

    fn read_blob(&self, image: &SavedImage, digest: &str, offset: u64) -> io::Result<Vec<u8>> {
        let content = ImageUpload::of_object(&self.client, &image.namespace, &image.object);
        self.wait(async { Ok(content.read(&image.manifest, digest, offset).await??) })
    }

    fn has_finished(&self, volume: &SavedVolume) -> io::Result<()> {
        let (amount, new) = (SavedVolume::amount(&volume.totals), size_for_people(volume.n_new_bytes));
        match &volume.failure {
            Some(why) => eprintln!("{}: not saved: {why}", volume.label()),
            None => eprintln!("{}: {amount} from node {}, {new} stored", volume.label(), volume.node),
        }
        if let Some(data) = volume.host_data() {
            eprintln!("  {data}");
        }
        if volume.failure.is_none() {
            eprintln!("  {}", volume.totals.consistency());
        }
        print_notes(&volume.totals);
        Ok(())
    }
}

pub fn print_notes(totals: &TreeTotals) {
    for (texts, count) in [(&totals.losses, totals.n_losses), (&totals.notes, totals.n_notes)] {
        texts.iter().for_each(|text| eprintln!("  {text}"));
        if count > texts.len() as u64 {
            eprintln!("  and {} more", count - texts.len() as u64);
        }
    }
}

/// The leader passes on that a node has gone by closing the connection, and the TLS library's words for that mislead.
fn connection_lost(error: &impl std::fmt::Display) -> io::Error {
    tracing::debug!(%error, "a volume's connection has ended");
    io::Error::other("the connection to its node or to the leader was lost; try again when both are up")
}

fn stalled(error: CliError) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, error.message)
}

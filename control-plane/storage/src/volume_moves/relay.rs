//! Carries what one node sends of some volumes to another node.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use copepod_api::Status;
use copepod_archive::{
    CompanionVolume, DiskSpace, VolumeLink, VolumeOperation, VolumePlace, VolumeTransfer, malformed,
};
use copepod_forecast::{VolumeGroup, local_place};
use futures::{FutureExt, SinkExt, StreamExt, stream};
use tokio::runtime::Handle;

use super::VolumeMoves;

/// When a tunnel ends, the target may still say why.
const LAST_WORDS_MAX: Duration = Duration::from_secs(1);

pub(super) struct VolumeRelay<'a> {
    pub group: &'a VolumeGroup,
    pub to: &'a str,
    /// For the source and for the target.
    pub operations: [VolumeOperation; 2],
    /// How much room the target claims before it begins.
    pub size: Option<DiskSpace>,
    /// Counts what is carried.
    pub n_bytes: Arc<AtomicU64>,
}

impl VolumeRelay<'_> {
    /// A link that writes to the source and reads from the target. While it is read, the source's data flows. Reading
    /// fails once `cancelled` is ready.
    pub async fn connect(
        self,
        moves: &VolumeMoves,
        cancelled: impl Future<Output = io::Error> + Send + 'static,
    ) -> io::Result<VolumeLink> {
        let VolumeRelay { group, to, operations: [sending, receiving], size, n_bytes } = self;
        let mut volumes = group.volumes.iter().map(|(claim, volume)| {
            let place = VolumePlace::Local { handle: local_place(volume).unwrap_or_default().1.to_owned() };
            CompanionVolume { claim: claim.clone(), uid: String::new(), place }
        });
        let CompanionVolume { claim, place, .. } = volumes.next().ok_or_else(|| malformed("no volume is named"))?;
        let namespace = group.namespace.clone();
        let out = VolumeTransfer { namespace, claim, place, operation: sending, companions: volumes.collect(), size };
        let into = VolumeTransfer { operation: receiving, ..out.clone() };
        let refused = |status: Status| io::Error::other(status.message().to_owned());
        let (from_source, to_source) = moves.backups.open_tunnel(&group.node, out).await.map_err(refused)?;
        let (from_target, to_target) = moves.backups.open_tunnel(to, into).await.map_err(refused)?;
        let [source_lost, target_lost] = [group.node.as_str(), to].map(|node| {
            io::Error::new(io::ErrorKind::ConnectionAborted, format!("lost the connection to node {node}"))
        });
        let relay = async move {
            let (mut from_source, mut to_target) = (Box::pin(from_source), Box::pin(to_target));
            while let Some(Ok(data)) = from_source.next().await {
                n_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                if to_target.send(data).await.is_err() {
                    break;
                }
            }
            tokio::time::sleep(LAST_WORDS_MAX).await;
            Err::<Bytes, _>(source_lost)
        };
        let from_target = from_target.take_while(|data| std::future::ready(data.is_ok()));
        let failures = stream::select(stream::once(relay), stream::once(cancelled.map(Err)));
        let answers = stream::select(from_target.chain(stream::iter([Err(target_lost)])), failures);
        Ok(VolumeLink::over_messages(Handle::current(), answers, to_source))
    }
}

/// The target puts its name before what the source has said.
pub(super) fn first_words(why: &str, source: &str) -> io::Error {
    io::Error::other(why[why.find(&format!("node {source}: ")).unwrap_or(0)..].to_owned())
}

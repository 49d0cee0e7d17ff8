//! Carries what one node sends of some volumes to another node.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_archive::{CompanionVolume, DiskSpace, VolumeOperation, VolumePlace, VolumeTransfer};
use copepod_volume_operations::{OrderFailure, TransferRoute};
use futures::{SinkExt, StreamExt, stream};

use super::{connection::OrderConnection, control::OrderResult};
use crate::backups::ClusterBackups;

/// When a tunnel ends, the target may still say why.
const LAST_WORDS_MAX: Duration = Duration::from_secs(1);

pub(super) struct VolumeRelay<'a> {
    pub route: &'a TransferRoute,
    /// For the source and for the target.
    pub operations: [VolumeOperation; 2],
    /// How much room the target claims before it begins.
    pub size: Option<DiskSpace>,
    /// Counts what is carried.
    pub n_bytes: Arc<AtomicU64>,
}

impl VolumeRelay<'_> {
    /// Returns a connection that writes to the source and reads from the target. While it is read, the source's data flows.
    pub async fn connect(self, backups: &ClusterBackups) -> OrderResult<OrderConnection> {
        let VolumeRelay { route, operations: [sending, receiving], size, n_bytes } = self;
        let out = transfer_of(route, sending, size)?;
        let into = VolumeTransfer { operation: receiving, ..out.clone() };
        let mut source = OrderConnection::open(backups, &route.from, out).await?;
        let mut target = OrderConnection::open(backups, &route.to, into).await?;

        let source_lost = lost(&route.from);
        let relay = async move {
            while let Some(Ok(data)) = source.incoming.next().await {
                n_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
                if target.outgoing.send(data).await.is_err() {
                    break;
                }
            }
            tokio::time::sleep(LAST_WORDS_MAX).await;
            Err(source_lost)
        };

        let answers = target.incoming.take_while(|data| std::future::ready(data.is_ok()));
        let answers = answers.chain(stream::iter([Err(lost(&route.to))]));
        let incoming = stream::select(answers, stream::once(relay)).boxed();
        Ok(OrderConnection { incoming, outgoing: source.outgoing })
    }
}

/// Removes the name that the target puts before what the source has said.
pub(super) fn first_words(why: &str, source: &str) -> io::Error {
    io::Error::other(why[why.find(&format!("node {source}: ")).unwrap_or(0)..].to_owned())
}

fn transfer_of(
    route: &TransferRoute,
    operation: VolumeOperation,
    size: Option<DiskSpace>,
) -> OrderResult<VolumeTransfer> {
    let mut volumes = route.handles.iter().map(|(claim, handle)| CompanionVolume {
        claim: claim.clone(),
        uid: String::new(),
        place: VolumePlace::Local { handle: handle.clone() },
    });
    let Some(CompanionVolume { claim, place, .. }) = volumes.next() else {
        return Err(OrderFailure::Refused("no volume is named".to_owned()));
    };

    let namespace = route.namespace.clone();
    Ok(VolumeTransfer { namespace, claim, place, operation, companions: volumes.collect(), size })
}

fn lost(node: &str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, format!("lost the connection to node {node}"))
}

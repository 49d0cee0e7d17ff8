//! Sends one round from the node of some volumes to the node of their standbys.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_api::{
    Timestamp,
    standby::{StandbyFailure, StandbyMember, StandbyMessage, StandbyRound},
};
use copepod_archive::{
    ArchiveRecord, MirrorProgress, RoundRequest, VolumeLink, VolumeOperation, malformed, size_for_people,
};
use copepod_volume_operations::{RoundOutcome, TransferRoute};
use serde::Deserialize;

use super::{
    control::{OrderResult, on_thread},
    node_calls::NodeCalls,
    relay::{VolumeRelay, first_words},
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    nodes: &NodeCalls<'_>,
    route: TransferRoute,
    members: Vec<StandbyMember>,
    is_first: bool,
    is_last: bool,
) -> OrderResult<RoundOutcome> {
    let carried = Arc::new(AtomicU64::new(0));
    let operations = [VolumeOperation::StandbyOut, VolumeOperation::StandbyIn];
    let relay = VolumeRelay { route: &route, operations, size: None, n_bytes: carried.clone() };
    let mut link = relay.connect(nodes.backups).await?.into_link(nodes.control);

    let mut followed = pin!(on_thread("standby round", move || {
        let round = StandbyRound { now: Timestamp::now(), members, is_last };
        // If the source is gone, the reads say why.
        let _ = link.send_document(&RoundRequest { round, takes_ahead: is_first });

        let mut cost = RoundCost::default();
        let taken = follow(&mut link, &route.from, &mut cost);
        Ok((taken, cost))
    }));

    loop {
        let ended = tokio::time::timeout(PROGRESS_INTERVAL, &mut followed).await;
        let n_bytes = carried.load(Ordering::Relaxed);
        if let Ok(result) = ended {
            let (taken, RoundCost { pause, detour, has_captured }) = result?;
            return Ok(RoundOutcome { taken, pause, detour, has_captured, n_bytes });
        }
        nodes.control.report_progress(format!("{} sent", size_for_people(n_bytes)));
    }
}

/// What a round has cost the pods so far, however it ends.
#[derive(Default)]
struct RoundCost {
    pause: Duration,
    detour: Option<String>,
    has_captured: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum RoundDocument {
    Message(StandbyMessage),
    Progress(#[expect(dead_code, reason = "it only shows that the source is at work")] MirrorProgress),
}

/// Reads the target's answers, and returns the time that the standbys have in the end.
fn follow(link: &mut VolumeLink, source: &str, cost: &mut RoundCost) -> Result<Timestamp, StandbyFailure> {
    let mut taken = None;
    loop {
        match link.reader.read()? {
            ArchiveRecord::Checkpoint => (),
            ArchiveRecord::Document(json) => match serde_json::from_slice(&json).map_err(io::Error::from)? {
                RoundDocument::Message(StandbyMessage::Paused { millis, detour }) => {
                    cost.pause = cost.pause.saturating_add(Duration::from_millis(millis));
                    cost.detour = detour;
                }
                RoundDocument::Message(StandbyMessage::Captured(members)) => {
                    cost.has_captured = true;
                    taken = members.iter().map(|(_, marker)| marker.taken).min();
                }
                RoundDocument::Message(StandbyMessage::Failed(failure)) => return Err(failure),
                RoundDocument::Progress(_) => (),
            },
            ArchiveRecord::End => return Ok(taken.ok_or_else(|| malformed("the round has ended without a capture"))?),
            ArchiveRecord::Failed(why) => return Err(first_words(&why, source).into()),
            _ => return Err(malformed("a record is out of place").into()),
        }
    }
}

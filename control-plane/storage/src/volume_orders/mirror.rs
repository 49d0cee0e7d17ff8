//! Copies volumes to another node in passes (`archive/src/mirror.rs`).

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_archive::{
    ArchiveRecord, DiskSpace, MirrorProgress, VolumeLink, VolumeOperation, malformed, size_for_people,
};
use copepod_controllers::storage::claim_users;
use copepod_store::View;
use copepod_volume_operations::TransferRoute;

use super::{
    connection::link_failure,
    control::{OrderControl, OrderResult, on_thread},
    relay::{VolumeRelay, first_words},
};
use crate::backups::ClusterBackups;

/// After a pass this short, another one would not shorten the pods' absence by much.
const QUICK_PASS: Duration = Duration::from_millis(500);
const PASSES_MAX: usize = 5;

/// While a move waits for a budget or for pods, a pass this often keeps the copy close and the tunnels open.
const WAITING_PASS_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn run(
    backups: &ClusterBackups,
    route: TransferRoute,
    size: DiskSpace,
    control: &OrderControl,
) -> OrderResult<()> {
    let operations = [VolumeOperation::MoveOut, VolumeOperation::MoveIn];
    let relay = VolumeRelay { route: &route, operations, size: Some(size), n_bytes: Arc::default() };
    let link = relay.connect(backups).await?.into_link(control);

    let store = backups.store.clone();
    let mirror = Mirror { link, control: control.clone(), source: route.from.clone(), size, n_passes: 0 };
    on_thread("volume mirror", move || mirror.run(|| is_in_use(&store.view(), &route)).map_err(link_failure)).await
}

struct Mirror {
    link: VolumeLink,
    control: OrderControl,
    source: String,
    size: DiskSpace,
    n_passes: usize,
}

impl Mirror {
    fn run(mut self, is_in_use: impl Fn() -> bool) -> io::Result<()> {
        let mut previous = Duration::MAX;
        for _ in 0..PASSES_MAX {
            let began = Instant::now();
            self.pass(false)?;

            let took = began.elapsed();
            if took < QUICK_PASS || took > previous / 2 || !is_in_use() {
                break;
            }
            previous = took;
        }

        self.control.clone().wait_for_finish(WAITING_PASS_INTERVAL, || self.pass(false))?;
        self.pass(true)
    }

    /// Returns once the target has the pass on its disk.
    fn pass(&mut self, is_last: bool) -> io::Result<()> {
        self.n_passes += 1;
        let name = if is_last { "last pass".to_owned() } else { format!("pass {}", self.n_passes) };

        // If the source is gone, the reads below say why.
        let _ = self.link.send_document(&is_last);
        loop {
            match self.link.reader.read()? {
                ArchiveRecord::Document(json) => {
                    let MirrorProgress { n_seen, n_sent } = serde_json::from_slice(&json)?;
                    let [seen, total, sent] = [n_seen, self.size.n_bytes, n_sent].map(size_for_people);
                    self.control.report_progress(format!("{name}: {seen} of {total} compared, {sent} sent"));
                }
                ArchiveRecord::Checkpoint if !is_last => return Ok(()),
                ArchiveRecord::End if is_last => return Ok(()),
                ArchiveRecord::Failed(why) => return Err(first_words(&why, &self.source)),
                _ => return Err(malformed("a record is out of place")),
            }
        }
    }
}

fn is_in_use(view: &View, route: &TransferRoute) -> bool {
    let mut pods = route.handles.keys().flat_map(|claim| claim_users::pods_of(view, &route.namespace, claim));
    pods.any(|pod| pod.node.is_some())
}

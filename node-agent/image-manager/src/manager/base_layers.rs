//! Pulls the base layers of an image that a client is about to push, so that the client does not have to send them.
//!
//! The pull is that of a pod with the same Secrets: the same endpoints, logins, slots and rules for reusing content. A
//! wrong hint only wastes a download, because a pushed image names each layer by its uncompressed digest.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::pushed_images::{BaseImageHint, BasePullReport, VerifiedLayer};
use copepod_base::lock;
use copepod_images::ImageError;
use copepod_interfaces::{PulledLayerConsumer, pull_credentials};
use k8s_openapi::api::core::v1::Secret;
use tokio::sync::{Notify, mpsc};

use super::ImageManager;

/// How often the progress is reported. The client decides from it whether to keep waiting.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

impl ImageManager {
    /// Reports nothing before the image's manifest has arrived. The last report lists no pending layer. Dropping the
    /// future cancels the pull, and the namespace keeps the layers that are complete.
    pub async fn pull_base(
        &self,
        namespace: &str,
        hint: &BaseImageHint,
        secrets: &[Secret],
        reports: mpsc::Sender<BasePullReport>,
    ) -> Result<(), ImageError> {
        let name = namespace.to_owned();
        let inventory = self.pushed.with_blobs(move |blobs| blobs.inventory(&name)).await?;
        let (verified, mut to_keep) = mpsc::unbounded_channel();
        let state = Arc::new(BasePullState::default());
        let consumer = Arc::new(BaseLayerConsumer {
            wanted: hint.diff_ids.clone(),
            known: inventory.layers.into_iter().map(|layer| layer.diff_id).collect(),
            state: state.clone(),
            verified,
        });

        let credentials: Vec<_> = secrets.iter().flat_map(pull_credentials::parse).collect();
        let pull = async {
            let pulled = self.backend.pull_layers(namespace, &hint.image, &credentials, consumer).await;
            pulled.map_err(|error| ImageError::Registry(error.message))
        };
        let keep = async {
            while let Some(layer) = to_keep.recv().await {
                let name = namespace.to_owned();
                let kept = self.pushed.with_blobs(move |blobs| blobs.keep_layer(&name, &layer).map(|()| layer));
                state.note_stored(kept.await?);
            }
            Ok::<(), ImageError>(())
        };

        let report_regularly = async {
            loop {
                let _ = tokio::time::timeout(REPORT_INTERVAL, state.changed.notified()).await;
                self.report(&state, &reports).await;
            }
        };
        tokio::select! {
            done = async { tokio::try_join!(pull, keep) } => done.map(drop)?,
            () = report_regularly => (),
        }

        self.report(&state, &reports).await;
        Ok(())
    }

    async fn report(&self, state: &BasePullState, reports: &mpsc::Sender<BasePullReport>) {
        let Some(mut report) = lock(&state.report).clone() else { return };
        let pending = report.pending.clone();
        let arrived = self.pushed.with_blobs(move |blobs| blobs.received_bytes(&pending)).await.unwrap_or(0);

        report.received = report.stored.iter().map(|layer| layer.blob.size).fold(arrived, u64::saturating_add);
        let _ = reports.send(report).await;
    }
}

#[derive(Default)]
struct BasePullState {
    /// `None` until the layers are selected.
    report: Mutex<Option<BasePullReport>>,
    changed: Notify,
}

impl BasePullState {
    fn note_stored(&self, layer: VerifiedLayer) {
        let mut report = lock(&self.report);
        let report = report.get_or_insert_default();
        report.pending.retain(|pending| pending.diff_id != layer.diff_id);
        report.stored.push(layer);
        self.changed.notify_one();
    }
}

struct BaseLayerConsumer {
    wanted: Option<BTreeSet<String>>,
    /// The uncompressed digests of the layers that the namespace already has.
    known: BTreeSet<String>,
    state: Arc<BasePullState>,
    verified: mpsc::UnboundedSender<VerifiedLayer>,
}

impl PulledLayerConsumer for BaseLayerConsumer {
    fn select(&self, mut layers: Vec<VerifiedLayer>) -> Vec<VerifiedLayer> {
        let mut report = lock(&self.state.report);
        let report = report.get_or_insert_default();

        let mut seen = self.known.clone();
        seen.extend(report.stored.iter().map(|layer| layer.diff_id.clone()));
        layers.retain(|layer| self.wanted.as_ref().is_none_or(|wanted| wanted.contains(&layer.diff_id)));
        layers.retain(|layer| seen.insert(layer.diff_id.clone()));

        report.pending.clone_from(&layers);
        self.state.changed.notify_one();
        layers
    }

    fn accept(&self, layer: VerifiedLayer) {
        let _ = self.verified.send(layer);
    }
}

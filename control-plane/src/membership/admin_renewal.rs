//! Replaces this server's `admin.kubeconfig` when it has been revoked, so that root on a server is never locked out.

use std::{sync::Arc, time::Duration};

use copepod_api::Timestamp;
use copepod_apiserver::{REVOCATIONS, revocation_of};
use copepod_identity::BACKDATED_BY;
use copepod_store::ClusterStore;

use super::live_authority::LiveAuthority;

/// Certificates state their times in seconds, so a new one differs from a revoked one only after this time.
const RETRY: Duration = Duration::from_secs(1);

pub async fn run(store: Arc<dyn ClusterStore>, authority: Arc<LiveAuthority>) {
    loop {
        let known = authority.now();
        let view = store.view();
        let is_revoked = view.count(&REVOCATIONS) > 0
            && authority.administrator().is_some_and(|it| revocation_of(&view, &it).is_some());
        let revision = view.revision();
        drop(view);
        if !is_revoked {
            // Whether the events come or were compacted, the view is read again.
            let mut events = store.watch(Some(REVOCATIONS), revision);
            tokio::select! {
                _ = events.next() => (),
                () = authority.until_replaced(&known) => tokio::time::sleep(RETRY).await,
            }
            continue;
        }
        tokio::time::sleep(RETRY).await;
        // A backdated certificate would count as older than the revocation.
        match authority.write_kubeconfig(Timestamp::now() + BACKDATED_BY) {
            Ok(()) => tracing::info!("admin.kubeconfig was revoked; wrote a new one"),
            Err(error) => tracing::warn!(%error, "failed to replace the revoked admin.kubeconfig; retrying"),
        }
    }
}

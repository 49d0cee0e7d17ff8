//! Replaces this server's `admin.kubeconfig` when it has been revoked, so that root on a server is never locked out.

use std::{path::PathBuf, sync::Arc, time::Duration};

use copepod_api::Timestamp;
use copepod_apiserver::{REVOCATIONS, revocation_of};
use copepod_identity::{BACKDATED_BY, CertificateAuthority, user_of_kubeconfig};
use copepod_store::ClusterStore;

use super::{key_directory::write_private_file, server_identity::admin_kubeconfig};

/// Certificates state their times in seconds, so a new one differs from a revoked one only after this time.
const RETRY: Duration = Duration::from_secs(1);

/// `address` is the one that this server advertises.
pub async fn run(
    store: Arc<dyn ClusterStore>,
    data_dir: PathBuf,
    address: String,
    authority: Arc<CertificateAuthority>,
) {
    let file = data_dir.join("admin.kubeconfig");
    loop {
        let view = store.view();
        let is_revoked = view.count(&REVOCATIONS) > 0
            && std::fs::read_to_string(&file)
                .ok()
                .and_then(|text| user_of_kubeconfig(&text))
                .is_some_and(|it| revocation_of(&view, &it).is_some());
        let revision = view.revision();
        drop(view);
        if !is_revoked {
            // Whether the events come or were compacted, the view is read again.
            drop(store.watch(Some(REVOCATIONS), revision).next().await);
            continue;
        }
        tokio::time::sleep(RETRY).await;
        // A backdated certificate would count as older than the revocation.
        let renewed = admin_kubeconfig(&address, &authority, Timestamp::now() + BACKDATED_BY);
        match renewed.and_then(|text| write_private_file(&file, text.as_bytes())) {
            Ok(()) => tracing::info!("admin.kubeconfig was revoked; wrote a new one"),
            Err(error) => tracing::warn!(%error, "failed to replace the revoked admin.kubeconfig; retrying"),
        }
    }
}

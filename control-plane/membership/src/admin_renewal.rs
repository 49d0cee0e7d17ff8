//! Replaces this server's `admin.kubeconfig` when it has been revoked, or was written while the clock was ahead, so
//! that root on a server is never locked out.

use std::{sync::Arc, time::Duration};

use copepod_api::{Timestamp, time};
use copepod_apiserver::{REVOCATIONS, revocation_of};
use copepod_identity::BACKDATED_BY;
use copepod_store::ClusterStore;
use futures::future::BoxFuture;

use crate::{admin_kubeconfig::all_revocations, clocks, live_authority::LiveAuthority};

/// Certificates state their times in seconds, so a new one differs from a revoked one only after this time.
const RETRY: Duration = Duration::from_secs(1);

pub fn run(store: Arc<dyn ClusterStore>, authority: Arc<LiveAuthority>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            let known = authority.now();
            let view = store.view();
            let is_revoked = view.count(&REVOCATIONS) > 0
                && authority.administrator().is_some_and(|it| revocation_of(&view, &it).is_some());
            let revision = view.revision();
            drop(view);
            let is_early =
                authority.administrator_start().is_some_and(|start| time::is_future(start, Timestamp::now()));
            if !is_revoked && !is_early {
                // Whether the events come or were compacted, the view is read again.
                let mut events = store.watch(Some(REVOCATIONS), revision);
                tokio::select! {
                    _ = events.next() => (),
                    () = clocks::until_set() => (),
                    () = authority.until_replaced(&known) => tokio::time::sleep(RETRY).await,
                }
                continue;
            }
            tokio::time::sleep(RETRY).await;
            // A backdated certificate would count as older than the revocation.
            let now = Timestamp::now();
            match authority.write_kubeconfig_after(&all_revocations(&store.view()), now + BACKDATED_BY) {
                Ok(()) if is_revoked => tracing::info!("admin.kubeconfig was revoked; wrote a new one"),
                Ok(()) => tracing::info!("admin.kubeconfig was not valid yet by this clock; wrote a new one"),
                Err(error) => tracing::warn!(%error, "failed to replace admin.kubeconfig; retrying"),
            }
        }
    })
}

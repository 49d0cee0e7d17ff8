//! Ends streams and connections whose credential or permission has been withdrawn.
//!
//! Each has a check, which runs again when one of the resources changes that access depends on. Comparing their
//! snapshots on a timer costs the same however much is written, and bounds the work when roles change in bursts.

use std::{
    sync::{Arc, Mutex, Weak, atomic::Ordering},
    time::Duration,
};

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
};
use copepod_access::node_keys::NodeKeyStanding;
use copepod_api::{Resource, StatusResult, User};
use copepod_base::{lock, task};
use copepod_store::{ClusterStore, View};
use tokio::time::Instant;

use crate::{
    auth::revocations::{self, REVOCATIONS},
    connections::cut_off::CutOff,
    requests::{negotiation::Encoding, response},
};

/// A quarter of the second within which a revocation must act.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// For what changes too often to be followed, or outside the store: pods that tokens are bound to, expiry, OIDC issuers.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

type Check = Box<dyn Fn(&View) -> StatusResult<()> + Send>;

pub struct OpenStreams {
    store: Arc<dyn ClusterStore>,
    open: Mutex<Vec<(Weak<CutOff>, Check)>>,
}

impl OpenStreams {
    pub fn start(store: Arc<dyn ClusterStore>, resources: Vec<Resource>) -> Arc<OpenStreams> {
        let streams = Arc::new(OpenStreams { store, open: Mutex::default() });
        task::essential_until_done("stream revocation", follow(Arc::downgrade(&streams), resources));
        streams
    }

    /// Cuts the stream off as soon as `check` fails. Fails if it does so already.
    pub fn add(
        &self,
        stream: &Arc<CutOff>,
        check: impl Fn(&View) -> StatusResult<()> + Clone + Send + 'static,
    ) -> StatusResult<()> {
        let mut open = lock(&self.open);
        if open.len() == open.capacity() {
            open.retain(|(stream, _)| stream.strong_count() > 0);
            let n_open = open.len();
            open.reserve(n_open);
        }
        open.push((Arc::downgrade(stream), Box::new(check.clone())));
        drop(open);
        // A change before the push has not been checked against this stream.
        check(&self.store.view())
    }

    fn check_all(&self) {
        let mut open = std::mem::take(&mut *lock(&self.open));
        let view = self.store.view();
        open.retain(|(stream, check)| {
            let Some(stream) = stream.upgrade() else { return false };
            let Err(why) = check(&view) else { return true };
            tracing::info!(%why, "ending a stream whose access was withdrawn");
            stream.cut();
            false
        });
        lock(&self.open).append(&mut open);
    }
}

async fn follow(streams: Weak<OpenStreams>, resources: Vec<Resource>) {
    let mut checked_at = Instant::now();
    let mut was_isolated = false;
    let mut seen: Vec<_> = resources.iter().map(|resource| View::default().snapshot(resource)).collect();
    while let Some(streams) = streams.upgrade() {
        let is_isolated = streams.store.progress().is_isolated();
        let mut is_due = std::mem::replace(&mut was_isolated, is_isolated) != is_isolated;
        let view = streams.store.view();
        for (resource, seen) in resources.iter().zip(&mut seen) {
            let snapshot = view.snapshot(resource);
            is_due |= !snapshot.ptr_eq(seen);
            *seen = snapshot;
        }
        drop(view);
        if (is_due || checked_at.elapsed() >= CHECK_INTERVAL) && !lock(&streams.open).is_empty() {
            checked_at = Instant::now();
            let _ = task::blocking("stream revocation check", move || streams.check_all()).await;
        } else {
            drop(streams);
        }
        copepod_base::next_beat(LOOK_INTERVAL).await;
    }
}

/// The service for nodes refuses such a session itself, in a way that makes the agent stop its pods.
fn is_session_of_former_node(view: &View, user: &User, request: &Request) -> bool {
    request.uri().path() == "/copepod.nodes.v1.Nodes/Session"
        && matches!(
            revocations::node_key_standing(view, user),
            Some((_, NodeKeyStanding::Removed | NodeKeyStanding::Replaced))
        )
}

/// Refuses revoked certificates on routes that take the user from the connection (those for machines), and closes a
/// connection that has used them when its certificate is revoked.
pub fn deny_revoked_certificates(routes: Router, store: Arc<dyn ClusterStore>) -> Router {
    let connections = OpenStreams::start(store, vec![REVOCATIONS]);
    routes.route_layer(middleware::from_fn(move |request: Request, next: Next| {
        let checked = match (request.extensions().get::<User>(), request.extensions().get::<Arc<CutOff>>()) {
            (Some(user), _) if is_session_of_former_node(&connections.store.view(), user, &request) => Ok(()),
            (Some(user), Some(connection)) if !connection.is_watched.swap(true, Ordering::Relaxed) => {
                let user = Arc::new(user.clone());
                connections.add(connection, move |view: &View| revocations::check_connection(view, &user))
            }
            (Some(user), _) => revocations::check_connection(&connections.store.view(), user),
            (None, _) => Ok(()),
        };
        async move {
            match checked {
                Ok(()) => next.run(request).await,
                Err(status) => response::from_status(&status, Encoding::Json),
            }
        }
    }))
}

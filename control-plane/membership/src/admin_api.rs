//! The routes for administrators about servers: their status, changes of the members, and tokens for new servers.

mod relay;
mod servers;
mod tokens;

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    routing::{get, post},
};
use copepod_replica::Replica;
use tokio_util::task::TaskTracker;

use crate::live_authority::LiveAuthority;

struct MembersApi {
    /// Of this server.
    name: String,
    replica: Replica,
    authority: Arc<LiveAuthority>,
    relays: TaskTracker,
}

type MembersApiState = State<Arc<MembersApi>>;

/// Returns the routes. `relays` tracks the connections that they relay to other servers.
pub fn router(replica: Replica, authority: Arc<LiveAuthority>, relays: TaskTracker) -> Router {
    let name = authority.server.name.clone();
    Router::new()
        .route("/copepod/v1/server", get(servers::server_status))
        .route("/copepod/v1/servers/{name}/relay", get(relay::open))
        .route("/copepod/v1/servers/{name}/remove", post(servers::remove))
        .route("/copepod/v1/servers/{name}/transfer", post(servers::transfer))
        .route("/copepod/v1/tokens/seal", post(tokens::seal))
        .with_state(Arc::new(MembersApi { name, replica, authority, relays }))
}

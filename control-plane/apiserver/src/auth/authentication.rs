//! Authentication: which user a request comes from.
//!
//! The user comes from the connection's client certificate (`connections::serve`) or from a bearer token. A server of
//! the cluster may name the user whose request it forwards. A user with the right to do so may impersonate another
//! (`impersonation`).

use std::sync::Arc;

use axum::extract::Request;
use copepod_api::{Status, StatusResult, User};
use copepod_identity::SERVERS_GROUP;
use copepod_store::ClusterStore;
use http::{HeaderMap, header::AUTHORIZATION};

use crate::{
    auth::{
        authorization::Authorizer,
        browsers, impersonation,
        tokens::{self, AccountKeysCache},
    },
    connections::unauthenticated::UnauthenticatedRequest,
    requests::users::{ANONYMOUS, anonymous, read_user_headers},
};

/// The user as far as the connection alone identifies it.
struct ConnectionIdentity {
    user: User,
    /// Set while the client of the connection is not authenticated.
    unauthenticated_request: Option<Arc<UnauthenticatedRequest>>,
    /// Whether a page may use this identity.
    origin: StatusResult<()>,
}

fn connection_identity(request: &Request) -> ConnectionIdentity {
    let known = request.extensions();
    let user = known.get::<User>().cloned().unwrap_or_else(anonymous);
    let unauthenticated_request = known.get::<Arc<UnauthenticatedRequest>>().cloned();
    ConnectionIdentity { user, unauthenticated_request, origin: browsers::check_origin(request) }
}

/// The user that a request is handled as, after tokens, forwarding and impersonation.
pub fn authenticate(
    store: &dyn ClusterStore,
    keys: &AccountKeysCache,
    authorizer: &Authorizer,
    request: &Request,
) -> impl Future<Output = StatusResult<User>> {
    // Not an `async fn`: it would keep the request, whose body threads cannot share.
    resolve_user(store, keys, authorizer, connection_identity(request), request.headers())
}

async fn resolve_user(
    store: &dyn ClusterStore,
    keys: &AccountKeysCache,
    authorizer: &Authorizer,
    caller: ConnectionIdentity,
    headers: &HeaderMap,
) -> StatusResult<User> {
    let ConnectionIdentity { user: mut caller, unauthenticated_request, origin } = caller;
    if &*caller.name != ANONYMOUS && !caller.is_in(SERVERS_GROUP) {
        origin?;
    } else if &*caller.name == ANONYMOUS
        && let Some(token) = bearer(headers)
    {
        let identity = Box::pin(tokens::authenticate(store, keys, token, &[])).await;
        caller = identity.map_err(|_| Status::unauthorized())?.user;
        if let Some(unauthenticated_request) = unauthenticated_request {
            unauthenticated_request.mark_authenticated();
        }
    }
    if caller.is_in(SERVERS_GROUP)
        && let Some(user) = read_user_headers(headers)?
    {
        return Ok(user);
    }
    impersonation::impersonated_user(authorizer, caller, headers)
}

/// The token that a request bears.
fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim()).filter(|token| !token.is_empty())
}

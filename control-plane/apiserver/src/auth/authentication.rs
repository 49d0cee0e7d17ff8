//! Authentication: which user a request comes from.
//!
//! The user comes from the connection's client certificate (`connections::serve`) or from a bearer token. A server of
//! the cluster may name the user whose request it forwards. A user with the right to do so may impersonate another
//! (`impersonation`).

use std::sync::Arc;

use axum::extract::Request;
use copepod_api::{Status, StatusResult, Timestamp, User};
use copepod_identity::{MASTERS_GROUP, SERVERS_GROUP};
use copepod_store::{ClusterStore, View};
use http::{HeaderMap, header::AUTHORIZATION};

use crate::{
    auth::{
        authorization::Authorizer,
        browsers, impersonation, revocations,
        tokens::{self, TokenKeys},
    },
    connections::unauthenticated::UnauthenticatedRequest,
    requests::users::{ANONYMOUS, anonymous, is_identity_header, read_user_headers},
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
    keys: TokenKeys<'_>,
    authorizer: &Authorizer,
    request: &Request,
) -> impl Future<Output = StatusResult<User>> {
    // Not an `async fn`: it would keep the request, whose body threads cannot share.
    resolve_user(store, keys, authorizer, connection_identity(request), request.headers())
}

async fn resolve_user(
    store: &dyn ClusterStore,
    keys: TokenKeys<'_>,
    authorizer: &Authorizer,
    caller: ConnectionIdentity,
    headers: &HeaderMap,
) -> StatusResult<User> {
    // Before any wait: the authorizer's view does not catch up with the server.
    let is_isolated = store.progress().is_isolated();
    let ConnectionIdentity { user: mut caller, unauthenticated_request, origin } = caller;
    if &*caller.name != ANONYMOUS && !caller.is_in(SERVERS_GROUP) {
        origin?;
    } else if &*caller.name == ANONYMOUS
        && let Some(token) = bearer(headers)
    {
        caller = Box::pin(tokens::authenticate(store, keys, token)).await?;
        if let Some(unauthenticated_request) = unauthenticated_request {
            unauthenticated_request.mark_authenticated();
        }
    }
    crate::audit::note_user(&caller);
    acting_user(authorizer, is_isolated, caller, headers)
}

/// The user in whose name an authenticated caller acts. Neither may be revoked.
fn acting_user(authorizer: &Authorizer, is_isolated: bool, caller: User, headers: &HeaderMap) -> StatusResult<User> {
    revocations::check(authorizer.view(), &caller)?;
    let user = if caller.is_in(SERVERS_GROUP)
        && let Some(user) = read_user_headers(headers)?
    {
        check_isolation(is_isolated, &user)?;
        user
    } else {
        check_isolation(is_isolated, &caller)?;
        impersonation::impersonated_user(authorizer, caller, headers)?
    };
    revocations::check(authorizer.view(), &user).map(|()| user)
}

/// An isolated server may have missed a revocation, so it refuses people, whomever they impersonate. Workloads go on
/// without a quorum, and administrators have to repair it.
fn check_isolation(is_isolated: bool, caller: &User) -> StatusResult<()> {
    if !is_isolated || caller.name.starts_with("system:") || caller.is_in(MASTERS_GROUP) {
        return Ok(());
    }
    Err(Status::unavailable(
        "this server is not in contact with a leader, so it cannot tell whether your access was revoked",
    ))
}

/// The credentials of a request that has been authenticated, kept to check them again.
pub struct PresentedCredentials {
    connection: User,
    headers: HeaderMap,
    verified_at: Timestamp,
}

impl PresentedCredentials {
    pub fn of(request: &Request) -> PresentedCredentials {
        let headers = request.headers().iter().filter(|(name, _)| is_identity_header(name));
        PresentedCredentials {
            connection: request.extensions().get::<User>().cloned().unwrap_or_else(anonymous),
            headers: headers.map(|(name, value)| (name.clone(), value.clone())).collect(),
            verified_at: Timestamp::now(),
        }
    }

    /// The user that the request is handled as in this view.
    pub fn user(
        &self,
        store: &dyn ClusterStore,
        view: &View,
        keys: TokenKeys<'_>,
        authorizer: &Authorizer,
    ) -> StatusResult<User> {
        let caller = match bearer(&self.headers).filter(|_| &*self.connection.name == ANONYMOUS) {
            Some(token) => {
                let identity = tokens::authenticate_at(view, keys, token, &[], Some(self.verified_at));
                identity.map_err(|error| Status::new(401, "Unauthorized", error.into_text()))?.user
            }
            None => self.connection.clone(),
        };
        acting_user(authorizer, store.progress().is_isolated(), caller, &self.headers)
    }
}

/// The token that a request bears.
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim()).filter(|token| !token.is_empty())
}

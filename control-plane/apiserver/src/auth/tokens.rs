//! Bearer tokens: those of service accounts, and bootstrap tokens.

mod bootstrap;
pub(crate) mod service_account;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use axum::response::Response;
use copepod_api::{Key, Object, Status, StatusResult, Timestamp, User, resource::SECRETS};
use copepod_identity::AccountKeys;
use copepod_store::{ClusterStore, View};
use serde_json::{Value, json};

use crate::requests::response;

/// The signing keys of service account tokens, read at first use and again when their Secret changes.
#[derive(Default)]
pub struct AccountKeysCache {
    known: ArcSwapOption<CachedKeys>,
}

struct CachedKeys {
    secret: Arc<Object>,
    keys: Arc<AccountKeys>,
}

impl AccountKeysCache {
    pub fn at(&self, view: &View) -> StatusResult<Arc<AccountKeys>> {
        let key = Key::new(SECRETS, AccountKeys::NAMESPACE, AccountKeys::SECRET);
        let secret = view.object(&key).ok_or_else(|| {
            Status::unavailable("the cluster has no token signing keys yet; they are created once a leader is elected")
        })?;
        if let Some(known) = &*self.known.load()
            && Arc::ptr_eq(&known.secret, secret)
        {
            return Ok(known.keys.clone());
        }
        let value: Value = serde_json::from_slice(&secret.bytes()).map_err(Status::internal)?;
        let keys = Arc::new(AccountKeys::read(&value).map_err(Status::internal)?);
        self.known.store(Some(Arc::new(CachedKeys { secret: secret.clone(), keys: keys.clone() })));
        Ok(keys)
    }
}

/// The issuer and the address of its keys, for programs that verify tokens themselves (OpenID Connect Discovery).
pub fn openid_configuration(view: &View) -> Response {
    let issuer = service_account::issuer(view);
    let document = json!({
        "issuer": issuer,
        "jwks_uri": format!("{issuer}/openid/v1/jwks"),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": ["ES256"],
    });
    response::typed(200, "application/json", document.to_string())
}

pub fn jwks(view: &View, keys: &AccountKeysCache) -> StatusResult<Response> {
    let keys = keys.at(view)?.public();
    Ok(response::typed(200, "application/jwk-set+json", keys.to_string()))
}

/// The user that a token authenticates, and the requested audiences that it is valid for.
#[derive(Debug)]
pub struct Identity {
    pub user: User,
    pub audiences: Vec<String>,
}

/// Authenticates a token. `audiences`: whom it may be meant for; if empty, this API.
pub async fn authenticate(
    store: &dyn ClusterStore,
    keys: &AccountKeysCache,
    token: &str,
    audiences: &[String],
) -> Result<Identity, String> {
    let known = authenticate_at(&store.view(), keys, token, audiences);
    let Err(BearerTokenError::Unknown(_)) = known else { return known.map_err(BearerTokenError::into_text) };
    // A token may be newer than this server's view. Only tokens that could be valid are worth asking the leader.
    let view = store.linearizable_view().await.map_err(|status| status.message().to_owned())?;
    authenticate_at(&view, keys, token, audiences).map_err(BearerTokenError::into_text)
}

/// Why a token is not accepted.
#[derive(Debug)]
pub enum BearerTokenError {
    /// The token would be valid if an object that it depends on existed.
    Unknown(String),
    Bad(String),
}

impl BearerTokenError {
    pub fn into_text(self) -> String {
        match self {
            BearerTokenError::Unknown(text) | BearerTokenError::Bad(text) => text,
        }
    }
}

/// Authenticates a token by one view.
pub fn authenticate_at(
    view: &View,
    keys: &AccountKeysCache,
    token: &str,
    audiences: &[String],
) -> Result<Identity, BearerTokenError> {
    let now = Timestamp::now();
    if let Some((id, secret)) = bootstrap::parse(token) {
        return bootstrap::validate(view, id, secret, now);
    }
    let keys = keys.at(view).map_err(|status| BearerTokenError::Bad(status.message().to_owned()))?;
    let claims = keys.verify(token).ok_or_else(|| {
        let why = "invalid bearer token".to_owned();
        // The signing key may be newer than this view, for instance right after a rotation.
        if service_account::has_own_issuer(view, token) && !keys.has_signed(token) {
            BearerTokenError::Unknown(why)
        } else {
            BearerTokenError::Bad(why)
        }
    })?;
    service_account::validate(view, &claims, token, audiences, now)
}

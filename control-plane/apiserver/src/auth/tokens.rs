//! Bearer tokens: those of Users, OIDC issuers and service accounts, and bootstrap tokens.

mod bootstrap;
pub(crate) mod service_account;
pub(crate) mod user;

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use axum::response::Response;
use copepod_api::{Key, Object, Status, StatusResult, Timestamp, User, resource::SECRETS};
use copepod_identity::{AccountKeys, Jwt, UserToken};
use copepod_store::{ClusterStore, View};
use serde_json::{Value, json};

use crate::{auth::oidc::OidcIssuers, requests::response};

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
pub fn openid_configuration(view: &View, keys: &AccountKeysCache) -> StatusResult<Response> {
    let keys = keys.at(view)?;
    let issuer = service_account::issuer(view, &keys);
    let document = json!({
        "issuer": issuer,
        "jwks_uri": format!("{}/openid/v1/jwks", issuer.trim_end_matches('/')),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": keys.algorithms(),
    });
    Ok(response::typed(200, "application/json", document.to_string()))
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

/// What verifies signed tokens.
#[derive(Clone, Copy)]
pub struct TokenKeys<'a> {
    pub accounts: &'a AccountKeysCache,
    pub oidc: &'a OidcIssuers,
}

/// Authenticates a token that is presented to this API.
pub async fn authenticate(store: &dyn ClusterStore, keys: TokenKeys<'_>, token: &str) -> StatusResult<User> {
    let verified_at = verify_if_oidc(keys, token).await.map_err(|why| Status::new(401, "Unauthorized", why))?;
    let mut known = authenticate_at(&store.view(), keys, token, &[], verified_at);
    // A token may be newer than this server's view. Only tokens that could be valid are worth asking the leader.
    if let Err(BearerTokenError::Unknown(_)) = known
        && let Ok(view) = store.linearizable_view().await
    {
        known = authenticate_at(&view, keys, token, &[], None);
    }
    known.map(|identity| identity.user).map_err(|error| {
        match verified_at.is_some() || UserToken::parse(token).is_some() {
            // People are told what to do about it.
            true => Status::new(401, "Unauthorized", error.into_text()),
            false => Status::unauthorized(),
        }
    })
}

/// Verifies the signature of a token from an OIDC issuer, which may take a call to it. Returns the time, or
/// `None` for other tokens.
pub async fn verify_if_oidc(keys: TokenKeys<'_>, token: &str) -> Result<Option<Timestamp>, String> {
    let Some((issuer, token)) = keys.oidc.of(token) else { return Ok(None) };
    issuer.verify(&token).await.map(|()| Some(Timestamp::now()))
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

/// Authenticates a token by one view. `audiences`: whom it may be meant for; if empty, this API.
///
/// With `verified_at`, the signature was verified at that time, and a signed token may have expired since: a shell must
/// not end because its token lasts five minutes. A token from an OIDC issuer is accepted only in this way.
pub fn authenticate_at(
    view: &View,
    keys: TokenKeys<'_>,
    token: &str,
    audiences: &[String],
    verified_at: Option<Timestamp>,
) -> Result<Identity, BearerTokenError> {
    let now = verified_at.unwrap_or_else(Timestamp::now);
    if let Some((id, secret)) = bootstrap::parse(token) {
        return bootstrap::validate(view, id, secret, now);
    }
    let for_api = |user: User| match service_account::api_audience(view) {
        api if audiences.is_empty() || audiences.contains(&api) => Ok(Identity { user, audiences: vec![api] }),
        _ => Err(BearerTokenError::Bad("the token is not valid for any of the audiences".to_owned())),
    };
    if let Some(token) = UserToken::parse(token) {
        return for_api(user::validate(view, &token)?);
    }
    if let Some((issuer, token)) = verified_at.and_then(|_| keys.oidc.of(token)) {
        return for_api(issuer.user(&token, now).map_err(BearerTokenError::Bad)?);
    }
    let keys = keys.accounts.at(view).map_err(|status| BearerTokenError::Bad(status.message().to_owned()))?;
    let claims = match verified_at {
        Some(_) if keys.has_signed(token) => Jwt::parse(token).map(|token| token.claims),
        _ => keys.verify(token),
    };
    let claims = claims.ok_or_else(|| {
        let why = "invalid bearer token".to_owned();
        // The signing key may be newer than this view, for instance right after a rotation.
        if service_account::has_own_issuer(view, &keys, token) && !keys.has_signed(token) {
            BearerTokenError::Unknown(why)
        } else {
            BearerTokenError::Bad(why)
        }
    })?;
    service_account::validate(view, &keys, &claims, token, audiences, now)
}

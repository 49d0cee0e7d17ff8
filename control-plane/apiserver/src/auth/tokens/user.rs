//! The tokens of Users. A User holds their hashes, and its groups apply from the next request on.

use std::sync::Arc;

use copepod_access::identities::{self, USER_TOKEN_PREFIX};
use copepod_api::{Key, Timestamp, User};
use copepod_identity::{CREDENTIAL_ID, UserToken};
use copepod_store::View;
use serde_json::Value;

use super::BearerTokenError;

pub use copepod_access::identities::USERS;

/// The User of a valid token or invitation, and the entry of that credential in it.
pub fn find<'a>(view: &'a View, token: &UserToken) -> Option<(&'a Value, &'a Value)> {
    stored(view, token).filter(|(user, credential)| !has_expired(&user["spec"]) && !has_expired(credential))
}

/// Like `find`, whether or not the User or the credential has expired.
fn stored<'a>(view: &'a View, token: &UserToken) -> Option<(&'a Value, &'a Value)> {
    let user = view.object(&Key::new(USERS, "", token.user.as_str())).filter(|user| !user.meta.is_terminating())?;
    let credential = &user.value()["spec"]["credentials"][token.id()];
    // The time that it takes to compare hashes says nothing about a secret.
    (credential["hash"] == token.hash()).then(|| (user.value(), credential))
}

fn has_expired(holder: &Value) -> bool {
    identities::has_expired(holder, Timestamp::now())
}

fn refusal(view: &View, token: &UserToken) -> BearerTokenError {
    let name = token.user.as_str();
    BearerTokenError::Unknown(match stored(view, token) {
        Some((user, _)) if has_expired(&user["spec"]) => {
            format!(
                "the access of {name} has expired; an administrator can extend it with `copepod user add {name} --until 720h`"
            )
        }
        _ => "the token has expired or was removed; ask for a new invitation".to_owned(),
    })
}

pub fn validate(view: &View, token: &UserToken) -> Result<User, BearerTokenError> {
    if token.is_invitation {
        return Err(BearerTokenError::Bad("this is an invitation; exchange it with `copepod login`".to_owned()));
    }
    let (user, _) = find(view, token).ok_or_else(|| refusal(view, token))?;
    Ok(User {
        name: token.user.as_str().into(),
        uid: user["metadata"]["uid"].as_str().map(Into::into),
        groups: identities::groups_of(&user["spec"]),
        extra: Arc::new([(CREDENTIAL_ID.into(), vec![format!("{USER_TOKEN_PREFIX}{}", token.id()).into()])].into()),
    })
}

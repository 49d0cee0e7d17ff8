//! Bootstrap tokens: `abcdef.0123456789abcdef`, stored as Secrets in kube-system that expire.

use copepod_api::{Key, Timestamp, User, resource::SECRETS};
use copepod_store::View;
use k8s_openapi::api::core::v1::Secret;
use subtle::ConstantTimeEq;

use super::{BearerTokenError, Identity};
use crate::requests::users::AUTHENTICATED;

const NAMESPACE: &str = "kube-system";
const TYPE: &str = "bootstrap.kubernetes.io/token";
const GROUP: &str = "system:bootstrappers";

const ID_LENGTH: usize = 6;
const SECRET_LENGTH: usize = 16;

/// The id and the secret, if the token has this form.
pub fn parse(token: &str) -> Option<(&str, &str)> {
    let (id, secret) = token.split_once('.')?;
    let is = |part: &str, length: usize| {
        part.len() == length && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    (is(id, ID_LENGTH) && is(secret, SECRET_LENGTH)).then_some((id, secret))
}

pub fn validate(view: &View, id: &str, secret: &str, now: Timestamp) -> Result<Identity, BearerTokenError> {
    let invalid = || BearerTokenError::Unknown("invalid bearer token".to_owned());
    let kept = view.object(&Key::new(SECRETS, NAMESPACE, format!("bootstrap-token-{id}"))).ok_or_else(invalid)?;
    let is_terminating = kept.meta.is_terminating();
    let kept: Secret = serde_json::from_slice(&kept.bytes()).map_err(|_| invalid())?;
    let field = |name: &str| {
        let bytes = &kept.data.as_ref()?.get(name)?.0;
        std::str::from_utf8(bytes).ok()
    };
    let is_good = kept.type_.as_deref() == Some(TYPE)
        && !is_terminating
        && field("token-id") == Some(id)
        && field("token-secret").is_some_and(|own| own.as_bytes().ct_eq(secret.as_bytes()).into())
        && field("usage-bootstrap-authentication") == Some("true")
        && field("expiration").is_none_or(|at| at.parse::<Timestamp>().is_ok_and(|at| now < at));
    if !is_good {
        return Err(invalid());
    }
    let mut groups = vec![GROUP.into()];
    for group in field("auth-extra-groups").unwrap_or_default().split(',').filter(|group| !group.is_empty()) {
        // With any other group, whoever may write Secrets could make a token an administrator's.
        if !group.starts_with("system:bootstrappers:") {
            return Err(invalid());
        }
        groups.push(group.into());
    }
    groups.push(AUTHENTICATED.into());
    let user = User { name: format!("system:bootstrap:{id}").into(), groups: groups.into(), ..User::default() };
    Ok(Identity { user, audiences: Vec::new() })
}

//! SelfSubjectReview and TokenReview.

use copepod_api::{Status, StatusResult};
use k8s_openapi::api::authentication::v1::TokenReviewSpec;
use serde_json::{Value, json};

use super::{ReviewContext, read};
use crate::auth::{
    revocations,
    tokens::{self, BearerTokenError},
};

pub const TOKEN_REVIEW: &str = "TokenReview";

pub fn self_subject_review(context: &ReviewContext<'_>, _: &Value) -> StatusResult<Value> {
    Ok(json!({"userInfo": context.user.info()}))
}

pub fn token_review(context: &ReviewContext<'_>, sent: &Value) -> StatusResult<Value> {
    let spec: TokenReviewSpec = read(sent, TOKEN_REVIEW)?;
    let token = &spec.token;
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }
    let (view, audiences) = (context.view, spec.audiences.unwrap_or_default());
    let verified_at = context.verified_at.clone().map_err(BearerTokenError::Bad);
    Ok(match verified_at.and_then(|at| tokens::authenticate_at(view, context.keys, token, &audiences, at)) {
        Ok(identity) if revocations::check(view, &identity.user).is_err() => {
            json!({"user": {}, "error": "the user has been revoked"})
        }
        Ok(identity) => json!({
            "authenticated": true, "user": identity.user.info(), "audiences": identity.audiences,
        }),
        Err(refusal) => json!({"user": {}, "error": refusal.into_text()}),
    })
}

//! What admission webhooks answer to the cluster's own writes.
//!
//! A user sees the refusal of her own write. Controllers, the scheduler and agents only retry, so the answers to their
//! writes go to an observer, which raises an alert.

use copepod_api::{Key, RefusalCause, Status, User, json::text_at};
use copepod_registry::{AdmissionCall, AdmissionResult};

/// The parts of a server that write under a name which `User::is_part_of_cluster` does not cover.
const OTHER_OWN_USERS: [&str; 2] = ["system:bootstrap", "system:leader"];

/// The answer of one webhook to one of the cluster's own writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnWriteReview {
    pub configuration: Key,
    pub webhook: String,
    pub write: OwnWrite,
    pub verdict: WebhookVerdict,
}

/// A write, in the terms of an `AdmissionRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OwnWrite {
    pub user: String,
    /// `CREATE`, `UPDATE` or `DELETE`.
    pub operation: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebhookVerdict {
    Allowed,
    /// The webhook has denied the write, with this message.
    Denied(String),
    /// The write was refused because the webhook gave no usable answer, for this reason.
    Failed(String),
}

/// Returns the reviews of one round of calls. `refusal` is the decision that followed, if it refused the write.
pub(super) fn of_round(calls: Vec<ReviewedCall>, refusal: Option<&Status>) -> Vec<OwnWriteReview> {
    // Only the registry finds out that a patch cannot be applied.
    let has_failed_call = calls.iter().any(|call| matches!(call.review.verdict, WebhookVerdict::Failed(_)));
    let bad_patch =
        refusal.filter(|status| !has_failed_call && status.refusal_cause() == Some(RefusalCause::WebhookFailed));

    let reviews = calls.into_iter().map(|ReviewedCall { review, has_patch }| match bad_patch {
        Some(status) if has_patch => {
            OwnWriteReview { verdict: WebhookVerdict::Failed(status.message().to_owned()), ..review }
        }
        _ => review,
    });
    reviews.collect()
}

/// A call that was answered, and whose write is not decided yet.
pub(super) struct ReviewedCall {
    review: OwnWriteReview,
    has_patch: bool,
}

impl ReviewedCall {
    /// Returns `None` unless the call is about a real write of the cluster itself.
    pub fn of(call: &AdmissionCall, answer: &AdmissionResult) -> Option<ReviewedCall> {
        let request = &call.request;
        let user = User { name: text_at(request, "userInfo.username").into(), ..User::default() };
        let is_own = user.is_part_of_cluster() || OTHER_OWN_USERS.contains(&&*user.name);
        if !is_own || request["dryRun"] == true {
            return None;
        }

        let verdict = match answer {
            Ok(response) if !response.allowed => {
                let message = response.status.as_ref().map_or("", |status| text_at(status, "message"));
                WebhookVerdict::Denied(message.to_owned())
            }
            Err(why) if !call.may_fail => WebhookVerdict::Failed(why.clone()),
            _ => WebhookVerdict::Allowed,
        };
        let write = OwnWrite {
            user: user.name.to_string(),
            operation: text_at(request, "operation").to_owned(),
            resource: text_at(request, "resource.resource").to_owned(),
            subresource: text_at(request, "subResource").to_owned(),
            namespace: text_at(request, "namespace").to_owned(),
            name: text_at(request, "name").to_owned(),
        };

        let review =
            OwnWriteReview { configuration: call.configuration.clone(), webhook: call.webhook.clone(), write, verdict };
        Some(ReviewedCall { review, has_patch: answer.as_ref().is_ok_and(|response| response.patch.is_some()) })
    }
}

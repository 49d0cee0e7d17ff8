//! Admission webhooks: their order, and the effects of their responses.

use std::sync::Arc;

use copepod_api::{Key, Object, RefusalCause, Resource, Status, StatusResult, patch};
use copepod_store::View;
use serde::Deserialize;
use serde_json::Value;

use super::{
    GROUP,
    attributes::AdmissionAttributes,
    expressions::{self, MatchConditions},
    matching::{MatchConstraints, MatchedVersion},
};
use crate::{
    json::{at, list_at, text_at},
    request_object::normalize,
    webhook_calls::{AdmissionCall, AdmissionResponse, AdmissionResult, awaiting_webhooks},
    write_txn::WriteTxn,
};

const MUTATING: Resource = Resource::known(GROUP, "mutatingwebhookconfigurations");
const VALIDATING: Resource = Resource::known(GROUP, "validatingwebhookconfigurations");

pub const CONFIGURATIONS: [Resource; 2] = [MUTATING, VALIDATING];

/// The default timeout of a call, in seconds.
const TIMEOUT: i64 = 10;

pub struct AdmissionWebhook {
    configuration: Key,
    name: String,
    /// Identifies the webhook: its configuration and its name.
    place: String,
    client: Value,
    constraints: MatchConstraints,
    conditions: MatchConditions,
    /// Whether the write goes on if the webhook cannot be reached (`failurePolicy: Ignore`).
    may_fail: bool,
    /// Whether it is called again if others changed the object after it (`reinvocationPolicy`).
    is_reinvoked: bool,
    /// Whether it is called at a URL and may have side effects. A rehearsal skips it, because it may serve production.
    acts_outside: bool,
    timeout_seconds: u8,
    review_version: String,
}

/// The webhooks of all configurations, by the names of these; within one in its order.
fn all_webhooks(view: &View, resource: &Resource) -> Option<Arc<Vec<Arc<AdmissionWebhook>>>> {
    view.derived(resource, |configurations| {
        configurations
            .filter_map(|configuration| configuration.derived(read_configuration))
            .flat_map(|own| (*own).clone())
            .collect()
    })
}

fn read_configuration(configuration: &Object) -> Vec<Arc<AdmissionWebhook>> {
    let value = configuration.to_value();
    let webhooks = list_at(&value, "webhooks").iter();
    webhooks.map(|webhook| Arc::new(AdmissionWebhook::of(&configuration.key, webhook))).collect()
}

impl AdmissionWebhook {
    fn of(configuration: &Key, value: &Value) -> AdmissionWebhook {
        let name = text_at(value, "name");
        let is_known = |version: &&Value| *version == "v1" || *version == "v1beta1";
        let version = list_at(value, "admissionReviewVersions").iter().find(is_known).and_then(Value::as_str);
        AdmissionWebhook {
            configuration: configuration.clone(),
            name: name.to_owned(),
            place: format!("{configuration} {name}"),
            client: at(value, "clientConfig").clone(),
            constraints: MatchConstraints::of(value, "rules"),
            conditions: MatchConditions::of(value, &expressions::declared()),
            may_fail: text_at(value, "failurePolicy") == "Ignore",
            is_reinvoked: text_at(value, "reinvocationPolicy") == "IfNeeded",
            acts_outside: at(value, "clientConfig.url").is_string() && text_at(value, "sideEffects") != "None",
            timeout_seconds: at(value, "timeoutSeconds").as_i64().unwrap_or(TIMEOUT).clamp(1, 30) as u8,
            review_version: version.unwrap_or("v1").to_owned(),
        }
    }

    /// The version in which the webhook wants to see the object; `None` if it does not apply to the write.
    fn matching_version(
        &self,
        txn: &mut WriteTxn<'_>,
        attributes: &AdmissionAttributes<'_>,
        object: &Value,
    ) -> StatusResult<Option<MatchedVersion>> {
        if self.acts_outside && txn.view.is_rehearsal() {
            return Ok(None);
        }

        let Some(found) = self.constraints.find(txn, attributes, object, false) else { return Ok(None) };
        if self.conditions.is_empty() {
            return Ok(Some(found));
        }
        let holds = attributes.costly_step(&self.place, object).run(txn, |txn| {
            let variables = expressions::variables(txn, attributes, found.entry(attributes), object)?;
            match self.conditions.hold(&variables, &txn.allowance) {
                Ok(holds) => Ok(holds.then_some(Value::Null)),
                Err(_) if self.may_fail => Ok(None),
                Err(why) => Err(Status::forbidden(&attributes.entry.kind.resource(), attributes.name(object), why)),
            }
        })?;
        Ok(holds.map(|_| found))
    }

    fn question(
        &self,
        txn: &WriteTxn<'_>,
        attributes: &AdmissionAttributes<'_>,
        found: &MatchedVersion,
        object: &Value,
    ) -> StatusResult<AdmissionCall> {
        let request = attributes.review(txn, found.entry(attributes), object)?;
        let mut question =
            AdmissionCall::new(self.configuration.clone(), self.name.clone(), self.client.clone(), request);
        question.may_fail = self.may_fail;
        question.timeout_seconds = self.timeout_seconds;
        question.review_version = self.review_version.clone();
        Ok(question)
    }

    /// The response if it allows the write; `None` if there is none and the webhook may fail; otherwise the error.
    fn judged(&self, txn: &mut WriteTxn<'_>, answer: &AdmissionResult) -> StatusResult<Option<AdmissionResponse>> {
        match answer {
            Ok(response) => {
                response.warnings.iter().for_each(|warning| txn.warn(warning.as_str()));
                if response.allowed { Ok(Some(response.clone())) } else { Err(refusal(&self.name, response)) }
            }
            Err(_) if self.may_fail => Ok(None),
            Err(why) => Err(Status::internal(format!("failed calling webhook {:?}: {why}", self.name))
                .caused_by(RefusalCause::WebhookFailed)),
        }
    }
}

/// Calls the mutating webhooks one after the other. Those that ask for reinvocation are called once more if others
/// changed the object after them. Returns whether anything changed.
pub fn mutate(txn: &mut WriteTxn<'_>, attributes: &AdmissionAttributes<'_>, object: &mut Value) -> StatusResult<bool> {
    let Some(webhooks) = all_webhooks(&txn.view, &MUTATING) else { return Ok(false) };
    let mut has_changed = false;
    let mut again = vec![false; webhooks.len()];
    for (place, webhook) in webhooks.iter().enumerate() {
        let Some(found) = webhook.matching_version(txn, attributes, object)? else { continue };
        if call_mutating(txn, attributes, webhook, &found, object)? {
            has_changed = true;
            for (earlier, is_due) in webhooks[..place].iter().zip(&mut again) {
                *is_due |= earlier.is_reinvoked && earlier.matching_version(txn, attributes, object)?.is_some();
            }
        }
    }
    for (webhook, _) in webhooks.iter().zip(again).filter(|(_, again)| *again) {
        if let Some(found) = webhook.matching_version(txn, attributes, object)? {
            call_mutating(txn, attributes, webhook, &found, object)?;
        }
    }
    Ok(has_changed)
}

/// Calls one webhook. Returns whether it changed the object.
fn call_mutating(
    txn: &mut WriteTxn<'_>,
    attributes: &AdmissionAttributes<'_>,
    webhook: &AdmissionWebhook,
    found: &MatchedVersion,
    object: &mut Value,
) -> StatusResult<bool> {
    let mut question = webhook.question(txn, attributes, found, object)?;
    question.may_change = true;
    let Some(answer) = txn.answers.answer_to(&question).cloned() else {
        txn.pending.borrow_mut().ask(question);
        return Err(awaiting_webhooks());
    };
    let Some(AdmissionResponse { patch: Some(patch), .. }) = webhook.judged(txn, &answer)? else { return Ok(false) };
    if object.is_null() {
        return Ok(false);
    }
    let entry = found.entry(attributes);
    let seen = attributes.seen_by(txn, entry, object)?;
    let changed = patch::json(&seen, &patch).map_err(|why| {
        let why = format!("failed to apply the patch of admission webhook {:?}: {why}", webhook.name);
        Status::internal(why).caused_by(RefusalCause::WebhookFailed)
    })?;
    let mut new = match found {
        MatchedVersion::Other(entry) if attributes.is_of_kind() => txn.converted(entry, &changed, attributes.entry)?,
        _ => changed,
    };
    if attributes.is_of_kind() {
        attributes.entry.schema().keep_stored_form(&mut new, object);
        normalize(attributes.entry, &mut new, attributes.old)?;
    }
    let differs = new != *object;
    *object = new;
    Ok(differs)
}

/// Calls all validating webhooks at once. If several reject the write, the first in their order counts.
pub fn validate(txn: &mut WriteTxn<'_>, attributes: &AdmissionAttributes<'_>, object: &Value) -> StatusResult<()> {
    let Some(webhooks) = all_webhooks(&txn.view, &VALIDATING) else { return Ok(()) };
    let mut is_open = false;
    for webhook in webhooks.iter() {
        let Some(found) = webhook.matching_version(txn, attributes, object)? else { continue };
        let question = webhook.question(txn, attributes, &found, object)?;
        match txn.answers.answer_to(&question).cloned() {
            Some(answer) => drop(webhook.judged(txn, &answer)?),
            None => {
                txn.pending.borrow_mut().ask(question);
                is_open = true;
            }
        }
    }
    if is_open { Err(awaiting_webhooks()) } else { Ok(()) }
}

/// The error for a rejection. Its code is at least that of a client error.
fn refusal(webhook: &str, response: &AdmissionResponse) -> Status {
    const CODE_MIN: u64 = 400;
    let said = response.status.as_ref().unwrap_or(&Value::Null);
    let denied = format!("admission webhook {webhook:?} denied the request");
    let message = match (text_at(said, "message"), text_at(said, "reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", reason) => format!("{denied}: {reason}"),
        (message, _) => format!("{denied}: {message}"),
    };
    let code = at(said, "code").as_u64().filter(|code| (CODE_MIN..600).contains(code)).unwrap_or(CODE_MIN);
    let mut status = Status::new(code as u16, text_at(said, "reason"), message);
    if let Ok(details) = Deserialize::deserialize(at(said, "details")) {
        *status.details_mut() = details;
    }
    status.caused_by(RefusalCause::WebhookDenied)
}

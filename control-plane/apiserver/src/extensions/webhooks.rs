//! Calls admission and conversion webhooks.
//!
//! The registry decides which webhooks to call and in which order; this module makes the calls and returns the answers
//! to it, until the write is decided.

use std::{future::Future, sync::Arc, time::Duration};

use base64::{
    Engine, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use copepod_api::{
    Status, StatusResult,
    json::{self, set_field},
};
use copepod_registry::{
    AdmissionCall, AdmissionResponse, AdmissionResult, ConversionCall, TransactError, WebhookAnswers,
};
use copepod_store::View;
use futures::StreamExt;
use kube_core::{
    TypeMeta,
    conversion::{ConversionRequest, ConversionReview},
};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::{
    Tunnels,
    extensions::{
        https_client::HttpsAddress,
        own_write_reviews::{self, OwnWriteReview, ReviewedCall},
        webhook_client::WebhookClient,
    },
};

/// How often one write may be decided again. Each webhook that changes objects costs one more decision, and an object
/// that changes all the time some more. Beyond this number webhooks undo each other's changes, and waiting does not end
/// that.
const DECISIONS_MAX: usize = 256;

/// The number of concurrent calls. Each holds a connection and a copy of an object.
const CALLS_MAX: usize = 512;

/// The number of these that one write has. A transaction of thousands of objects would otherwise use up the time of its
/// own calls, and of those of others, with waiting.
const CALLS_OF_A_WRITE_MAX: usize = 64;

/// How long a conversion may take, as in Kubernetes.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Calls webhooks through the tunnels to their nodes.
#[derive(Clone)]
pub struct Webhooks {
    client: Arc<WebhookClient>,
    call_permits: Arc<Semaphore>,
    observer: Arc<dyn Fn(OwnWriteReview) + Send + Sync>,
}

impl Webhooks {
    pub fn new(tunnels: Arc<dyn Tunnels>) -> Webhooks {
        Webhooks {
            client: Arc::new(WebhookClient::new(tunnels)),
            call_permits: Arc::new(Semaphore::new(CALLS_MAX)),
            observer: Arc::new(drop),
        }
    }

    /// Passes the answers to the cluster's own writes to `observer`.
    pub fn observed_by(self, observer: impl Fn(OwnWriteReview) + Send + Sync + 'static) -> Webhooks {
        Webhooks { observer: Arc::new(observer), ..self }
    }

    /// Calls `decide` until it needs no more answers from webhooks. Each time it gets all answers so far.
    pub async fn decide_with_webhooks<T, F>(
        &self,
        view: impl Fn() -> View,
        mut decide: impl FnMut(WebhookAnswers) -> F,
    ) -> StatusResult<T>
    where
        F: Future<Output = Result<T, TransactError>>,
    {
        let mut known = WebhookAnswers::default();
        let mut reviewed = Vec::new();
        for _ in 0..DECISIONS_MAX {
            let decision = decide(known).await;
            let refusal = match &decision {
                Err(TransactError::Refused(status)) => Some(status),
                _ => None,
            };
            own_write_reviews::of_round(std::mem::take(&mut reviewed), refusal).into_iter().for_each(&*self.observer);

            let (answers, pending) = match decision {
                Ok(decided) => return Ok(decided),
                Err(TransactError::Refused(status)) => return Err(status),
                Err(TransactError::PendingCalls { answers, pending }) => (answers, pending),
            };
            known = answers;
            let view = view();
            let answers = few_at_a_time(pending.questions.iter().map(|question| self.ask(&view, question)).collect());
            let converted =
                few_at_a_time(pending.conversions.iter().map(|conversion| self.convert(&view, conversion)).collect());
            let (answers, converted) = futures::join!(answers, converted);
            for (question, answer) in pending.questions.into_iter().zip(answers) {
                reviewed.extend(ReviewedCall::of(&question, &answer));
                known.answer(question, answer);
            }
            for (conversion, answer) in pending.conversions.iter().zip(converted) {
                known.convert(conversion, answer);
            }
        }
        Err(Status::timeout("the object was modified during every attempt to call the admission webhooks; try again"))
    }

    /// Converts objects into another version of their kind.
    pub async fn convert(&self, view: &View, conversion: &ConversionCall) -> Result<Vec<Value>, String> {
        let place = tokio::time::timeout(CONVERSION_TIMEOUT, self.call_permits.acquire()).await;
        let _place = place.map_err(|_| "too many webhook calls in progress".to_owned())?;
        let address = HttpsAddress::of(&conversion.client)?;
        let ca_bundle = conversion.client["caBundle"].as_str();
        let uid = copepod_identity::random_uuid();
        let api_version = format!("apiextensions.k8s.io/{}", conversion.review_version);
        let (desired_api_version, objects) = (conversion.version.clone(), conversion.objects.clone());
        let review = json!(ConversionReview {
            types: TypeMeta { api_version, kind: "ConversionReview".to_owned() },
            request: Some(ConversionRequest { types: None, uid: uid.clone(), desired_api_version, objects }),
            response: None,
        });
        // The response is read as JSON: kube-core's type requires a `uid`, which v1beta1 webhooks may omit.
        let mut answer = self.client.post(view, &address, ca_bundle, &review, CONVERSION_TIMEOUT).await?;
        let mut response = check_response(&mut answer, &review, &uid)?;
        if response["result"]["status"] != "Success" {
            let why = response["result"]["message"].as_str().filter(|why| !why.is_empty());
            return Err(why.unwrap_or("the webhook gave no reason").to_owned());
        }
        match json::take(&mut response, "convertedObjects") {
            Value::Array(objects) => Ok(objects),
            _ => Ok(Vec::new()),
        }
    }

    async fn ask(&self, view: &View, question: &AdmissionCall) -> AdmissionResult {
        let timeout = Duration::from_secs(question.timeout_seconds.into());
        let failed = |why: String| format!("failed to call webhook: {why}");
        let place = tokio::time::timeout(timeout, self.call_permits.acquire()).await;
        let _place = place.map_err(|_| failed("too many webhook calls in progress".to_owned()))?;
        let mut address = HttpsAddress::of(&question.client).map_err(failed)?;
        address.path = format!("{}?timeout={}s", address.path, question.timeout_seconds);
        let ca_bundle = question.client["caBundle"].as_str();
        let uid = copepod_identity::random_uuid();
        let review = admission_review(question, &uid);
        let answer = self.client.post(view, &address, ca_bundle, &review, timeout).await.map_err(failed)?;
        parse_admission_response(question, &review, &uid, answer)
            .map_err(|why| format!("received invalid webhook response: {why}"))
    }
}

async fn few_at_a_time<F: Future>(calls: Vec<F>) -> Vec<F::Output> {
    futures::stream::iter(calls).buffered(CALLS_OF_A_WRITE_MAX).collect().await
}

fn admission_review(question: &AdmissionCall, uid: &str) -> Value {
    let mut request = question.request.clone();
    set_field(&mut request, ["uid"], uid.into());
    json!({
        "apiVersion": format!("admission.k8s.io/{}", question.review_version),
        "kind": "AdmissionReview",
        "request": request,
    })
}

/// Reads an AdmissionReview, if it answers this call.
fn parse_admission_response(
    question: &AdmissionCall,
    review: &Value,
    uid: &str,
    mut answer: Value,
) -> Result<AdmissionResponse, String> {
    let mut response = check_response(&mut answer, review, uid)?;
    let allowed = response["allowed"].as_bool().unwrap_or(false);
    let patch = patch_bytes(&response["patch"])?;
    if question.review_version == "v1" {
        check_patch_fields(question, !patch.is_empty(), json::text_at(&response, "patchType"))?;
    }
    // A rejection counts whatever its patch is.
    let is_patched = allowed && question.may_change && !patch.is_empty();
    let patch = is_patched.then(|| serde_json::from_str(&String::from_utf8_lossy(&patch))).transpose();
    let patch = patch.map_err(|error| format!("response.patch is not JSON: {error}"))?;
    let status = Some(json::take(&mut response, "status")).filter(Value::is_object);
    let warnings = response["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
    Ok(AdmissionResponse { allowed, patch, status, warnings: warnings.map(str::to_owned).collect() })
}

/// The `response` of an answer, if it belongs to this review.
fn check_response(answer: &mut Value, review: &Value, uid: &str) -> Result<Value, String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let named = |review: &Value| format!("{}, Kind={}", text(&review["apiVersion"]), text(&review["kind"]));
    let (expected, found) = (named(review), named(answer));
    // In the older version an answer may omit its API version and kind.
    let is_strict = text(&review["apiVersion"]).ends_with("/v1");
    if found != expected && is_strict {
        return Err(format!("expected webhook response of {expected}, got {found}"));
    }
    let response = json::take(answer, "response");
    if !response.is_object() {
        return Err("webhook response was absent".to_owned());
    }
    let response_uid = text(&response["uid"]);
    if response_uid != uid && is_strict {
        return Err(format!("expected response.uid={uid:?}, got {response_uid:?}"));
    }
    Ok(response)
}

/// The older version of AdmissionReview has none of these rules.
fn check_patch_fields(question: &AdmissionCall, has_patch: bool, patch_type: &str) -> Result<(), String> {
    let why = match (has_patch, patch_type) {
        (false, "") => return Ok(()),
        (true, _) if !question.may_change => "validating webhook may not return response.patch",
        (false, _) if !question.may_change => "validating webhook may not return response.patchType",
        (false, _) => "webhook returned response.patchType but not response.patch",
        (true, "") => "webhook returned response.patch but not response.patchType",
        (true, "JSONPatch") => return Ok(()),
        (true, other) => return Err(format!("invalid value of response.patchType {other:?}: must be JSONPatch")),
    };
    Err(why.to_owned())
}

/// Reads bytes as Go does: base64, which may have line breaks, or a list of numbers.
fn patch_bytes(patch: &Value) -> Result<Vec<u8>, String> {
    const BASE64: GeneralPurpose =
        GeneralPurpose::new(&alphabet::STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));
    let bytes = match patch {
        Value::Null => Ok(Vec::new()),
        Value::String(text) => BASE64.decode(text.replace(['\r', '\n'], "")).map_err(|error| error.to_string()),
        other => serde_json::from_value(other.clone()).map_err(|error| error.to_string()),
    };
    bytes.map_err(|why| format!("response.patch is not base64: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_is_read_as_go_reads_bytes() {
        for patch in [json!("W10="), json!("W1\r\n0=\n"), json!("W11="), json!([91, 93])] {
            assert_eq!(patch_bytes(&patch).unwrap(), b"[]", "{patch}");
        }
        assert!(patch_bytes(&json!([{"op": "add"}])).is_err());
    }
}

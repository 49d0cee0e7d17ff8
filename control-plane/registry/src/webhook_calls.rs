//! Calls that admission webhooks must answer, and their answers.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{Key, Status, StatusResult, Timestamp};
use serde_json::Value;

use crate::{allowance::StepResults, conversion_webhook::ConversionCall};

/// A call to a webhook that must be answered before a write can be decided.
#[derive(Clone, Debug, PartialEq)]
pub struct AdmissionCall {
    /// The webhook configuration.
    pub configuration: Key,
    /// The name of the webhook within its configuration.
    pub webhook: String,
    /// Its `clientConfig`, with its address.
    pub client: Value,
    pub timeout_seconds: u8,
    /// The version of `AdmissionReview` that it supports.
    pub review_version: String,
    /// Whether it may answer with a patch.
    pub may_change: bool,
    /// Whether the write continues if the call fails.
    pub may_fail: bool,
    /// The `AdmissionRequest`, without `uid`.
    pub request: Value,
    key: String,
}

/// The response of a webhook, or why there is none.
pub type AdmissionResult = Result<AdmissionResponse, String>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct AdmissionResponse {
    pub allowed: bool,
    /// A JSON patch.
    pub patch: Option<Value>,
    /// The reason of a rejection: a `Status`.
    pub status: Option<Value>,
    pub warnings: Vec<String>,
}

/// The answers to earlier attempts at a write. The time and the random numbers of the first attempt are kept, so that
/// what a webhook was shown is what is stored.
#[derive(Clone, Debug, Default)]
pub struct WebhookAnswers {
    pub(crate) since: Option<Timestamp>,
    pub(crate) random_numbers: Vec<u64>,
    pub(crate) steps: Box<StepResults>,
    answers: BTreeMap<String, AdmissionResult>,
    converted: BTreeMap<String, StatusResult<Vec<Value>>>,
}

/// The calls that a write needs before it can be decided. They are independent of each other.
#[derive(Debug, Default)]
pub struct PendingCalls {
    pub questions: Vec<AdmissionCall>,
    pub conversions: Vec<ConversionCall>,
    /// The keys of both. A transaction may have thousands.
    asked: BTreeSet<String>,
    /// Whether a step has to run beside the line of writes first.
    pub(crate) is_deferred: bool,
}

/// Why there is no transaction.
#[derive(Debug)]
pub enum TransactError {
    Refused(Status),
    /// These calls must be answered first.
    PendingCalls {
        answers: WebhookAnswers,
        pending: Box<PendingCalls>,
    },
}

impl AdmissionCall {
    pub(crate) fn new(configuration: Key, webhook: String, client: Value, request: Value) -> AdmissionCall {
        let key = format!("{configuration} {webhook} {request}");
        AdmissionCall {
            configuration,
            webhook,
            client,
            timeout_seconds: 10,
            review_version: "v1".to_owned(),
            may_change: false,
            may_fail: false,
            request,
            key,
        }
    }
}

impl PendingCalls {
    pub fn is_empty(&self) -> bool {
        self.questions.is_empty() && self.conversions.is_empty() && !self.is_deferred
    }

    /// Adds a call once, even if several places need its answer.
    pub(crate) fn ask(&mut self, question: AdmissionCall) {
        if self.asked.insert(question.key.clone()) {
            self.questions.push(question);
        }
    }

    pub(crate) fn ask_for(&mut self, conversion: ConversionCall) {
        if self.asked.insert(conversion.key()) {
            self.conversions.push(conversion);
        }
    }
}

/// Ends a request that has pending calls. No client sees this error, because the request is carried out again.
pub(crate) fn awaiting_webhooks() -> Status {
    Status::internal("a webhook has not been called yet")
}

impl WebhookAnswers {
    pub fn answer(&mut self, question: AdmissionCall, answer: AdmissionResult) {
        self.answers.insert(question.key, answer);
    }

    /// Stores the response of a conversion webhook, or why there is none.
    pub fn convert(&mut self, conversion: &ConversionCall, answer: Result<Vec<Value>, String>) {
        self.converted.insert(conversion.key(), conversion.concluded(answer));
    }

    pub(crate) fn converted(&self, conversion: &ConversionCall) -> Option<&StatusResult<Vec<Value>>> {
        self.converted.get(&conversion.key())
    }

    pub(crate) fn answer_to(&self, question: &AdmissionCall) -> Option<&AdmissionResult> {
        self.answers.get(&question.key)
    }
}

//! Admission of connections to pods, services and nodes. They write nothing, but policies and webhooks may apply to
//! them.

use copepod_api::{RequestTarget, User};
use copepod_store::View;
use serde_json::Value;

use super::{AdmissionAttributes, AdmissionOperation, admit};
use crate::{
    KindEntry, TxnEnv,
    webhook_calls::{TransactError, WebhookAnswers},
    write_txn::WriteTxn,
};

/// A connection that a client asks for.
pub struct ConnectRequest<'a> {
    pub entry: &'a KindEntry,
    pub user: &'a User,
    pub target: &'a RequestTarget,
    /// The options of the connection, such as `PodExecOptions`.
    pub options: &'a Value,
}

/// Runs policies and webhooks on a connection. Returns their warnings if all of them allow it.
pub fn admit_connect(
    view: &View,
    connection: &ConnectRequest<'_>,
    env: &mut TxnEnv<'_>,
    answers: WebhookAnswers,
) -> Result<Vec<String>, TransactError> {
    let mut txn = WriteTxn::fork(view, env, answers);
    let attributes = AdmissionAttributes {
        entry: connection.entry,
        user: connection.user,
        target: connection.target,
        operation: AdmissionOperation::Connect,
        old: None,
        asked: None,
    };
    let asked = admit(&mut txn, &attributes, connection.options);
    let mut txn = txn.without_pending_calls()?;
    asked.map(|()| std::mem::take(&mut txn.warnings)).map_err(TransactError::Refused)
}

//! Says who has made a transaction, for the history.

use std::sync::Arc;

use copepod_api::{
    Request, WriteOptions,
    request::{
        TxnPurpose,
        txn::{TxnAuthor, TxnOrigin},
    },
};

/// Writes to these tell how things are, or where a pod runs, and not how things should be.
const REPORTS: [&str; 2] = ["status", "binding"];

/// The number of accepted hazards that the history lists. The audit log has all, in the URI of the request.
const ACCEPTED_MAX: usize = 10;

/// The requests of a transaction have one user, but for the reports of several nodes.
pub fn origin(requests: &[Request]) -> Option<TxnOrigin> {
    let Some(request) = requests.iter().find(|request| !REPORTS.contains(&&*request.target.subresource)) else {
        let user = requests.first()?.user.name.clone();
        return Some(TxnOrigin { author: TxnAuthor::Reporter, user, by: Default::default() });
    };
    let user = &request.user;
    let is_system = user.name.starts_with("system:") && (user.is_in("system:masters") || user.is_in("system:nodes"));
    let (author, by) = match &request.options.purpose {
        Some(TxnPurpose::Apply(source)) => (TxnAuthor::Client, format!("apply {source}").trim_end().into()),
        Some(TxnPurpose::Undo(revision)) => (TxnAuthor::Client, format!("undo {revision}").into()),
        Some(TxnPurpose::Rollback(what)) => (TxnAuthor::Client, format!("rollback of {what}").into()),
        Some(TxnPurpose::Delete | TxnPurpose::DeleteInOrder) => (TxnAuthor::Client, "delete".into()),
        None if is_system => (TxnAuthor::System, Default::default()),
        None => (TxnAuthor::Client, request.options.field_manager.as_str().into()),
    };
    Some(TxnOrigin { author, user: user.name.clone(), by: with_accepted(by, &request.options) })
}

/// Appends the flags that accepted hazards. An undo has none, because clients parse its text to find what it undid.
fn with_accepted(by: Arc<str>, options: &WriteOptions) -> Arc<str> {
    if options.accepted.is_empty() || matches!(options.purpose, Some(TxnPurpose::Undo(_))) {
        return by;
    }

    let flags: Vec<String> = options.accepted.iter().take(ACCEPTED_MAX).map(|id| format!("--accept {id}")).collect();
    let more = if options.accepted.len() > ACCEPTED_MAX { " ..." } else { "" };
    format!("{by} {}{more}", flags.join(" ")).into()
}

//! Says who has made a transaction, for the history.

use copepod_api::{
    Request,
    request::{
        TxnPurpose,
        txn::{TxnAuthor, TxnOrigin},
    },
};

/// Writes to these tell how things are, or where a pod runs, and not how things should be.
const REPORTS: [&str; 2] = ["status", "binding"];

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
    Some(TxnOrigin { author, user: user.name.clone(), by })
}

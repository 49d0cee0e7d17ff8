//! Refuses to undo Helm's transactions.
//!
//! Helm writes each object, and each state of its release record, in a separate transaction. Undoing one of them makes
//! the record disagree with the cluster, and a record that is pending again blocks every later `helm upgrade`.

use copepod_api::{Status, StatusResult, resource::SECRETS};

use crate::{PastChange, PastChangeKind, PastTxn};

const RECORD_PREFIX: &str = "sh.helm.release.v1.";

pub(super) fn check(txn: &PastTxn) -> StatusResult<()> {
    // The field manager is the name of Helm's binary or of a program that embeds it, so the record is a second sign.
    let is_helm = txn.by.to_ascii_lowercase().starts_with("helm");

    // A deletion can be undone, because `helm rollback` cannot restore the files of a PVC or a generated password.
    let mut writes = txn.changes.iter().filter(|change| change.kind != PastChangeKind::Deleted);
    let Some(change) = writes.find(|change| is_helm || release_of_record(change).is_some()) else { return Ok(()) };

    let object = change.after.read()?.unwrap_or_default();
    let annotations = &object["metadata"]["annotations"];
    let release = release_of_record(change).or(annotations["meta.helm.sh/release-name"].as_str()).unwrap_or("RELEASE");
    let namespace = annotations["meta.helm.sh/release-namespace"].as_str().unwrap_or(change.key.namespace());
    let scope = if namespace.is_empty() { String::new() } else { format!(" -n {namespace}") };

    let why = format!(
        "transaction {} is one step of a Helm operation, and cannot be undone separately; use `helm rollback \
         {release}{scope}`",
        txn.revision
    );
    Err(Status::new(409, "NotUndoable", why))
}

fn release_of_record(change: &PastChange) -> Option<&str> {
    let (release, _revision) = change.key.name().strip_prefix(RECORD_PREFIX)?.rsplit_once(".v")?;
    (change.key.resource == SECRETS).then_some(release)
}

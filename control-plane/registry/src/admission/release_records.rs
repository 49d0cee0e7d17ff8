//! Lets only servers write Releases and the Secrets with their content. The cluster applies these manifests in the name
//! of the user that they state, so whoever could write them could act as anybody.

use copepod_api::{
    StatusResult,
    releases::{RELEASES, content},
    resource::SECRETS,
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{at, text_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    // The data and the type of a content Secret are immutable.
    let is_new_content = write.is_new(&SECRETS)
        && (object["type"] == content::SECRET_TYPE
            || text_at(object, "metadata.name").starts_with(content::NAME_PREFIX));
    let is_changed = |old: &Value| ["spec", "status", "metadata.labels"].iter().any(|it| at(old, it) != at(object, it));
    let is_protected = is_new_content || write.is_of(&RELEASES) && write.old.is_none_or(is_changed);
    if !is_protected || write.request.user.is_in("system:masters") {
        return Ok(());
    }
    Err(write
        .forbidden(object, "only servers write the records of releases; use `copepod apply` or `copepod rollback`"))
}

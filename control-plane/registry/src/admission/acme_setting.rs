//! Protects the Secret with the cluster's Let's Encrypt setting, so that permission to write Secrets is not enough to
//! choose the cluster's CA or to agree to its terms.

use copepod_api::{StatusResult, acme::AcmeSetting, resource::SECRETS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{json::find_text, write_txn::WriteTxn};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let is_protected = write.is_of(&SECRETS)
        && write.namespace() == AcmeSetting::NAMESPACE
        && find_text(object, "metadata.name") == Some(AcmeSetting::SECRET);
    let user = &write.request.user;
    if !is_protected || (&*user.name == AcmeSetting::WRITER && user.is_in("system:masters")) {
        return Ok(());
    }
    Err(write.forbidden(object, "it stores the Let's Encrypt setting, which only `copepod letsencrypt` may change"))
}

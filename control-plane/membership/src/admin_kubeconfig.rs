//! The text of a server's `admin.kubeconfig`.

use std::{path::Path, time::Duration};

use copepod_api::Timestamp;
use copepod_apiserver::revocations_to_follow;
use copepod_identity::{BACKDATED_BY, CertificateAuthority, MASTERS_GROUP};
use copepod_store::View;

use crate::{
    MembershipError,
    key_directory::{KeyDirectory, write_private_file},
};

/// Ten years, for the operator's own kubeconfig. Whoever can read the server's disk could make a new one anyway.
const ADMIN_VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Writes the file of a restored server. It follows the restore's Revocation, so it works from the first request on.
pub fn write_after_restore(
    data_dir: &Path,
    address: &str,
    keys: &KeyDirectory,
    view: &View,
) -> Result<(), MembershipError> {
    let now = Timestamp::now();
    let revocations = revocations_to_follow(view, now - BACKDATED_BY);
    let text = admin_kubeconfig(address, &keys.authority_state()?.signer()?, now, &revocations)?;
    write_private_file(&data_dir.join("admin.kubeconfig"), text.as_bytes())
}

pub(crate) fn admin_kubeconfig(
    address: &str,
    authority: &CertificateAuthority,
    now: Timestamp,
    after_revocations: &[String],
) -> Result<String, MembershipError> {
    let issued = authority.issue_client_after(after_revocations, "admin", MASTERS_GROUP, now, ADMIN_VALIDITY)?;
    let url = format!("https://{address}");
    Ok(copepod_identity::kubeconfig(
        "copepod",
        &url,
        authority.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ))
}

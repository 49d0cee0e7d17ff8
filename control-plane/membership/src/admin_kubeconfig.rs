//! The text of a server's `admin.kubeconfig`.

use std::{path::Path, time::Duration};

use copepod_api::Timestamp;
use copepod_apiserver::{COMPLETE_LIST, revocations_to_follow};
use copepod_identity::{CertificateAuthority, MASTERS_GROUP};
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
    let revocations = all_revocations(view);
    let text = admin_kubeconfig(address, &keys.authority_state()?.signer()?, now, &revocations)?;
    write_private_file(&data_dir.join("admin.kubeconfig"), text.as_bytes())
}

/// Returns the list for a certificate that is newer than exactly the Revocations in this view.
pub(crate) fn all_revocations(view: &View) -> Vec<String> {
    let mut revocations = revocations_to_follow(view);
    revocations.push(COMPLETE_LIST.to_owned());
    revocations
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

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Key, Object, Revision, time::rfc3339};
    use copepod_apiserver::{REVOCATIONS, revocation_of};
    use copepod_identity::user_of_kubeconfig;
    use serde_json::json;

    use super::*;

    const MONTH: Duration = Duration::from_secs(30 * 24 * 3600);

    fn view_with(names: &[&str], now: Timestamp) -> View {
        let revocations = names.iter().map(|name| {
            let metadata = json!({"name": name, "uid": format!("uid-{name}"), "creationTimestamp": rfc3339(now)});
            let body = EncodedObject::encode(&json!({"metadata": metadata, "spec": {"adminKubeconfigs": true}}));
            Object::store(Key::new(REVOCATIONS, "", *name), &body, Revision(1)).unwrap()
        });
        View::restore(Revision(1), now, revocations)
    }

    #[test]
    fn a_file_is_denied_by_the_revocations_that_came_after_it_whatever_its_date() {
        let now = Timestamp::now();
        let authority = CertificateAuthority::create(now).unwrap();
        let first = view_with(&["first"], now);
        let both = view_with(&["first", "second"], now);

        for date in [now - MONTH, now, now + MONTH] {
            let text = admin_kubeconfig("s:6443", &authority, date, &all_revocations(&first)).unwrap();
            let admin = user_of_kubeconfig(&text).unwrap();
            assert_eq!(revocation_of(&first, &admin), None, "{date}");
            assert_eq!(revocation_of(&both, &admin).as_deref(), Some("second"), "{date}");
        }
    }

    #[test]
    fn the_file_of_a_joining_server_is_valid_after_an_older_revocation() {
        let now = Timestamp::now();
        let authority = CertificateAuthority::create(now).unwrap();
        let text = admin_kubeconfig("s:6443", &authority, now, &[]).unwrap();
        let admin = user_of_kubeconfig(&text).unwrap();

        assert_eq!(revocation_of(&view_with(&["old"], now - MONTH), &admin), None);
        assert_eq!(revocation_of(&view_with(&["new"], now), &admin).as_deref(), Some("new"));
    }
}

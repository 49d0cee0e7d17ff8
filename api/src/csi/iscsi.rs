//! `iscsi` volumes as volumes of a driver that every agent has built in.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, ISCSIPersistentVolumeSource, ISCSIVolumeSource, SecretReference,
};

use crate::CollectMap;

pub const ISCSI_DRIVER: &str = "iscsi.copepod.io";

const USUAL_PORT: u16 = 3260;

/// A disk of an iSCSI target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IscsiLun {
    /// `host:port`.
    pub portal: String,
    pub iqn: String,
    pub lun: u32,
}

impl IscsiLun {
    /// Both names become arguments of a program and parts of file names, so they may have nothing but what such names
    /// have.
    pub fn of_handle(handle: &str) -> Result<IscsiLun, String> {
        let is_plain = |name: &str| {
            !name.starts_with(['-', '.']) && name.chars().all(|it| it.is_ascii_alphanumeric() || ".:-_[]".contains(it))
        };
        let parts: Vec<&str> = handle.split(' ').collect();
        let lun = match parts[..] {
            [portal, iqn, lun] if is_plain(portal) && is_plain(iqn) => {
                lun.parse().ok().map(|lun| IscsiLun { portal: portal.to_owned(), iqn: iqn.to_owned(), lun })
            }
            _ => None,
        };
        lun.ok_or_else(|| {
            format!("iscsi requires a targetPortal such as 10.0.0.5:3260, an iqn and a lun; found {handle:?}")
        })
    }
}

/// `namespace` is that of a Secret for which the source names none.
pub(super) fn source(iscsi: &ISCSIPersistentVolumeSource, namespace: &str) -> CSIPersistentVolumeSource {
    let has_port = iscsi.target_portal.rsplit(']').next().is_some_and(|end| end.contains(':'));
    let port = if has_port { String::new() } else { format!(":{USUAL_PORT}") };
    let attributes = [
        ("interface", iscsi.iscsi_interface.clone()),
        ("readOnly", iscsi.read_only.map(|it| it.to_string())),
        ("unsupported", iscsi.initiator_name.as_ref().map(|_| "initiatorName".to_owned())),
    ];
    let secret = iscsi.secret_ref.clone().filter(|_| iscsi.chap_auth_session == Some(true));
    let secret = secret.map(|it| SecretReference { namespace: it.namespace.or(Some(namespace.to_owned())), ..it });
    CSIPersistentVolumeSource {
        driver: ISCSI_DRIVER.to_owned(),
        volume_handle: format!("{}{port} {} {}", iscsi.target_portal, iscsi.iqn, iscsi.lun),
        fs_type: iscsi.fs_type.clone().filter(|it| !it.is_empty()).or(Some("ext4".to_owned())),
        read_only: iscsi.read_only,
        volume_attributes: Some(
            attributes.into_iter().filter_map(|(key, it)| Some((key.to_owned(), it?))).collect_map(),
        ),
        node_stage_secret_ref: secret,
        ..Default::default()
    }
}

pub(super) fn inline_source(inline: &ISCSIVolumeSource, namespace: &str) -> CSIPersistentVolumeSource {
    let inline = inline.clone();
    let persistent = ISCSIPersistentVolumeSource {
        chap_auth_session: inline.chap_auth_session,
        fs_type: inline.fs_type,
        initiator_name: inline.initiator_name,
        iqn: inline.iqn,
        iscsi_interface: inline.iscsi_interface,
        lun: inline.lun,
        read_only: inline.read_only,
        secret_ref: inline.secret_ref.map(|it| SecretReference { name: Some(it.name), namespace: None }),
        target_portal: inline.target_portal,
        ..Default::default()
    };
    source(&persistent, namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_has_all_that_finds_the_disk_and_nothing_else() {
        let portal = |target_portal: &str, iqn: &str| {
            let inline =
                ISCSIVolumeSource { target_portal: target_portal.into(), iqn: iqn.into(), ..Default::default() };
            IscsiLun::of_handle(&inline_source(&inline, "default").volume_handle).map(|lun| lun.portal).ok()
        };
        let iqn = "iqn.2026-01.org.example:disk_1";
        for (named, whole) in [("nas", "nas:3260"), ("10.0.0.5:860", "10.0.0.5:860"), ("[fd00::5]", "[fd00::5]:3260")] {
            assert_eq!(portal(named, iqn).as_deref(), Some(whole));
        }
        assert_eq!([portal("../x", iqn), portal("--op", iqn), portal("nas", "iqn.a b")], [None, None, None]);
    }
}

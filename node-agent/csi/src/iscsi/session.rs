//! Sessions with targets, by open-iscsi's `iscsiadm`.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use copepod_api::csi::{ISCSI_DRIVER, IscsiLun};
use copepod_volumes::run_disk_tool;

use crate::{KubeletDirectory, directory::create_private};

/// Exit codes of iscsiadm.
const SESSION_EXISTS: i32 = 15;
const NOTHING_FOUND: i32 = 21;

/// How long the kernel may take to find a LUN after a login.
const DEVICE_MAX: Duration = Duration::from_secs(10);

/// The keys of a volume's Secret that are settings of a session.
const CHAP: [&str; 4] = [
    "node.session.auth.username",
    "node.session.auth.password",
    "node.session.auth.username_in",
    "node.session.auth.password_in",
];

/// A file that says that the node has opened this session. Others, such as that of the machine's own disk, stay as they
/// are.
fn owner_mark(directory: &KubeletDirectory, lun: &IscsiLun) -> PathBuf {
    directory.join("plugins").join(ISCSI_DRIVER).join(format!("{}_{}", lun.iqn, lun.portal))
}

fn iscsiadm(lun: &IscsiLun, arguments: &[&str], also_fine: i32) -> Result<(), String> {
    match run_disk_tool("iscsiadm", &[&["-m", "node", "-T", &lun.iqn, "-p", &lun.portal], arguments].concat())? {
        (code, _) if code == 0 || code == also_fine => Ok(()),
        (_, printed) => Err(format!("{} at {}: {printed}", lun.iqn, lun.portal)),
    }
}

/// Returns the device of the LUN.
pub(super) fn log_in(
    directory: &KubeletDirectory,
    lun: &IscsiLun,
    attributes: &BTreeMap<String, String>,
    secrets: &BTreeMap<String, String>,
) -> Result<PathBuf, String> {
    if let Some(field) = attributes.get("unsupported") {
        return Err(format!("iscsi.{field} is not supported; remove it, or use the storage system's CSI driver"));
    }
    if sessions(Path::new("/sys/class"), lun).is_empty() {
        let mark = owner_mark(directory, lun);
        let marked = mark.parent().map_or(Ok(()), create_private).and_then(|()| fs::write(&mark, ""));
        marked.map_err(|error| format!("{}: {error}", mark.display()))?;
        let interface = attributes.get("interface").map_or("default", String::as_str);
        iscsiadm(lun, &["-I", interface, "-o", "new"], 0)?;
        let chap = CHAP.iter().filter_map(|key| Some((*key, secrets.get(*key)?.as_str())));
        let method = chap.clone().next().map(|_| ("node.session.auth.authmethod", "CHAP"));
        // After a reboot the volume may be another node's.
        for (name, value) in [("node.startup", "manual")].into_iter().chain(method).chain(chap) {
            iscsiadm(lun, &["-I", interface, "-o", "update", "-n", name, "-v", value], 0)?;
        }
        iscsiadm(lun, &["-I", interface, "--login"], SESSION_EXISTS)?;
    } else if device(Path::new("/sys/class"), lun).is_none() {
        iscsiadm(lun, &["--rescan"], 0)?;
    }
    let deadline = Instant::now() + DEVICE_MAX;
    loop {
        match device(Path::new("/sys/class"), lun).filter(|device| device.exists()) {
            Some(device) => return Ok(device),
            None if Instant::now() > deadline => return Err(format!("{} has no LUN {}", lun.iqn, lun.lun)),
            None => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Closes the sessions that the node has opened with the LUN's target, at whichever portal.
pub(super) fn log_out(directory: &KubeletDirectory, lun: &IscsiLun) -> Result<(), String> {
    let own = owner_mark(directory, lun);
    for mark in own.parent().into_iter().flat_map(fs::read_dir).flatten().flatten() {
        let name = mark.file_name().to_string_lossy().into_owned();
        let Some(portal) = name.strip_prefix(&format!("{}_", lun.iqn)) else { continue };
        let session = IscsiLun { portal: portal.to_owned(), ..lun.clone() };
        if !sessions(Path::new("/sys/class"), &session).is_empty() {
            iscsiadm(&session, &["--logout"], NOTHING_FOUND)?;
        }
        // It has the password. Where iscsiadm is missing there is none, and the pod must be able to go.
        let _ = iscsiadm(&session, &["-o", "delete"], NOTHING_FOUND);
        fs::remove_file(mark.path()).map_err(|error| format!("{}: {error}", mark.path().display()))?;
    }
    let _ = own.parent().map(fs::remove_dir);
    Ok(())
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The kernel's sessions with the LUN's target at its portal.
fn sessions(class: &Path, lun: &IscsiLun) -> Vec<PathBuf> {
    let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let portal = |session: &Path| {
        let number = session.file_name()?.to_str()?.strip_prefix("session")?;
        let connection = class.join(format!("iscsi_connection/connection{number}:0"));
        Some(format!("{}:{}", read(connection.join("persistent_address")), read(connection.join("persistent_port"))))
    };
    let is_wanted = |session: &PathBuf| {
        read(session.join("targetname")) == lun.iqn && portal(session) == Some(lun.portal.replace(['[', ']'], ""))
    };
    entries(class.join("iscsi_session")).filter(is_wanted).collect()
}

/// Asks the kernel, and not udev's links, which come later and may be stale.
fn device(class: &Path, lun: &IscsiLun) -> Option<PathBuf> {
    let targets = sessions(class, lun).into_iter().flat_map(|session| entries(session.join("device")));
    let units = targets.flat_map(entries).filter(|unit| unit.to_string_lossy().ends_with(&format!(":{}", lun.lun)));
    Some(Path::new("/dev").join(units.flat_map(|unit| entries(unit.join("block"))).next()?.file_name()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lun_is_found_by_target_portal_and_number() {
        let class = tempfile::tempdir().unwrap();
        for (number, address, disks) in [(1, "10.0.0.1", ["sda", "sdb"]), (2, "fd00::2", ["sdc", "sdd"])] {
            let session = class.path().join(format!("iscsi_session/session{number}"));
            for (lun, disk) in [1, 11].into_iter().zip(disks) {
                fs::create_dir_all(session.join(format!("device/target{number}:0:0/{number}:0:0:{lun}/block/{disk}")))
                    .unwrap();
            }
            fs::write(session.join("targetname"), "iqn.2026-01.org.example:a\n").unwrap();
            let connection = class.path().join(format!("iscsi_connection/connection{number}:0"));
            fs::create_dir_all(&connection).unwrap();
            fs::write(connection.join("persistent_address"), address).unwrap();
            fs::write(connection.join("persistent_port"), "3260\n").unwrap();
        }
        let found = |handle: &str| device(class.path(), &IscsiLun::of_handle(handle).unwrap());
        assert_eq!(found("10.0.0.1:3260 iqn.2026-01.org.example:a 1"), Some("/dev/sda".into()));
        assert_eq!(found("[fd00::2]:3260 iqn.2026-01.org.example:a 11"), Some("/dev/sdd".into()));
        assert_eq!(found("10.0.0.1:3260 iqn.2026-01.org.example:b 1"), None);
        assert_eq!(found("10.0.0.1:3260 iqn.2026-01.org.example:a 2"), None);
    }
}

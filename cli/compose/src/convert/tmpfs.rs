//! A `tmpfs`: an `emptyDir` in memory, which the node mounts with these options at each start of the container.

use copepod_api::{
    compose::lifecycle::{TMPFS_ANNOTATION_PREFIX, TmpfsOptions},
    json::{each, set_field},
};
use serde_json::{Value, json};

use super::{Pod, Project, replacement, resources};
use crate::{Checked, tree::YamlNode};

/// Options that always apply, or that no program depends on.
const NEUTRAL_OPTIONS: [&str; 9] =
    ["", "defaults", "rw", "nosuid", "nodev", "noatime", "nodiratime", "relatime", "rprivate"];

/// The other options of `mount` and of tmpfs. An option that is in neither list is a mistake.
const UNSUPPORTED_OPTIONS: &str = "async atime bind dev diratime dirsync huge inode32 inode64 mand mpol nomand \
    norelatime nostrictatime noswap nr_blocks nr_inodes private rbind remount rshared rslave runbindable shared slave \
    strictatime suid sync unbindable";

/// Returns the source of a volume in memory. A size in percent is left to `configure`.
pub(super) fn source(at: &YamlNode, options: &str) -> Checked<Value> {
    let mut source = json!({"emptyDir": {"medium": "Memory"}});
    let size = options.split(',').find_map(|option| option.strip_prefix("size=")).filter(|size| !size.ends_with('%'));
    if let Some(bytes @ 1..) = size.map(|size| resources::bytes(at, size)).transpose()? {
        set_field(&mut source, ["emptyDir", "sizeLimit"], resources::quantity(bytes).into());
    }
    Ok(source)
}

/// Returns the options of a mount in the long syntax, in the form of the short syntax.
pub(super) fn long_options(mount: &YamlNode) -> Checked<String> {
    let size = mount.text_at("tmpfs.size")?.unwrap_or("0");
    let Some(mode) = mount.get("tmpfs.mode") else { return Ok(format!("size={size}")) };

    // As in Docker Compose, a number without a leading zero is decimal.
    let text = mode.text()?;
    let bits = u32::from_str_radix(text.trim_start_matches("0o"), if text.starts_with('0') { 8 } else { 10 });
    Ok(format!("size={size},mode={:o}", bits.map_err(|_| mode.expected("a mode such as 01777"))?))
}

/// Applies the options to a volume that the current container mounts.
pub(super) fn configure(project: &mut Project, pod: &mut Pod, at: &YamlNode, volume: &str, options: &str) -> Checked {
    let mut parsed = TmpfsOptions::default();
    let mut is_read_only = false;
    for option in options.split(',').map(str::trim) {
        let invalid = || {
            at.message(format!("invalid option {option:?}; write it like size=64m, size=10%, mode=1777 or uid=1000"))
        };
        match option.split_once('=').unwrap_or((option, "")) {
            ("exec" | "noexec", _) => parsed.exec = option == "exec",
            ("ro", _) => is_read_only = true,
            ("uid", id) => parsed.uid = id.parse().map_err(|_| invalid())?,
            ("gid", id) => parsed.gid = id.parse().map_err(|_| invalid())?,
            ("mode", mode) => parsed.mode = Some(u32::from_str_radix(mode, 8).map_err(|_| invalid())? & 0o7777),
            ("size", size) => {
                parsed.size_percent = size.strip_suffix('%').map(str::parse).transpose().map_err(|_| invalid())?
            }
            _ if NEUTRAL_OPTIONS.contains(&option) => (),
            (name, _) if UNSUPPORTED_OPTIONS.split(' ').any(|known| known == name) => {
                project.warn(at, format!("the tmpfs option {option} is not supported and ignored"));
            }
            _ => return Err(invalid()),
        }
    }

    if !replacement::has_current_template(project, pod.service) {
        if is_read_only || parsed != (TmpfsOptions { exec: parsed.exec, ..TmpfsOptions::default() }) {
            replacement::warn_of_omission(project, at, "each tmpfs option");
        }
        return Ok(());
    }

    pod.annotate(&format!("{TMPFS_ANNOTATION_PREFIX}{volume}"), &json!(parsed).to_string());
    if is_read_only && let Some(mount) = each(&mut pod.container, "volumeMounts").find(|it| it["name"] == volume) {
        set_field(mount, ["readOnly"], true.into());
    }
    Ok(())
}

//! The user and the groups that a container runs as, from its spec and the files of its image.

use std::{io::Read, os::fd::AsRawFd, path::Path};

use copepod_api::compose::{GROUPS_ANNOTATION_PREFIX, SERVICE_LABEL};
use copepod_interfaces::{CommandUser, ContainerImageConfig, UserAsked, UserIds};
use k8s_openapi::api::core::v1::{Pod, PodSecurityContext, SecurityContext};
use nix::{
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::Mode,
};

/// Files with users are small. A huge one would be an attack.
const USERS_MAX_BYTES: u64 = 1 << 20;

/// Resolves the `USER[:GROUP]` of `exec --user` in the root directory of a running container, and enforces
/// `runAsNonRoot`. A Compose service has that field only to satisfy the Pod Security level `restricted`, so it applies
/// only if the namespace `is_restricted`.
pub fn command_user(
    root: &Path,
    pod: &Pod,
    container: &str,
    requested: &str,
    is_restricted: bool,
) -> Result<CommandUser, String> {
    let spec = pod.spec.as_ref().ok_or("the pod has no spec")?;
    let found = spec.containers.iter().chain(spec.init_containers.iter().flatten()).find(|it| it.name == container);
    let found = found.ok_or("commands in an ephemeral container cannot run as another user")?;

    for (name, file) in requested.splitn(2, ':').zip(["etc/passwd", "etc/group"]) {
        if name.parse::<u32>().is_err() && !entries(&read_inside(root, file)).any(|entry| entry[0] == name) {
            return Err(format!("{name:?} is not in the container's /{file}; use another name, or a number"));
        }
    }

    let groups =
        pod.metadata.annotations.as_ref().and_then(|all| all.get(&format!("{GROUPS_ANNOTATION_PREFIX}{container}")));
    let image = ContainerImageConfig {
        user: requested.to_owned(),
        groups: groups.iter().flat_map(|groups| groups.split(',')).map(str::to_owned).collect(),
        ..ContainerImageConfig::default()
    };
    let of_pod = spec.security_context.clone().unwrap_or_default();
    let non_root = found.security_context.as_ref().and_then(|it| it.run_as_non_root).or(of_pod.run_as_non_root);
    let only_groups = PodSecurityContext { run_as_user: None, run_as_group: None, run_as_non_root: None, ..of_pod };
    let (ids, home) = user(root, &image, &SecurityContext::default(), &only_groups)?;

    if ids.uid == 0 && non_root == Some(true) {
        if !pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVICE_LABEL)) {
            return Err("the container has runAsNonRoot, so commands cannot run as root".into());
        }
        if is_restricted {
            return Err("the namespace has the Pod Security level restricted, so commands cannot run as root".into());
        }
    }
    // For the kernel, the largest number means that the ID does not change, which would leave the command root.
    let id_max = if spec.host_users == Some(false) { u32::from(u16::MAX) } else { i32::MAX.unsigned_abs() };
    if ids.uid.max(ids.gid) > id_max {
        return Err(format!("user and group IDs in this pod must be at most {id_max}"));
    }

    let has_own_home = found.env.iter().flatten().any(|variable| variable.name == "HOME");
    Ok(CommandUser { ids, home: (!has_own_home).then_some(home) })
}

/// The user of the container, and its home directory.
pub(super) fn user(
    rootfs: &Path,
    image: &ContainerImageConfig,
    security: &SecurityContext,
    pod_security: &PodSecurityContext,
) -> Result<(UserIds, String), String> {
    let said = security.run_as_user.or(pod_security.run_as_user);
    let (name, group) =
        image.user.split_once(':').map_or((image.user.as_str(), None), |(user, group)| (user, Some(group)));
    let name = match said {
        Some(user) => number("runAsUser", user)?.to_string(),
        None if name.is_empty() => "0".to_owned(),
        None => name.to_owned(),
    };
    let passwd = read_inside(rootfs, "etc/passwd");
    let groups_file = read_inside(rootfs, "etc/group");
    let known = entries(&passwd).find(|entry| entry[0] == name || entry.get(2) == Some(&name.as_str()));
    let field = |index: usize| known.as_ref().and_then(|entry| entry.get(index)).and_then(|id| id.parse::<u32>().ok());
    let uid = match name.parse::<u32>() {
        Ok(uid) => uid,
        Err(_) => {
            field(2).ok_or_else(|| format!("the image's user {name:?} is not in its /etc/passwd: use runAsUser"))?
        }
    };
    let gid = match (security.run_as_group.or(pod_security.run_as_group), group) {
        (Some(group), _) => number("runAsGroup", group)?,
        (None, Some(group)) if said.is_none() && !group.is_empty() => match group.parse::<u32>() {
            Ok(gid) => gid,
            Err(_) => entries(&groups_file)
                .find(|entry| entry[0] == group)
                .and_then(|entry| entry.get(2).and_then(|id| id.parse().ok()))
                .ok_or_else(|| format!("the image's group {group:?} is not in its /etc/group: use runAsGroup"))?,
        },
        _ => field(3).unwrap_or(0),
    };
    if security.run_as_non_root.or(pod_security.run_as_non_root) == Some(true) && uid == 0 {
        return Err(RUNS_AS_ROOT.into());
    }
    let mut groups = Vec::new();
    if pod_security.supplemental_groups_policy.as_deref() != Some("Strict")
        && let Some(known) = &known
    {
        let member = |entry: &Vec<&str>| entry.get(3).is_some_and(|members| members.split(',').any(|m| m == known[0]));
        groups.extend(entries(&groups_file).filter(member).filter_map(|entry| entry.get(2)?.parse::<u32>().ok()));
    }
    groups.extend(groups_said(pod_security)?);
    for name in &image.groups {
        let id = entries(&groups_file).find(|entry| entry[0] == name).and_then(|entry| entry[2].parse::<u32>().ok());
        groups.push(id.ok_or_else(|| format!("the group {name:?} of group_add is not in the image's /etc/group"))?);
    }
    // Otherwise a setgid program would rid the user of this group, and of what is denied to it (CVE-2023-25173).
    groups.push(gid);
    groups.sort_unstable();
    groups.dedup();
    let home = known.as_ref().and_then(|entry| entry.get(5)).filter(|home| !home.is_empty()).unwrap_or(&"/");
    Ok((UserIds { uid, gid, groups }, (*home).to_owned()))
}

/// The requested user, for a runtime that has the image's files and resolves it itself.
pub(super) fn requested_user(
    image: &ContainerImageConfig,
    security: &SecurityContext,
    pod_security: &PodSecurityContext,
) -> Result<UserAsked, String> {
    let said = security.run_as_user.or(pod_security.run_as_user);
    let of_image = image.user.split(':').next().unwrap_or_default();
    if security.run_as_non_root.or(pod_security.run_as_non_root) == Some(true) {
        let is_root = match said {
            Some(user) => user == 0,
            None => ["", "root"].contains(&of_image) || of_image.parse() == Ok(0),
        };
        if is_root {
            return Err(RUNS_AS_ROOT.into());
        }
        if said.is_none() && of_image.parse::<u32>().is_err() {
            return Err(format!(
                "container has runAsNonRoot and image has non-numeric user ({of_image}), cannot verify user is non-root: set runAsUser"
            ));
        }
    }
    let group = match security.run_as_group.or(pod_security.run_as_group) {
        Some(group) => Some(number("runAsGroup", group)?),
        None => None,
    };
    let user = match said {
        Some(user) => Some(number("runAsUser", user)?.to_string()),
        // CRI has no group without a user.
        None if group.is_some() => Some(if of_image.is_empty() { "0" } else { of_image }.to_owned()),
        None => None,
    };
    Ok(UserAsked {
        user,
        group,
        groups: groups_said(pod_security)?,
        is_strict: pod_security.supplemental_groups_policy.as_deref() == Some("Strict"),
    })
}

const RUNS_AS_ROOT: &str = "container has runAsNonRoot and image will run as root: set runAsUser, or use another image";

fn number(name: &str, value: i64) -> Result<u32, String> {
    u32::try_from(value).map_err(|_| format!("invalid {name} {value}: must be between 0 and {}", u32::MAX))
}

fn groups_said(pod_security: &PodSecurityContext) -> Result<Vec<u32>, String> {
    let said = pod_security.supplemental_groups.iter().flatten().chain(&pod_security.fs_group);
    said.map(|group| number("supplementalGroups", *group)).collect()
}

fn entries(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect::<Vec<_>>()).filter(|entry| entry.len() > 2)
}

/// Reads a small file of an image. Its links are resolved as if the image were the root of the machine.
fn read_inside(rootfs: &Path, path: &str) -> String {
    let read = || -> Option<String> {
        let root = open(rootfs, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
        // Only a regular file is opened, because a container may have put a pipe or a device at this path.
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let found = std::fs::File::from(openat2(&root, path, how).ok()?);
        if !found.metadata().ok()?.is_file() {
            return None;
        }

        let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
        let link = format!("/proc/self/fd/{}", found.as_raw_fd());
        let file = std::fs::File::from(open(link.as_str(), flags, Mode::empty()).ok()?);
        let mut text = String::new();
        file.take(USERS_MAX_BYTES).read_to_string(&mut text).ok()?;
        Some(text)
    };
    read().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_cannot_become_root_in_a_pod_that_forbids_it() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("etc")).unwrap();
        std::fs::write(root.path().join("etc/passwd"), "admin:x:0:0::/:\nweb:x:33:34::/var/web:\n").unwrap();
        let security = json!({"runAsNonRoot": true, "runAsUser": 1000, "fsGroup": 7});
        let pod = json!({"spec": {"securityContext": security, "containers": [{"name": "app"}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();

        let web = command_user(root.path(), &pod, "app", "web", false).unwrap();
        assert_eq!(web.ids, UserIds { uid: 33, gid: 34, groups: vec![7, 34] });
        assert_eq!(web.home.as_deref(), Some("/var/web"));

        for (requested, reason) in [
            ("admin", "runAsNonRoot"),
            ("00:5", "runAsNonRoot"),
            ("4294967295", "at most"),
            ("", "/etc/passwd"),
            ("web:staff", "/etc/group"),
        ] {
            assert!(
                command_user(root.path(), &pod, "app", requested, false).unwrap_err().contains(reason),
                "{requested}"
            );
        }

        let mut of_service = pod;
        of_service.metadata.labels = Some([(SERVICE_LABEL.to_owned(), "app".to_owned())].into());
        assert_eq!(command_user(root.path(), &of_service, "app", "admin", false).unwrap().ids.uid, 0);
        assert!(command_user(root.path(), &of_service, "app", "admin", true).unwrap_err().contains("restricted"));
    }

    fn who(image_user: &str, security: serde_json::Value, pod: serde_json::Value) -> Result<String, String> {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("etc")).unwrap();
        std::fs::write(root.path().join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/var/web:\n")
            .unwrap();
        std::fs::write(root.path().join("etc/group"), "root:x:0:\nwww:x:34:\nlogs:x:99:web,x\n").unwrap();
        let image = ContainerImageConfig { user: image_user.into(), ..ContainerImageConfig::default() };
        let security = serde_json::from_value(security).unwrap();
        let (user, home) = user(root.path(), &image, &security, &serde_json::from_value(pod).unwrap())?;
        Ok(format!("{}:{} {:?} {home}", user.uid, user.gid, user.groups))
    }

    #[test]
    fn users_come_from_the_spec_or_the_image() {
        let cases = [
            ("", json!({}), json!({}), Ok("0:0 [0] /root")),
            ("web", json!({}), json!({}), Ok("33:34 [34, 99] /var/web")),
            ("web", json!({}), json!({"supplementalGroupsPolicy": "Strict"}), Ok("33:34 [34] /var/web")),
            ("web:www", json!({}), json!({}), Ok("33:34 [34, 99] /var/web")),
            ("33:7", json!({}), json!({}), Ok("33:7 [7, 99] /var/web")),
            (
                "web",
                json!({"runAsUser": 1000}),
                json!({"fsGroup": 5, "supplementalGroups": [6, 5]}),
                Ok("1000:0 [0, 5, 6] /"),
            ),
            ("", json!({"runAsGroup": 8}), json!({"runAsUser": 33}), Ok("33:8 [8, 99] /var/web")),
            ("", json!({"runAsNonRoot": true}), json!({}), Err("runAsNonRoot")),
            ("ghost", json!({}), json!({}), Err("\"ghost\" is not in its /etc/passwd")),
            ("", json!({"runAsUser": -1}), json!({}), Err("runAsUser -1")),
        ];
        for (image, security, pod, expected) in cases {
            match (who(image, security.clone(), pod), expected) {
                (Ok(told), Ok(expected)) => assert_eq!(told, expected, "{image} {security}"),
                (Err(told), Err(expected)) => assert!(told.contains(expected), "{told}"),
                (told, _) => panic!("{image} {security}: {told:?}"),
            }
        }
    }

    #[test]
    fn users_of_images_out_of_sight_are_passed_on_as_they_were_said() {
        let asked = |image_user: &str, security: serde_json::Value| {
            let image = ContainerImageConfig { user: image_user.into(), ..ContainerImageConfig::default() };
            let security = serde_json::from_value(security).unwrap();
            requested_user(&image, &security, &PodSecurityContext::default())
                .map(|asked| (asked.user.unwrap_or_default(), asked.group.unwrap_or_default()))
        };
        assert_eq!(asked("web:www", json!({})), Ok(("".into(), 0)));
        assert_eq!(asked("web:www", json!({"runAsGroup": 8})), Ok(("web".into(), 8)));
        assert_eq!(asked("", json!({"runAsGroup": 8})), Ok(("0".into(), 8)));
        assert_eq!(asked("web", json!({"runAsUser": 7, "runAsNonRoot": true})), Ok(("7".into(), 0)));
        assert_eq!(asked("33", json!({"runAsNonRoot": true})), Ok(("".into(), 0)));
        for (image, told) in [("", "run as root"), ("0:5", "run as root"), ("web", "non-numeric user (web)")] {
            assert!(asked(image, json!({"runAsNonRoot": true})).unwrap_err().contains(told));
        }
    }

    #[test]
    fn files_of_an_image_are_read_as_if_it_were_the_machine() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc/hostname", root.path().join("link")).unwrap();
        assert_eq!(read_inside(root.path(), "link"), "");
    }
}

//! Security contexts of pods and containers.

use std::collections::BTreeSet;

use copepod_api::{
    pod::sysctl,
    validation::field::{FieldErrors, FieldPath},
};
use serde_json::Value;

use super::volumes::relative_path;
use crate::{
    json::{at, has, list_at, text_at},
    validation::field_checks::{one_of_at, report_invalid},
};

const PROFILES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];
const GROUP_CHANGES: &[&str] = &["Always", "OnRootMismatch"];
const SELINUX_CHANGES: &[&str] = &["MountOption", "Recursive"];
const GROUPS: &[&str] = &["Merge", "Strict"];
const PROFILE_NAME_MAX: usize = 4095;

pub fn of_pod(spec: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let context = at(spec, "securityContext");
    let own = path.at("securityContext");
    if at(spec, "hostPID") == true && at(spec, "shareProcessNamespace") == true {
        let why = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.invalid(own.at("shareProcessNamespace"), true, why);
    }
    if at(spec, "hostUsers") == false {
        for (field, shown) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
            if at(spec, field) == true {
                errors.forbidden(path.at(shown), "when `pod.Spec.HostUsers` is false");
            }
        }
    }
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        id(at(context, field), own.at(field), errors);
    }
    for (index, group) in list_at(context, "supplementalGroups").iter().enumerate() {
        id(group, own.at("supplementalGroups").index(index), errors);
    }
    for (field, supported) in [
        ("supplementalGroupsPolicy", GROUPS),
        ("fsGroupChangePolicy", GROUP_CHANGES),
        ("seLinuxChangePolicy", SELINUX_CHANGES),
    ] {
        one_of_at(context, field, own.at(field), supported, errors);
    }
    profiles(context, &own, errors);
    windows(at(context, "windowsOptions"), &own.at("windowsOptions"), errors);
    let mut known = BTreeSet::new();
    for (index, parameter) in list_at(context, "sysctls").iter().enumerate() {
        let path = own.at("sysctls");
        let path = path.index(index);
        let name = text_at(parameter, "name");
        kernel_parameter(name, spec, &path, errors);
        if !name.is_empty() && !known.insert(name) {
            errors.duplicate(path.at("name"), name);
        }
    }
}

pub fn of_container(context: &Value, has_own_users: bool, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for field in ["runAsUser", "runAsGroup"] {
        id(at(context, field), path.at(field), errors);
    }
    one_of_at(context, "procMount", path.at("procMount"), &["Default", "Unmasked"], errors);
    // An unmasked /proc requires a user namespace of the pod's own.
    if text_at(context, "procMount") == "Unmasked" && !has_own_users {
        errors.invalid(path.at("procMount"), "Unmasked", "`hostUsers` must be false to use `Unmasked`");
    }
    profiles(context, path, errors);
    windows(at(context, "windowsOptions"), &path.at("windowsOptions"), errors);
    if at(context, "allowPrivilegeEscalation") == false {
        if at(context, "privileged") == true {
            let why = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
            errors.invalid(path, "", why);
        }
        if list_at(context, "capabilities.add").iter().any(|name| name == "CAP_SYS_ADMIN") {
            let why = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            errors.invalid(path, "", why);
        }
    }
}

fn id(value: &Value, path: FieldPath<'_>, errors: &mut FieldErrors) {
    if let Some(id) = value.as_i64().filter(|id| !(0..=i64::from(i32::MAX)).contains(id)) {
        errors.invalid(path, id, "must be between 0 and 2147483647, inclusive");
    }
}

fn profiles(context: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for (field, what) in [("seccompProfile", "seccomp"), ("appArmorProfile", "AppArmor")] {
        if has(context, field) {
            profile(at(context, field), what, &path.at(field), errors);
        }
    }
}

/// Validates a seccomp or AppArmor profile: `Localhost` names one on the node, the other types name none.
fn profile(profile: &Value, what: &str, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let kind = text_at(profile, "type");
    let (name, own) = (text_at(profile, "localhostProfile"), path.at("localhostProfile"));
    match kind {
        "" => errors.required(path.at("type"), &format!("type is required when {what}Profile is set")),
        known if PROFILES.contains(&known) => {}
        other => errors.not_supported(path.at("type"), other, PROFILES),
    }
    let is_named = has(profile, "localhostProfile");
    match (kind, what) {
        ("Localhost", "seccomp") if is_named => relative_path(name, own, errors),
        ("Localhost", "AppArmor") if name.trim() != name => {
            errors.invalid(own, name, "must not be padded with whitespace")
        }
        ("Localhost", "AppArmor") if name.len() > PROFILE_NAME_MAX => errors.too_long(own, PROFILE_NAME_MAX),
        ("Localhost", "AppArmor") if !name.is_empty() => {}
        ("Localhost", _) => errors.required(own, &format!("must be set when {what} type is Localhost")),
        // An unknown type is the only error that is reported.
        (other, "AppArmor") if !PROFILES.contains(&other) => {}
        _ if is_named => errors.invalid(own, name, &format!("can only be set when {what} type is Localhost")),
        _ => {}
    }
}

/// No node runs Windows. The options are kept for clients that read them.
fn windows(options: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if has(options, "gmsaCredentialSpecName") {
        let name = text_at(options, "gmsaCredentialSpecName");
        crate::validation::field_checks::report_invalid(
            copepod_api::validation::names::dns_subdomain(name),
            name,
            path.at("gmsaCredentialSpecName"),
            errors,
        );
    }
    for field in ["gmsaCredentialSpec", "runAsUserName"] {
        if has(options, field) && text_at(options, field).is_empty() {
            errors.invalid(path.at(field), "", &format!("{field} cannot be an empty string"));
        }
    }
    let user = text_at(options, "runAsUserName");
    if !user.is_empty() {
        report_invalid(windows_user(user), user, path.at("runAsUserName"), errors);
    }
}

/// `user` or `domain\user`.
fn windows_user(text: &str) -> Result<(), String> {
    const FORBIDDEN: &str = "\"/\\:;|=,+*?<>@[]";
    const USER_MAX: usize = 104;
    const DOMAIN_MAX: usize = 255;
    let (domain, user) = text.split_once('\\').unwrap_or(("", text));
    if text.contains(char::is_control) {
        Err("runAsUserName cannot contain control characters".to_owned())
    } else if user.contains(|letter| FORBIDDEN.contains(letter)) {
        Err(format!("runAsUserName's User cannot contain the following characters: {FORBIDDEN}"))
    } else if user.trim_matches(['.', ' ']).is_empty() {
        Err("runAsUserName's User cannot be empty, or contain only periods or spaces".to_owned())
    } else if user.len() > USER_MAX || domain.len() > DOMAIN_MAX {
        Err(format!("runAsUserName's User may have {USER_MAX} characters, and its Domain {DOMAIN_MAX}"))
    } else {
        Ok(())
    }
}

/// Each node decides which kernel parameters it allows. Only those that no node could set for the pod are rejected
/// here.
fn kernel_parameter(name: &str, spec: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    if name.is_empty() {
        return errors.required(path.at("name"), "");
    }
    if !sysctl::is_name(name) {
        let why = "must be at most 253 characters long, and parts of lower case letters, digits, '-' and '_', which begin \
                   and end with a letter or digit, with '.' or '/' between them";
        return errors.invalid(path.at("name"), name, why);
    }
    let shared = match sysctl::SysctlNamespace::of(name) {
        Some(sysctl::SysctlNamespace::Net) => "hostNetwork",
        Some(sysctl::SysctlNamespace::Ipc) => "hostIPC",
        None => return,
    };
    if at(spec, shared) == true {
        errors.invalid(path.at("name"), name, &format!("may not be specified when '{shared}' is true"));
    }
}

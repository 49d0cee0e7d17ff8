//! The default AppArmor profile of containers. The machine's `apparmor_parser` compiles it for its kernel.
//!
//! An administrator may load another profile under the same name, and that one must stay. A loaded profile is therefore
//! replaced only if the kernel has exactly what one of our released profiles compiles to.

use std::{
    fs,
    io::{self, Write},
    path::Path,
    process::{Command, Stdio},
};

use crate::lsm;

pub const NAME: &str = "copepod-default";
const PROFILE: &str = include_str!("copepod-default.apparmor");

/// The profiles of earlier releases. When you change a released profile, add its rules here.
const RELEASED_PROFILES: [&str; 1] = [include_str!("copepod-default-0.4.0.apparmor")];

/// The kernel has a directory for each loaded profile here.
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/policy/profiles";

/// Loads the profile, unless the administrator or an earlier agent has loaded one of its name. Returns false if the
/// machine has no AppArmor.
pub fn load() -> io::Result<bool> {
    let Ok(loaded) = lsm::app_armor_profiles() else { return Ok(false) };
    if !loaded.contains(NAME) {
        run_parser("--replace", PROFILE)?;
    }
    Ok(true)
}

/// Replaces the loaded profile if it is that of an earlier release, and returns whether it was. The kernel applies the
/// new rules to running containers too.
pub fn replace_outdated() -> io::Result<bool> {
    let Some(loaded) = loaded_policy(Path::new(LOADED_PROFILES)) else { return Ok(false) };
    for released in RELEASED_PROFILES {
        if run_parser("--stdout", released)? == loaded {
            run_parser("--replace", PROFILE)?;
            return Ok(true);
        }
    }
    Ok(false)
}

/// A copy of the profile under another name, which stays loaded until this is dropped.
pub struct TemporaryProfile {
    name: String,
}

impl TemporaryProfile {
    pub fn load(name: &str) -> io::Result<TemporaryProfile> {
        run_parser("--replace", &PROFILE.replace(NAME, name))?;
        Ok(TemporaryProfile { name: name.to_owned() })
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for TemporaryProfile {
    fn drop(&mut self) {
        // If this fails, an unused profile remains until the next reboot.
        let _ = run_parser("--remove", &format!("profile {} {{}}\n", self.name));
    }
}

/// Returns the compiled profile as it was given to the kernel. `None` if it is not loaded, or if the kernel keeps no copy.
fn loaded_policy(profiles: &Path) -> Option<Vec<u8>> {
    let mut directories = fs::read_dir(profiles).ok()?.flatten().map(|entry| entry.path());
    let own = directories.find(|it| fs::read_to_string(it.join("name")).is_ok_and(|name| name.trim_end() == NAME))?;

    fs::read(own.join("raw_data")).ok()
}

/// Returns the parser's output.
fn run_parser(action: &str, profile: &str) -> io::Result<Vec<u8>> {
    let mut command = Command::new("apparmor_parser");
    command
        .args([action, "--skip-cache", "--quiet"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let started = command.spawn();
    let mut parser = started.map_err(|error| io::Error::new(error.kind(), format!("apparmor_parser: {error}")))?;
    if let Some(mut input) = parser.stdin.take() {
        // A parser that does not read its input says why.
        let _ = input.write_all(profile.as_bytes());
    }
    let output = parser.wait_with_output()?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(io::Error::other(format!("apparmor_parser: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loaded_policy_is_found_by_its_exact_name() {
        let profiles = tempfile::tempdir().unwrap();
        let add = |directory: &str, name: &str| {
            let directory = profiles.path().join(directory);
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("name"), format!("{name}\n")).unwrap();
            fs::write(directory.join("raw_data"), name).unwrap();
        };

        add("copepod-default-strict.3", "copepod-default-strict");
        assert_eq!(loaded_policy(profiles.path()), None);

        add("copepod-default.4", "copepod-default");
        assert_eq!(loaded_policy(profiles.path()).unwrap(), b"copepod-default");
    }
}

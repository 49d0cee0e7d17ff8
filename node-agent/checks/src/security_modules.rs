//! Whether AppArmor or SELinux confine containers on this machine.

use std::fs;

use copepod_interfaces::AppArmor;
use copepod_linux::{
    app_armor::{self, TemporaryProfile},
    lsm,
};
use copepod_settings::NodeSettings;

use crate::{MachineCheck, distribution::Distribution};

pub const APP_ARMOR: &str = "apparmor";

/// The AppArmor profile of the trial container.
pub enum TrialProfile {
    /// Containers get no profile by default.
    Unconfined,
    Loaded,
    /// No agent has loaded the profile yet, and a check must not leave it behind.
    Temporary(TemporaryProfile),
    /// AppArmor is enabled, but the profile cannot be loaded.
    Unavailable(MachineCheck),
}

impl TrialProfile {
    pub fn prepare(settings: &NodeSettings, distribution: Distribution) -> TrialProfile {
        // A CRI runtime brings its own profile.
        if settings.runtime_socket.is_some() || settings.default_app_armor_profile == Some(false) {
            return TrialProfile::Unconfined;
        }
        let Ok(loaded) = lsm::app_armor_profiles() else { return TrialProfile::Unconfined };
        if loaded.contains(app_armor::NAME) {
            return TrialProfile::Loaded;
        }

        match TemporaryProfile::load(&format!("copepod-check-{:08x}", rand::random::<u32>())) {
            Ok(profile) => TrialProfile::Temporary(profile),
            Err(error) => TrialProfile::Unavailable(MachineCheck::warning(
                APP_ARMOR,
                format!("AppArmor is on, but containers will run without a default profile: {error}"),
                distribution.install("apparmor"),
            )),
        }
    }

    pub fn for_container(&self) -> AppArmor {
        match self {
            TrialProfile::Unconfined | TrialProfile::Unavailable(_) => AppArmor::Unsaid,
            TrialProfile::Loaded => AppArmor::RuntimeDefault,
            TrialProfile::Temporary(profile) => AppArmor::Localhost(profile.name().to_owned()),
        }
    }

    /// Returns the check to report after a trial without findings.
    pub fn passed(&self) -> Option<MachineCheck> {
        match self {
            TrialProfile::Unconfined => None,
            TrialProfile::Unavailable(warning) => Some(warning.clone()),
            TrialProfile::Loaded | TrialProfile::Temporary(_) => {
                Some(MachineCheck::passed(APP_ARMOR, "a process signalled its child under the default profile"))
            }
        }
    }
}

pub fn signal_denied() -> MachineCheck {
    MachineCheck::warning(
        APP_ARMOR,
        "processes in containers cannot signal each other, which PostgreSQL and nginx need",
        "read the denials in `dmesg`. If you supplied the profile copepod-default, allow signals with \
         peer=copepod-default//&unconfined in it; otherwise reboot, so that the agent loads its current profile",
    )
}

pub fn check_selinux(settings: &NodeSettings) -> Option<MachineCheck> {
    let is_enforcing = fs::read_to_string("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.trim() == "1");

    // A CRI runtime brings its own labels.
    (is_enforcing && settings.runtime_socket.is_none()).then(|| {
        MachineCheck::warning(
            "selinux",
            "SELinux is enforcing, and the embedded runtime gives containers no label of their own",
            "to confine them with SELinux, use containerd or CRI-O with --runtime-socket",
        )
    })
}

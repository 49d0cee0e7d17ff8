//! Reports on the Node that installed updates of the operating system need a reboot.

use std::{fs, path::Path, time::Duration};

use copepod_api::{
    k8s_openapi::api::core::v1::Node,
    reboots::{REQUIRED_ANNOTATION, SIMULATION_VARIABLE},
};
use copepod_base::task;
use copepod_cluster_client::{ApiClient, collection};
use copepod_host::machine::{BOOT_ID, first_line};
use serde_json::json;

use crate::config::AgentConfig;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The files with which the packages of Debian and Ubuntu, and those of SUSE, ask for a reboot.
const MARKERS: [&str; 2] = ["run/reboot-required", "run/reboot-needed"];

/// Keeps the Node's annotation up to date. Hollow nodes and those of a local cluster have no machine to report on.
pub async fn keep_reported(config: &AgentConfig, api: &ApiClient) {
    if config.binaries.is_none() || std::env::var_os(SIMULATION_VARIABLE).is_some() {
        return std::future::pending().await;
    }

    let boot_id = first_line(BOOT_ID);
    let mut reported = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let check = task::blocking("pending updates", || {
            needs_reboot(Path::new("/"), &first_line("/proc/sys/kernel/osrelease"))
        });
        let Ok(is_required) = check.await else { continue };
        if reported == Some(is_required) {
            continue;
        }

        let patch = json!({"metadata": {"annotations": {REQUIRED_ANNOTATION: is_required.then_some(&boot_id)}}});
        match api.merge(&collection::<Node>(None), &config.name, &patch).await {
            Ok(_) => reported = Some(is_required),
            Err(error) => tracing::debug!(%error, "failed to report whether updates need a reboot; retrying"),
        }
    }
}

/// Whether a package has asked for a reboot, or a newer kernel than the running one is installed.
fn needs_reboot(root: &Path, running_kernel: &str) -> bool {
    if MARKERS.iter().any(|marker| root.join(marker).exists()) {
        return true;
    }

    // Without its image there, the running kernel may come from a hypervisor or from a container's host.
    let boot = root.join("boot");
    if !boot.join(format!("vmlinuz-{running_kernel}")).exists() {
        return false;
    }

    fs::read_dir(boot).into_iter().flatten().flatten().any(|entry| {
        let name = entry.file_name();
        let release = name.to_str().and_then(|name| name.strip_prefix("vmlinuz-"));
        release.is_some_and(|release| version(release) > version(running_kernel))
    })
}

/// The numbers with which a kernel's release begins.
fn version(release: &str) -> Vec<u64> {
    release.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_or_a_newer_kernel_needs_a_reboot() {
        for (files, expected) in [
            ("run/reboot-required", true),
            ("run/reboot-needed", true),
            ("boot/vmlinuz-6.1.0-9-amd64 boot/vmlinuz-6.1.0-10-amd64", true),
            ("boot/vmlinuz-6.1.0-9-amd64 boot/vmlinuz-6.1.0-8-amd64 boot/vmlinuz-0-rescue-1", false),
            ("boot/vmlinuz-6.1.0-9-amd64 boot/vmlinuz-6.1.0-9-rt-amd64", false),
            ("boot/vmlinuz-6.1.0-10-amd64", false),
        ] {
            let root = tempfile::tempdir().unwrap();
            for path in files.split(' ').map(|file| root.path().join(file)) {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, "").unwrap();
            }
            assert_eq!(needs_reboot(root.path(), "6.1.0-9-amd64"), expected, "{files}");
        }
    }
}

//! The trial: does what the start of a pod does, with the same code, and removes it again.
//!
//! It needs no image and syncs nothing, so it takes as long as a pod's start, also on a slow disk.

use std::path::{Path, PathBuf};

use copepod_interfaces::{AppArmor, Seccomp};
use copepod_linux::cgroup;
use copepod_network::trial::NetworkFeature;

use crate::{
    MachineCheck, cgroups,
    container::{NAME, TrialContainer, TrialOutcome},
    distribution::Distribution,
    kernel,
    root_file_system::{self, RootPlace},
    scratch, security_modules,
    threads::in_thread,
};

/// The directories and the cgroup of a trial. It removes them before and after, so they must be its own.
#[derive(Clone, Debug)]
pub struct TrialPlace {
    root: RootPlace,
    run_dir: PathBuf,
    cgroup: String,
    app_armor: AppArmor,
}

impl TrialPlace {
    /// The directories are those of the node for data, images and runtime state. They need not exist.
    pub fn new(id: &str, cgroup: String, [data_dir, images_dir, run_dir]: [&Path; 3]) -> TrialPlace {
        let root = RootPlace {
            layer: scratch::path_near(images_dir, &format!("{id}-layer")),
            container: scratch::path_near(&data_dir.join("containers"), &format!("{id}-root")),
        };
        TrialPlace { root, run_dir: scratch::path_near(run_dir, id), cgroup, app_armor: AppArmor::Unsaid }
    }

    /// Moves the trial's image and root file system to a directory that no other trial uses.
    pub fn with_root_in(self, directory: &Path) -> TrialPlace {
        let root = RootPlace { layer: directory.join("trial-layer"), container: directory.join("trial-root") };
        TrialPlace { root, ..self }
    }

    /// For a node whose containers get a profile by default.
    pub fn with_app_armor(self, app_armor: AppArmor) -> TrialPlace {
        TrialPlace { app_armor, ..self }
    }
}

/// Runs a container and creates a pod's network link. Returns a warning if pods run with a defect. The error is the first
/// cause that was found.
pub async fn try_pod(place: &TrialPlace) -> Result<Option<MachineCheck>, MachineCheck> {
    let distribution = Distribution::of_this_machine();
    let container = async {
        // A process that was killed during its trial has left that behind.
        clean(place).await;
        let outcome = try_container(place, distribution).await;
        clean(place).await;
        outcome
    };
    let link = kernel::try_network(NetworkFeature::Veth, PathBuf::new(), distribution);
    let (container, link) = tokio::join!(container, link);
    let warning = container?;
    link.map(|()| warning)
}

async fn try_container(place: &TrialPlace, distribution: Distribution) -> Result<Option<MachineCheck>, MachineCheck> {
    let root = place.root.clone();
    let mounted = blocking(move || {
        kernel::try_basics(distribution)?;
        root_file_system::mount(&root, distribution)
    });
    let rootfs = mounted.await?;
    let container = TrialContainer { run_dir: &place.run_dir, cgroup: &place.cgroup, rootfs: &rootfs };
    let error = match container.run(Seccomp::RuntimeDefault, place.app_armor.clone()).await {
        Ok(TrialOutcome::Passed) => return Ok(None),
        Ok(TrialOutcome::SignalDenied) => return Ok(Some(security_modules::signal_denied())),
        Err(error) => error,
    };

    let cgroup = place.cgroup.clone();
    let run_dir = place.run_dir.clone();
    blocking(move || {
        kernel::try_mount_attributes(distribution)?;
        root_file_system::try_writing(&run_dir.join("file"), "--run-dir")?;
        cgroups::try_cgroup(&cgroup, distribution)?;
        kernel::try_namespaces(distribution)
    })
    .await?;
    if place.app_armor != AppArmor::Unsaid && container.run(Seccomp::RuntimeDefault, AppArmor::Unsaid).await.is_ok() {
        let found = format!("containers do not start with the default AppArmor profile: {error}");
        let fix = "read the denials in `dmesg`, or start the agent with --default-app-armor-profile false";
        return Err(MachineCheck::failed(security_modules::APP_ARMOR, found, fix));
    }
    if container.run(Seccomp::Unconfined, AppArmor::Unsaid).await.is_ok() {
        let found = format!("containers start only without a seccomp filter: {error}");
        let fix = distribution.permit("boot a kernel with CONFIG_SECCOMP_FILTER");
        return Err(MachineCheck::failed("seccomp", found, fix));
    }
    let fix = distribution.permit("read the kernel's messages in `dmesg`; `copepod report` collects a bug report");
    Err(MachineCheck::failed(NAME, format!("a trial container did not run: {error}"), fix))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, MachineCheck> + Send + 'static,
) -> Result<T, MachineCheck> {
    in_thread(work).await.unwrap_or_else(|error| {
        let found = format!("cannot start a thread: {error}");
        Err(MachineCheck::failed(NAME, found, "check the machine's memory and its process limits"))
    })
}

async fn clean(place: &TrialPlace) {
    TrialContainer::remove(&place.run_dir).await;
    let place = place.clone();
    let cleaned = in_thread(move || {
        root_file_system::remove(&place.root);
        scratch::remove(&place.run_dir);
        cgroup::remove(&place.cgroup)
    });
    if let Err(error) = cleaned.await.and_then(|cleaned| cleaned) {
        tracing::warn!(%error, "failed to remove the cgroup of the trial container");
    }
}

//! Finds drivers. A driver is there while the socket of its registrar is in `plugins_registry`.

use std::{
    collections::BTreeMap,
    fs, io,
    os::{
        fd::AsFd,
        unix::fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use copepod_api::{Backoff, CollectMap, csi::ISCSI_DRIVER, persistent_volumes::LOCAL_PROVISIONER, validation::names};
use copepod_base::task;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::watch,
    task::{AbortHandle, JoinSet},
};

use crate::{
    CsiDriverClient, KubeletDirectory,
    directory::{CSI_PLUGIN, PLUGINS_REGISTRY, create_private},
    driver::{call, channel},
    iscsi,
    registration::{InfoRequest, PluginInfo, RegistrationStatus, registration_client::RegistrationClient},
};

/// A socket is there a moment before its program listens.
const RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(10));

/// How often the directory is read without news of the kernel, which may be out of watches.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// A registrar that restarts makes another socket under the same name. Its time of creation tells them apart.
type PluginSocket = (PathBuf, i64, i64);

/// The drivers of a node.
pub struct CsiDrivers {
    directory: KubeletDirectory,
    iscsi: OnceLock<Arc<CsiDriverClient>>,
    registered: watch::Sender<BTreeMap<PluginSocket, Arc<CsiDriverClient>>>,
}

impl CsiDrivers {
    pub fn new(directory: KubeletDirectory) -> CsiDrivers {
        CsiDrivers { directory, iscsi: OnceLock::new(), registered: watch::Sender::default() }
    }

    /// All registered drivers by name. While one is upgraded, it may have two sockets; the newer one counts.
    pub fn all(&self) -> BTreeMap<String, Arc<CsiDriverClient>> {
        let registered = self.registered.borrow();
        let mut by_age: Vec<_> = registered.iter().collect();
        by_age.sort_by_key(|((_, seconds, nanoseconds), _)| (*seconds, *nanoseconds));
        by_age.into_iter().map(|(_, driver)| (driver.name.clone(), driver.clone())).collect_map()
    }

    pub fn get(&self, name: &str) -> Result<Arc<CsiDriverClient>, String> {
        if name == ISCSI_DRIVER {
            return Ok(self.iscsi.get_or_init(|| Arc::new(iscsi::driver(self.directory.clone()))).clone());
        }
        self.all().remove(name).ok_or_else(|| {
            format!(
                "driver name {name} not found in the list of registered CSI drivers: check that its pod is running \
                 on this node"
            )
        })
    }

    /// Returns when a driver comes or goes after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut registered = self.registered.subscribe();
        async move { drop(registered.changed().await) }
    }

    /// Registers drivers as they come. Runs for as long as the agent does.
    pub async fn watch(self: &Arc<CsiDrivers>) {
        let registry = self.directory.join(PLUGINS_REGISTRY);
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok();
        let copy = inotify.as_ref().and_then(|inotify| inotify.as_fd().try_clone_to_owned().ok());
        // SAFETY: the descriptor is owned, and stays open and the same for as long as it is registered.
        let news = copy.and_then(|copy| unsafe { AsyncFd::register_with_interest(copy, Interest::READABLE) }.ok());
        let mut tasks = JoinSet::new();
        let mut known: BTreeMap<PluginSocket, AbortHandle> = BTreeMap::new();
        loop {
            if let Err(error) = self.directory.create() {
                tracing::warn!(directory = %registry.display(), %error, "failed to create the plugin directory; CSI drivers cannot register");
            }
            let found = sockets(&registry, inotify.as_ref());
            known.extract_if(.., |socket, _| !found.contains(socket)).for_each(|(_, task)| task.abort());
            self.registered.send_if_modified(|all| all.extract_if(.., |socket, _| !found.contains(socket)).count() > 0);
            for socket in found {
                known.entry(socket.clone()).or_insert_with(|| {
                    task::isolated_in(&mut tasks, "CSI registration", self.clone().register(socket))
                });
            }
            while tasks.try_join_next().is_some() {}
            match inotify.as_ref().zip(news.as_ref()) {
                Some((inotify, news)) => {
                    let read = news.async_io(Interest::READABLE, |_| inotify.read_events().map_err(io::Error::from));
                    let _ = tokio::time::timeout(LOOK_AGAIN, read).await;
                }
                None => tokio::time::sleep(LOOK_AGAIN).await,
            }
        }
    }

    /// Tries until the plugin at a socket is registered, or is known to be no driver that this node can use.
    async fn register(self: Arc<CsiDrivers>, socket: PluginSocket) {
        let mut pause = RETRY.first;
        while let Err(why) = self.try_to_register(&socket).await {
            if pause < RETRY.max && RETRY.after(pause) == RETRY.max {
                tracing::warn!(socket = %socket.0.display(), why, "failed to register a plugin; retrying");
            }
            tokio::time::sleep(pause).await;
            pause = RETRY.after(pause);
        }
    }

    async fn try_to_register(&self, socket: &PluginSocket) -> Result<(), String> {
        let mut registrar = RegistrationClient::new(channel(&socket.0));
        let info = call("GetInfo", registrar.get_info(InfoRequest {})).await.map_err(|error| error.to_string())?;
        let error = refusal(&info).unwrap_or_default();
        if error.is_empty() {
            let named = PathBuf::from(info.endpoint.trim_start_matches("unix://"));
            let endpoint = match info.endpoint.is_empty() {
                true => socket.0.clone(),
                false => self.directory.translate(&named).unwrap_or(named),
            };
            let driver = CsiDriverClient::connect(&info.name, &endpoint).await.map_err(|error| error.to_string())?;
            create_private(&self.directory.join(CSI_PLUGIN)).map_err(|error| error.to_string())?;
            tracing::info!(driver = info.name, "CSI driver registered");
            self.registered.send_modify(|all| drop(all.insert(socket.clone(), Arc::new(driver))));
        } else {
            tracing::warn!(plugin = info.name, error, "rejected a plugin");
        }
        let status = RegistrationStatus { plugin_registered: error.is_empty(), error };
        // A registrar that is refused ends at once, without an answer.
        let _ = call("NotifyRegistrationStatus", registrar.notify_registration_status(status)).await;
        Ok(())
    }
}

/// Why a plugin cannot be used.
fn refusal(info: &PluginInfo) -> Option<String> {
    let speaks_one = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    if info.r#type != "CSIPlugin" {
        Some(format!("unsupported plugin type {:?}: expected CSIPlugin", info.r#type))
    } else if let Err(why) = names::dns_subdomain(&info.name.to_lowercase()) {
        Some(format!("invalid driver name {:?}: {why}", info.name))
    } else if [LOCAL_PROVISIONER, ISCSI_DRIVER].contains(&info.name.as_str()) {
        Some(format!("the name {} is reserved for a built-in driver", info.name))
    } else if !info.supported_versions.iter().any(speaks_one) {
        Some(format!("this node requires CSI 1.x, but the driver supports {:?}", info.supported_versions))
    } else {
        None
    }
}

/// The sockets in and below a directory. Each directory is watched before it is read, so nothing falls in between.
fn sockets(directory: &Path, inotify: Option<&Inotify>) -> Vec<PluginSocket> {
    let changes = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE;
    let _ = inotify.map(|inotify| inotify.add_watch(directory, changes));
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            _ if entry.file_name().as_encoded_bytes().starts_with(b".") => (),
            Ok(it) if it.is_dir() => found.extend(sockets(&entry.path(), inotify)),
            Ok(it) if it.file_type().is_socket() => found.push((entry.path(), it.mtime(), it.mtime_nsec())),
            _ => (),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_that_is_refused_is_told_why() {
        let refused = |kind: &str, name: &str, version: &str| {
            let supported_versions = vec![version.to_owned()];
            refusal(&PluginInfo { r#type: kind.into(), name: name.into(), endpoint: String::new(), supported_versions })
        };
        assert_eq!(refused("CSIPlugin", "Disks.example.org", "v1.11.0"), None);
        assert!(refused("DRAPlugin", "gpu.example.org", "1.0.0").unwrap().contains("DRAPlugin"));
        assert!(refused("CSIPlugin", "../../etc", "1.0.0").unwrap().contains("invalid driver name"));
        assert!(refused("CSIPlugin", "local.copepod.io", "1.0.0").unwrap().contains("built-in"));
        assert!(refused("CSIPlugin", "old.example.org", "0.3.0").unwrap().contains("requires CSI 1"));
    }
}

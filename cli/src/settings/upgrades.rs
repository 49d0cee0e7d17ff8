//! The settings that servers and agents have for upgrades, and the start of the binary that an upgrade has selected.

use std::{
    ffi::OsString,
    fs::{File, TryLockError},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use clap::{ArgAction, Args};
use copepod_api::decode::{DecodeLimits, yaml_documents};
use copepod_binaries::{BinaryStore, CHECK_PASSED, UpgradePolicy, parse_key};
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os::paths,
};

use super::{FILE, files};

#[derive(Args)]
pub struct UpgradeSettingsArgs {
    /// Allow `copepod upgrade` to replace the binary on this machine
    #[arg(long, env = "COPEPOD_REMOTE_UPGRADES", value_name = "BOOL", action = ArgAction::Set, default_value_t = true)]
    remote_upgrades: bool,
    /// Trusted minisign public key; can be repeated. If set, `copepod upgrade` accepts only binaries signed with a
    /// trusted key
    #[arg(long, env = "COPEPOD_UPGRADE_KEY", value_name = "KEY", value_delimiter = ',', value_parser = parse_key)]
    upgrade_key: Vec<String>,
    /// Exit once the settings have been read: `copepod_binaries::CHECK_FLAG`
    #[arg(long, hide = true)]
    check_settings: bool,
}

impl UpgradeSettingsArgs {
    /// Call this once all other settings are known to be valid. `None` if this run was only to check them.
    /// The file holds the lock on the data directory.
    pub fn open(&self, data_dir: &Path) -> CliResult<Option<(Arc<BinaryStore>, File)>> {
        if self.check_settings {
            println!("{CHECK_PASSED}");
            return Ok(None);
        }
        let lock = lock(data_dir)?;
        let policy = UpgradePolicy { allows_remote_upgrades: self.remote_upgrades, keys: self.upgrade_key.clone() };
        Ok(Some((BinaryStore::open(data_dir, policy, std::env::args_os().skip(1).collect()), lock)))
    }
}

/// Locks the directory itself, which works on a full disk. A process that was just killed gets a second to end.
fn lock(data_dir: &Path) -> CliResult<File> {
    copepod_base::create_directories(data_dir, 0o755).context(data_dir.display())?;
    let directory = File::open(data_dir).context(data_dir.display())?;
    for _ in 0..20 {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(50)),
            Err(TryLockError::Error(error)) => return Err(error).context(data_dir.display()),
        }
    }
    Err(CliError::new(format!("{} is in use by another running server or agent", data_dir.display())).hint(
        "see its state with `copepod agent status` or `copepod server list`; another one needs its own --data-dir",
    ))
}

/// Hands `copepod server …` and `copepod agent …` to the binary that an upgrade has selected, if there is one.
pub fn launch_selected_binary(arguments: &[OsString]) {
    if let Some(data_dir) = data_dir(arguments) {
        copepod_binaries::launch(&data_dir, &arguments[1..]);
    }
}

/// Reads nothing else of the command line and the files: they may have settings that only the newer binary knows.
fn data_dir(arguments: &[OsString]) -> Option<PathBuf> {
    let (role, default) = match arguments.get(1)?.to_str()? {
        "server" => ("server", paths::SERVER_DIR),
        "agent" => ("agent", paths::AGENT_DIR),
        _ => return None,
    };
    let given = |flag: &str, variable: &str| {
        let separate = arguments.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1].clone());
        let joined =
            || arguments.iter().find_map(|it| Some(it.to_str()?.strip_prefix(flag)?.strip_prefix('=')?.into()));
        separate.or_else(joined).or_else(|| std::env::var_os(variable)).map(PathBuf::from)
    };
    let configured = || {
        let files = files::files(&given("--config", "COPEPOD_CONFIG").unwrap_or_else(|| FILE.into())).ok()?;
        let read = |file: PathBuf| yaml_documents(&std::fs::read(file).ok()?, &DecodeLimits::default()).ok();
        let documents = files.into_iter().filter_map(read).flatten();
        documents.rev().find_map(|document| document.value[role]["dataDir"].as_str().map(PathBuf::from))
    };
    Some(given("--data-dir", "COPEPOD_DATA_DIR").or_else(configured).unwrap_or_else(|| default.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_data_directory_is_found_among_unknown_settings() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("config.yaml");
        std::fs::write(&file, "agent: {dataDir: /first}\n---\nagent: {dataDir: /a, future: 1}\n").unwrap();
        let found = |words: &str| {
            let line = format!("copepod {words} --future --config {}", file.display());
            data_dir(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
        };
        let cases = [("agent", "/a"), ("agent status --data-dir /b", "/b"), ("server --data-dir=/c", "/c")];
        for (words, expected) in cases.into_iter().chain([("server", paths::SERVER_DIR)]) {
            assert_eq!(found(words), Some(expected.into()), "{words}");
        }
        assert_eq!(found("get pods"), None);
    }
}

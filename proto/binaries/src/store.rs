//! Carries out the leader's orders on one machine.

use std::{
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::{
        fs::{FileExt, OpenOptionsExt},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use copepod_api::{Status, StatusResult, Timestamp};
use copepod_base::{AtomicFile, Durability, create_directories, lock, sync_parent, task};
use copepod_upgrades::{
    BINARY_BYTES_MAX, BinaryChunk, MachineOrder, MachineReport, ReleaseBinary, TrialFailure, decode_message,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    identity::{OWN_BINARY, read_build, running_build, sha256},
    signature::verify_signature,
    state::{BinaryDirectory, BinarySelection, BinaryTrial, fingerprint},
    watchdog::{self, WATCHDOG_COMMAND},
};

/// With this flag after its other arguments, a daemon checks its settings, prints `CHECK_PASSED` and exits.
pub const CHECK_FLAG: &str = "--check-settings";
pub const CHECK_PASSED: &str = "the settings are valid";
const CHECK_MAX: Duration = Duration::from_secs(20);

/// How long a new binary must be healthy without a break. By then it has applied the log, or taken over its pods.
const HEALTHY_MIN: Duration = Duration::from_secs(5);
const HEALTH_INTERVAL: Duration = Duration::from_millis(200);

/// Time for the answer to leave before the daemon stops.
const ANSWER_TIME: Duration = Duration::from_millis(200);

/// A binary that was sent more recently may belong to another command that is still uploading or checking.
const UNUSED_MIN: Duration = Duration::from_secs(3600);

/// Disk space that binaries never take, because the Raft log and the journal need it.
const RESERVED_BYTES: u64 = 256 << 20;

#[derive(Clone, Debug)]
pub struct UpgradePolicy {
    pub allows_remote_upgrades: bool,
    /// If there are any, a binary must be signed with one of these minisign keys.
    pub keys: Vec<String>,
}

/// The binaries of one running server or agent.
#[derive(Debug)]
pub struct BinaryStore {
    directory: BinaryDirectory,
    policy: UpgradePolicy,
    /// The daemon's arguments, without the program's name.
    arguments: Vec<OsString>,
    state: Mutex<StoreState>,
    /// Held while a chunk is written.
    storing: Mutex<()>,
    /// Held while the running binary is read. A leader that loses patience asks again, and must not multiply that work.
    hashing: Mutex<()>,
    restart: CancellationToken,
    /// This binary has passed its trial.
    confirmed: CancellationToken,
}

#[derive(Debug)]
struct StoreState {
    selection: BinarySelection,
    /// Computed when it is first asked for, because that reads the whole binary.
    running: Option<ReleaseBinary>,
}

impl BinaryStore {
    /// Call this first at a daemon's start, within its runtime. It records the failure of a trial that is over.
    pub fn open(data_dir: &Path, policy: UpgradePolicy, arguments: Vec<OsString>) -> Arc<BinaryStore> {
        let directory = BinaryDirectory::of(data_dir);
        let stored = directory.read().unwrap_or_else(|error| {
            tracing::warn!(%error, directory = %directory.0.display(), "cannot read which binary is selected");
            BinarySelection::default()
        });
        let (mut selection, own) = (stored.clone(), directory.running());
        if own.is_some() {
            watchdog::reap_inherited_children();
        }
        if let Some(trial) = selection.trial.take_if(|trial| own.as_ref() != Some(&trial.binary.sha256)) {
            let message = watchdog::post_mortem(&trial);
            tracing::error!("the upgrade failed: {}", message.lines().next().unwrap_or_default());
            selection.failure = Some(TrialFailure { rollout: trial.rollout, message });
        }
        if own.is_none() {
            // The installed binary was replaced. If only to match the selected one, the way back stays the same.
            let replaced = selection.current.take().filter(|current| current.build != *running_build());
            selection.previous = replaced.or(selection.previous);
        }
        if selection != stored
            && let Err(error) = directory.write(&selection)
        {
            tracing::warn!(%error, "failed to record which binary runs");
        }
        if own.is_none() {
            selection.installed_path = std::env::current_exe().unwrap_or_default();
            selection.installed_fingerprint = fingerprint(Path::new(OWN_BINARY));
        }
        let running = selection.trial.as_ref().map(|trial| trial.binary.clone()).or_else(|| selection.current.clone());
        let running = running.filter(|running| own.as_ref() == Some(&running.sha256));
        let state = Mutex::new(StoreState { selection, running });
        Arc::new(BinaryStore {
            directory,
            policy,
            arguments,
            state,
            storing: Mutex::default(),
            hashing: Mutex::default(),
            restart: CancellationToken::new(),
            confirmed: CancellationToken::new(),
        })
    }

    /// Carries out an encoded `MachineOrder`. A refusal has a code below 500; sending the order again will not help.
    pub async fn obey(self: &Arc<Self>, message: Vec<u8>) -> StatusResult<MachineReport> {
        match decode_message(&message)?.0 {
            MachineOrder::Report => (),
            MachineOrder::AwaitTrial => {
                let is_on_trial = lock(&self.state).selection.trial.is_some();
                if is_on_trial && !self.is_restarting() {
                    let _ = timeout(HEALTHY_MIN, self.confirmed.cancelled()).await;
                }
            }
            MachineOrder::Store(chunk) => {
                self.blocking(move |store| store.append(&chunk, decode_message::<MachineOrder>(&message)?.1)).await?;
            }
            MachineOrder::Check { binary } => self.check(binary).await?,
            MachineOrder::Switch { binary, rollout, timeout_seconds } => {
                self.check(binary.clone()).await?;
                self.blocking(move |store| store.begin_trial(binary, rollout, timeout_seconds)).await?;
            }
        }
        self.blocking(BinaryStore::report).await
    }

    /// Where a stored binary is.
    pub fn path(&self, sha256: &str) -> PathBuf {
        self.directory.binary(sha256)
    }

    /// Has `supervise` stop the daemon and run the same binary again, in the same process. That is how a daemon takes
    /// a new address of its machine to all its parts.
    pub fn restart(&self) {
        self.restart.cancel();
    }

    /// Whether the daemon stops only to start again, perhaps with another binary.
    pub fn is_restarting(&self) -> bool {
        self.restart.is_cancelled()
    }

    /// Runs a daemon until `stop`, or until it is to switch: then it does not return. The daemon gets a token that stops
    /// it in either case.
    pub async fn supervise<T, F: Future<Output = T>>(
        &self,
        stop: &CancellationToken,
        daemon: impl FnOnce(CancellationToken) -> F,
    ) -> T {
        let own_stop = stop.child_token();
        let restart = async {
            self.restart.cancelled().await;
            sleep(ANSWER_TIME).await;
            own_stop.cancel();
            std::future::pending().await
        };
        let ended = tokio::select! { ended = daemon(own_stop.clone()) => ended, never = restart => never };
        let mut state = lock(&self.state);
        let Some(trial) = state.selection.trial.clone() else {
            if self.is_restarting() && !stop.is_cancelled() {
                // The path keeps the process's name. It does not exist if a package has replaced the file.
                let path = std::env::current_exe().ok().filter(|path| path.exists());
                let error = Command::new(path.unwrap_or_else(|| OWN_BINARY.into())).args(&self.arguments).exec();
                tracing::error!(%error, "failed to restart");
            }
            return ended;
        };
        if stop.is_cancelled() {
            // Without a trial, the watchdog does not undo the stop.
            let message = format!("it was stopped while it tried {}", trial.binary.build.name());
            let failure = Some(TrialFailure { rollout: trial.rollout, message });
            let selection = BinarySelection { trial: None, failure, ..state.selection.clone() };
            let _ = self.select(&mut state, selection);
        } else if self.is_restarting() {
            tracing::info!(version = trial.binary.build.name(), "restarting with another binary");
            let error = self.directory.execute(&trial.binary.sha256, &self.arguments);
            tracing::error!(%error, "failed to run the new binary");
        }
        ended
    }

    /// If this binary is on trial, selects it once the daemon has been healthy for long enough.
    pub async fn confirm_when_healthy<F: Future<Output = bool>>(&self, is_healthy: impl Fn() -> F) {
        let Some(trial) = lock(&self.state).selection.trial.clone().filter(|_| !self.is_restarting()) else { return };
        let mut healthy_since: Option<Instant> = None;
        loop {
            healthy_since = is_healthy().await.then(|| healthy_since.unwrap_or_else(Instant::now));
            if healthy_since.is_some_and(|since| since.elapsed() >= HEALTHY_MIN) {
                let mut state = lock(&self.state);
                let (current, previous) = (Some(trial.binary.clone()), state.selection.current.clone());
                let selection = BinarySelection { current, previous, trial: None, ..state.selection.clone() };
                match self.select(&mut state, selection) {
                    Ok(()) => {
                        self.confirmed.cancel();
                        return tracing::info!(version = trial.binary.build.name(), "the new binary is healthy");
                    }
                    Err(error) => tracing::warn!(%error, "failed to select the new binary; retrying"),
                }
            }
            sleep(HEALTH_INTERVAL).await;
        }
    }

    fn select(&self, state: &mut StoreState, selection: BinarySelection) -> io::Result<()> {
        self.directory.write(&selection).map(|()| state.selection = selection)
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&BinaryStore) -> StatusResult<T> + Send + 'static,
    ) -> StatusResult<T> {
        let store = self.clone();
        task::blocking("binary store", move || work(&store)).await.map_err(Status::internal)?
    }

    fn failed(&self) -> impl Fn(io::Error) -> Status {
        |error| refusal(format!("{}: {error}", self.directory.0.display()))
    }

    fn running(&self) -> StatusResult<ReleaseBinary> {
        let _alone = copepod_base::lock(&self.hashing);
        if let Some(running) = lock(&self.state).running.clone() {
            return Ok(running);
        }
        let file = File::open(OWN_BINARY).map_err(Status::internal)?;
        let size = file.metadata().map_err(Status::internal)?.len();
        let sha256 = sha256(file).map_err(Status::internal)?;
        let running = ReleaseBinary { build: running_build().clone(), sha256, size, signature: None };
        Ok(lock(&self.state).running.insert(running).clone())
    }

    fn report(&self) -> StatusResult<MachineReport> {
        let (running, selection) = (self.running()?, lock(&self.state).selection.clone());
        let is_stored = |sha256: &str| self.path(sha256).is_file();
        let disk = self.directory.0.ancestors().find_map(|directory| nix::sys::statvfs::statvfs(directory).ok());
        let free = disk.map_or(0, |disk| disk.blocks_available().saturating_mul(disk.fragment_size()));
        let needed = RESERVED_BYTES + if is_stored(&running.sha256) { 0 } else { running.size };
        Ok(MachineReport {
            running,
            previous: selection.previous.filter(|previous| is_stored(&previous.sha256)),
            stored: self.names().filter(|name| is_stored(name)).collect(),
            is_on_trial: selection.trial.is_some(),
            failure: selection.failure,
            allows_remote_upgrades: self.policy.allows_remote_upgrades,
            requires_signature: !self.policy.keys.is_empty(),
            room_bytes: free.saturating_sub(needed),
        })
    }

    fn names(&self) -> impl Iterator<Item = String> {
        let entries = fs::read_dir(&self.directory.0).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| is_sha256(name))
    }

    /// A machine stores a binary even if it will not run it: as the leader it has to pass it on.
    fn append(&self, chunk: &BinaryChunk, bytes: &[u8]) -> StatusResult<()> {
        let end = chunk.offset.saturating_add(bytes.len() as u64);
        if !is_sha256(&chunk.sha256) || end > chunk.size || chunk.size > BINARY_BYTES_MAX {
            return Err(refusal("invalid checksum, offset or size; a binary may have at most 1 GiB"));
        }
        let path = self.path(&chunk.sha256);
        let (part, directory) = (path.with_extension("part"), self.directory.0.join(&chunk.sha256));
        let _alone = copepod_base::lock(&self.storing);
        let _ = File::open(&directory).and_then(|directory| directory.set_modified(SystemTime::now()));
        if path.is_file() {
            return Ok(());
        }
        if chunk.offset == 0 {
            self.prune(&chunk.keep, UNUSED_MIN);
            if chunk.size > self.report()?.room_bytes {
                self.prune(&chunk.keep, Duration::ZERO);
            }
            if let Some(missing) = chunk.size.checked_sub(self.report()?.room_bytes).filter(|missing| *missing > 0) {
                let missing = missing.div_ceil(1 << 20);
                return Err(refusal(format!("{} needs {missing} MiB more disk space", self.directory.0.display())));
            }
            create_directories(&directory, 0o700).map_err(self.failed())?;
        }
        // Two commands may send the same binary at once, so a chunk may come again.
        if fs::metadata(&part).map_or(0, |part| part.len()) < chunk.offset {
            return Err(Status::unavailable("the transfer of the binary was interrupted"));
        }
        let write = || {
            let file = File::options().write(true).create(true).truncate(false).mode(0o700).open(&part)?;
            file.write_all_at(bytes, chunk.offset)?;
            if end < chunk.size {
                return Ok(());
            }
            file.set_len(chunk.size)?;
            file.sync_all()?;
            if sha256(File::open(&part)?)? != chunk.sha256 {
                return Err(io::Error::other("the binary does not match its checksum"));
            }
            fs::rename(&part, &path).and_then(|()| sync_parent(&path))
        };
        write().inspect_err(|_| drop(fs::remove_file(&part))).map_err(self.failed())
    }

    /// Deletes what is not selected and has not been sent for `unused_min`. Running processes keep a deleted binary.
    fn prune(&self, keep: &[String], unused_min: Duration) {
        let selection = lock(&self.state).selection.clone();
        let used = [selection.current, selection.previous, selection.trial.map(|trial| trial.binary)];
        let is_used = |name: &String| keep.contains(name) || used.iter().flatten().any(|used| used.sha256 == *name);
        for name in self.names().filter(|name| !is_used(name)) {
            let directory = self.directory.0.join(name);
            let sent = fs::metadata(&directory).and_then(|directory| directory.modified());
            if sent.is_ok_and(|sent| sent.elapsed().unwrap_or_default() >= unused_min) {
                let _ = fs::remove_dir_all(&directory);
            }
        }
    }

    async fn check(self: &Arc<Self>, binary: ReleaseBinary) -> StatusResult<()> {
        let (path, name) = (self.path(&binary.sha256), binary.build.name());
        self.blocking(move |store| store.verify(&binary)).await?;
        let mut command = tokio::process::Command::new(&path);
        command
            .args(&self.arguments)
            .arg(CHECK_FLAG)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = timeout(CHECK_MAX, command.output()).await;
        let output = output.map_err(|_| refusal(format!("{name} hangs at its start ({} s)", CHECK_MAX.as_secs())))?;
        let output = output.map_err(|error| refusal(format!("cannot run {}: {error}", path.display())))?;
        if output.status.success() && output.stdout.starts_with(CHECK_PASSED.as_bytes()) {
            return Ok(());
        }
        let said = String::from_utf8_lossy(&output.stderr[..output.stderr.len().min(2048)]);
        Err(refusal(match said.trim() {
            "" => format!("{name} does not start: it ends without a message ({})", output.status),
            said => format!("{name} does not start on this machine ({}): {said}", output.status),
        }))
    }

    /// Everything that must hold before the binary is run even once.
    fn verify(&self, binary: &ReleaseBinary) -> StatusResult<()> {
        if !self.policy.allows_remote_upgrades {
            return Err(refusal("remoteUpgrades is set to false"));
        }
        if !is_sha256(&binary.sha256) {
            return Err(refusal("invalid checksum"));
        }
        let open = || File::open(self.path(&binary.sha256)).map_err(self.failed());
        if sha256(open()?).map_err(self.failed())? != binary.sha256 {
            let _ = fs::remove_file(self.path(&binary.sha256));
            return Err(refusal("the stored binary was damaged and has been deleted; run the upgrade again"));
        }
        let build = read_build(&mut open()?).map_err(|what| refusal(format!("the file {what}")))?;
        if build != binary.build || build.architecture != running_build().architecture {
            return Err(refusal(format!("the file is `{build}`, and cannot replace `{}`", running_build())));
        }
        let has_run_here = lock(&self.state).selection.previous.as_ref().is_some_and(|it| it.sha256 == binary.sha256);
        if self.policy.keys.is_empty() || has_run_here {
            return Ok(());
        }
        let signature = binary.signature.as_deref().ok_or_else(|| refusal("upgradeKey requires a signed binary"))?;
        verify_signature(&self.policy.keys, signature, open()?).map_err(refusal)
    }

    fn begin_trial(&self, binary: ReleaseBinary, rollout: u64, timeout_seconds: u32) -> StatusResult<()> {
        let running = self.running()?;
        // From the process, because a package may have replaced the installed file.
        let copy = self.path(&running.sha256);
        let keep_running = || {
            create_directories(&self.directory.0.join(&running.sha256), 0o700)?;
            let mut file = AtomicFile::create(&copy, 0o700)?;
            io::copy(&mut File::open(OWN_BINARY)?, &mut file)?;
            file.commit(Durability::PowerCuts)
        };
        if !copy.is_file() {
            keep_running().map_err(self.failed())?;
        }
        let mut state = lock(&self.state);
        let before = state.selection.clone();
        if before.trial.is_some() || binary.sha256 == running.sha256 {
            return Ok(());
        }
        let (boot_id, pid, log_offset) = (watchdog::boot_id(), std::process::id(), watchdog::log_offset());
        let trial =
            BinaryTrial { binary, rollout, started: Timestamp::now(), timeout_seconds, boot_id, pid, log_offset };
        let selection = BinarySelection {
            installed_fingerprint: fingerprint(&before.installed_path).or(before.installed_fingerprint.clone()),
            current: Some(running),
            trial: Some(trial),
            failure: None,
            ..before.clone()
        };
        self.select(&mut state, selection).map_err(self.failed())?;
        let mut watchdog = Command::new(&copy);
        watchdog.arg(WATCHDOG_COMMAND).arg(&self.directory.0).args(&self.arguments).stdin(Stdio::null());
        if let Err(error) = watchdog.spawn() {
            let _ = self.select(&mut state, before);
            return Err(refusal(format!("cannot start the watchdog: {error}")));
        }
        self.restart.cancel();
        Ok(())
    }
}

/// Checksums become file names.
fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn refusal(message: impl Into<String>) -> Status {
    Status::new(422, "Invalid", message)
}

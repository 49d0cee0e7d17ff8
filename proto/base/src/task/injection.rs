//! Lets tests make a named task or boundary panic in a real process. A release build has none of this.
//!
//! `COPEPOD_INJECT_PANICS` names a directory. While it has a file with the name of a task, that task panics. If the file
//! is not empty, only work whose subject contains its text does.

use std::{fmt::Display, path::PathBuf, sync::LazyLock, time::Duration};

/// How soon a waiting task notices its file.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub const INJECTION_VARIABLE: &str = "COPEPOD_INJECT_PANICS";

static DIRECTORY: LazyLock<Option<PathBuf>> = LazyLock::new(|| std::env::var_os(INJECTION_VARIABLE).map(PathBuf::from));

fn directory() -> Option<&'static PathBuf> {
    if cfg!(debug_assertions) { DIRECTORY.as_ref() } else { None }
}

/// Panics if a test asks for it. Every task and boundary begins with one; a thread's loop may have another.
pub fn injection_point(name: &str, subject: impl Display) {
    if let Some(directory) = directory()
        && let Ok(wanted) = std::fs::read_to_string(directory.join(name))
        && subject.to_string().contains(&wanted)
    {
        panic!("injected into {name}");
    }
}

/// Runs `work`, which then also panics while it waits.
pub(super) async fn interruptible<T>(name: &'static str, work: impl Future<Output = T>) -> T {
    if directory().is_none() {
        return work.await;
    }
    let inject = async {
        loop {
            injection_point(name, "");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        never = inject => never,
        outcome = work => outcome,
    }
}

//! The name of a test's local cluster, which runs beside those of other tests and the developer's own.

use std::{ffi::OsStr, fmt, fs::File, path::Path, sync::LazyLock};

/// The first of `test0` to `test9` that no other process has. It is this process's until it ends.
pub const LAB: LabName = LabName;

#[derive(Clone, Copy)]
pub struct LabName;

static CLAIMED: LazyLock<(String, File)> = LazyLock::new(|| {
    let claim = |name: String| {
        let lock = File::create(format!("/run/lock/copepod.{name}")).expect("tests run as root");
        lock.try_lock().is_ok().then_some((name, lock))
    };
    (0..10).map(|number| format!("test{number}")).find_map(claim).expect("at most ten tests have a cluster at a time")
});

impl fmt::Display for LabName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&CLAIMED.0)
    }
}

impl AsRef<OsStr> for LabName {
    fn as_ref(&self) -> &OsStr {
        CLAIMED.0.as_ref()
    }
}

impl AsRef<Path> for LabName {
    fn as_ref(&self) -> &Path {
        CLAIMED.0.as_ref()
    }
}

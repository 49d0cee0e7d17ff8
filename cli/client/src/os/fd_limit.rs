//! The limit of open files and connections of this process.
//!
//! By default the soft limit is about a thousand, for the sake of old programs that use `select`. A server has a
//! connection for each node, watch and client.

use nix::sys::resource::{Resource::RLIMIT_NOFILE, getrlimit, setrlimit};

/// `OPEN_MAX` of macOS, which reports no hard limit but refuses a soft one above its own.
const MACOS_FILES_MAX: u64 = 10240;

/// Raises the soft limit to the hard limit. On failure the limit stays as it is.
pub fn raise_limit() {
    let Ok((soft, hard)) = getrlimit(RLIMIT_NOFILE) else { return };
    let wanted = if cfg!(target_os = "macos") { hard.min(MACOS_FILES_MAX) } else { hard };
    if soft < wanted
        && let Err(error) = setrlimit(RLIMIT_NOFILE, wanted, hard)
    {
        tracing::warn!(soft, hard, %error, "failed to raise the open file limit; the current limit remains");
    }
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_as_the_system_allows() {
        let (_, hard) = getrlimit(RLIMIT_NOFILE).unwrap();
        setrlimit(RLIMIT_NOFILE, 256, hard).unwrap();
        raise_limit();
        assert_eq!(getrlimit(RLIMIT_NOFILE).unwrap(), (hard, hard));
        raise_limit();
        assert_eq!(getrlimit(RLIMIT_NOFILE).unwrap(), (hard, hard));
    }
}

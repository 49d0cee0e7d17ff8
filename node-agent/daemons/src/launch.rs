//! Starts a process so that it outlives the agent.

use std::{io, path::Path, process::Stdio, time::Duration};

use copepod_base::{remove_if_exists, task};
use copepod_linux::cgroup;
use tokio::process::Command;

/// How long a process may take to open its socket.
const START_MAX: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(5);

/// The variable that says what is logged.
const LOG_FILTER: &str = "COPEPOD_LOG";

/// Runs `command`, which will listen at `socket`, in a cgroup outside of the agent's service. Returns the first
/// connection that `connect` makes.
pub async fn start<T, F: Future<Output = io::Result<T>>>(
    mut command: Command,
    socket: &Path,
    cgroup: &str,
    connect: impl Fn() -> F,
) -> io::Result<T> {
    remove_if_exists(socket)?;
    command.stdin(Stdio::null()).process_group(0);
    // The agent's may have a token in it, which is not for a process that reads what anybody sends.
    let passed_on = [LOG_FILTER, task::INJECTION_VARIABLE].into_iter();
    command.env_clear().envs(passed_on.filter_map(|name| Some((name, std::env::var_os(name)?))));
    let mut child = command.spawn()?;
    if let Some(pid) = child.id()
        && let Err(error) = cgroup::leave_service(pid, cgroup)
    {
        tracing::warn!(%error, cgroup, "failed to move a process out of the agent's cgroup; it stops with the agent's service");
    }
    let connected = async {
        loop {
            if let Ok(link) = connect().await {
                return link;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    };
    let started = tokio::select! {
        link = connected => Ok(link),
        status = child.wait() => Err(io::Error::other(format!("the process exited at startup: {}", status?))),
        () = tokio::time::sleep(START_MAX) => Err(io::Error::other("the process does not respond")),
    };
    // Somebody has to hear how it ends.
    task::isolated("child reaper", async move { child.wait().await });
    started
}

//! Commands with attached streams, and attaching to containers.

use super::{ANSWER_MAX, CriClient, call_within, config::TTY_ANNOTATION, proto, spdy};
use crate::{AttachedProcess, RuntimeError, StdioOptions};

impl CriClient {
    /// Starts a command in a container, and returns its streams.
    pub async fn run(
        &self,
        id: &str,
        command: &[String],
        wanted: StdioOptions,
    ) -> Result<AttachedProcess, RuntimeError> {
        let own = self.container(id).await?.ok_or_else(|| format!("container {id} does not exist"))?;
        let mut runtime = self.runtime.clone();
        let asked = proto::ExecRequest {
            container_id: own,
            cmd: command.to_vec(),
            tty: wanted.tty,
            stdin: wanted.stdin,
            stdout: true,
            stderr: !wanted.tty,
        };
        let answer = call_within(ANSWER_MAX, asked, |request| runtime.exec(request)).await?;
        spdy::open(&answer.url, wanted).await
    }

    /// Attaches to the process of a container. Whether that has a terminal is a property of the container.
    pub async fn attach(&self, id: &str, wanted: StdioOptions) -> Result<AttachedProcess, RuntimeError> {
        let there = self.find_container(id).await?.ok_or_else(|| format!("container {id} does not exist"))?;
        let tty = there.annotations.get(TTY_ANNOTATION).map_or(wanted.tty, |said| said == "true");
        let wanted = StdioOptions { tty, ..wanted };
        let mut runtime = self.runtime.clone();
        let asked =
            proto::AttachRequest { container_id: there.id, stdin: wanted.stdin, tty, stdout: true, stderr: !tty };
        let answer = call_within(ANSWER_MAX, asked, |request| runtime.attach(request)).await?;
        spdy::open(&answer.url, wanted).await
    }
}

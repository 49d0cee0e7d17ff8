//! `copepod restore --install`: makes this machine the server of a restored state, and a node of that server.

use std::path::Path;

use clap::ArgMatches;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os::paths::RUN_DIR,
};

use super::{agent_data_dir, check_root, start_services, units};
use crate::{
    agent::AgentRecord,
    check::{self, GivenSettings, InstallOrigin},
    settings::{DaemonRole, EnvironmentFile, ServerIdentityArgs, explicit_settings, innermost},
};

/// The services to start once the state is restored.
pub struct RecoveryInstall {
    given: GivenSettings,
}

impl RecoveryInstall {
    /// Fails if this machine cannot or must not become the server. Nothing is changed.
    pub fn prepare(itself: &ServerIdentityArgs, matches: &ArgMatches) -> CliResult<RecoveryInstall> {
        check_root()?;
        if !units::has_systemd() {
            return Err(CliError::new("this machine does not run systemd; nothing was restored")
                .hint("omit --install, and start the server with the command that the restore prints"));
        }
        check_has_no_leader()?;

        // An old environment file must not send the server to another directory than the restored one.
        let mut server = explicit_settings::<ServerIdentityArgs>(innermost(matches));
        server.retain(|(name, _)| name != "COPEPOD_DATA_DIR");
        let data_dir = std::path::absolute(&itself.data_dir).context(itself.data_dir.display())?;
        server.push(("COPEPOD_DATA_DIR".to_owned(), data_dir.display().to_string()));

        // An existing node keeps its name and its configuration.
        let mut agent = Vec::new();
        if !copepod_node_agent::has_joined(Path::new(&agent_data_dir()?)) {
            let shared = ["COPEPOD_NAME", "COPEPOD_CONFIG"];
            agent.extend(server.iter().filter(|(name, _)| shared.contains(&name.as_str())).cloned());
        }
        Ok(RecoveryInstall { given: GivenSettings { server: Some(server), agent: Some(agent) } })
    }

    pub async fn start(self) -> CliResult {
        const NEXT_STEP: &str = "the state is restored; fix this, and continue with `copepod install both` and the \
                                 same server flags";

        check::before_install(&self.given, InstallOrigin::ThisMachine).await.map_err(|error| error.hint(NEXT_STEP))?;
        start_services(self.given).await.inspect_err(|_| eprintln!("note: {NEXT_STEP}"))
    }
}

/// Fails if this machine's node still has a leader. That leader would stop for good when it met the restored cluster.
fn check_has_no_leader() -> CliResult {
    let settings = EnvironmentFile::of(DaemonRole::Agent, &[])?;
    let record = AgentRecord::read(Path::new(settings.get("COPEPOD_RUN_DIR").unwrap_or(RUN_DIR))).ok().flatten();
    if record.is_some_and(|record| record.is_led && record.process.is_alive()) {
        return Err(CliError::new("this node is connected to a running server; nothing was restored")
            .hint("--install replaces servers that are lost; `copepod agent status` shows the connection"));
    }
    Ok(())
}

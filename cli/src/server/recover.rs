//! `copepod server recover`: starts a new cluster from the data of the last server of an old one.

use crate::{
    error::{CliResult, ErrorContext},
    settings::ServerIdentityArgs,
};

pub fn run(itself: ServerIdentityArgs) -> CliResult {
    let founder = itself.founder()?;
    let name = founder.name.clone();
    let found =
        copepod_control_plane::recover(&itself.data_dir, founder, &itself.encryption_key).context("recovery")?;
    println!("recovered {} objects at revision {}", found.n_objects, found.found.0);
    println!("  only server:     {name}, id {}; the cluster continues at revision {}", found.id, found.revision.0);
    println!("  start it:        {}", itself.command(&name));
    println!("  other servers:   delete their data directories and join them again; their data is obsolete");
    println!("  previous data:   {}", itself.data_dir.join("raft.before-recovery").display());
    Ok(())
}

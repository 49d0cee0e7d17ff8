//! Reads which objects `copepod delete -f` deletes.

use copepod_api::releases::ReleaseOrder;
use copepod_project::{
    deletion::{GuessedProject, plan_deletion},
    manifest::ObjectManifest,
};

use super::Delete;
use crate::{
    connection::Client,
    deploy::gather,
    error::{CliError, CliResult},
    manifests,
    output::plain,
};

/// Returns the manifests whose objects may be deleted, and the project whose releases are deleted with them.
pub async fn read(
    delete: &Delete,
    client: &Client,
    namespace: Option<&str>,
) -> CliResult<(Vec<ObjectManifest>, Option<ReleaseOrder>)> {
    let scope = namespace.unwrap_or(client.namespace());
    let checkout = manifests::read(&delete.sources, client, namespace).await?;
    let plan = gather::decide(client, |facts| plan_deletion(scope, delete.set.as_deref(), &checkout, facts)).await?;

    plan.notices.iter().for_each(|notice| eprintln!("{}", plain(notice)));
    if let Some(guess) = &plan.guess {
        check_copy(guess)?;
    }
    plan.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));

    if plan.is_all_foreign {
        return Err(CliError::new("nothing was deleted, because other projects use these objects").hint(
            "if your project is in another namespace, pass -n; if it has another name, pass --set or --project-name",
        ));
    }
    Ok((plan.manifests, plan.release))
}

/// A project that was recognised only by its objects has to be specified, unless the files are a copy of its own.
fn check_copy(guess: &GuessedProject) -> CliResult {
    let owner = &guess.owner;
    let problem = format!("these objects belong to {owner}, which was applied from another path");
    if guess.is_copy {
        eprintln!("warning: {problem}; deleting them, because they match these files");
        return Ok(());
    }

    Err(CliError::new(format!("nothing was deleted, because {problem}")).hint(format!(
        "if that is your project, pass --set {}; if yours is in another namespace, pass -n",
        owner.project()
    )))
}

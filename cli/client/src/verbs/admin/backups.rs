//! The verbs of `copepod backup` about schedules, which servers carry out, and the flags that other backups share with them.

mod contents;
mod options;
mod repository;
mod run;
mod schedule;
mod schedule_spec;

use clap::Subcommand;
use copepod_api::{Status, backups::ClaimSelector};

pub use self::{
    contents::{ScheduledBackupsArgs, list_scheduled},
    options::{BackupOptionArgs, KeepValue},
    repository::{RepositoryArgs, password_needed},
    schedule::{check_may_change_schedule, set_schedule_password},
};
use crate::{
    connection::Global,
    error::{CliError, CliResult, ErrorContext},
};

#[derive(Subcommand)]
pub enum ScheduleCommand {
    /// Create or update a backup schedule
    ///
    /// By default, a new schedule backs up the cluster state, all volumes, the writable host paths of Compose services
    /// and the pushed images that are in use. An update changes only the settings that you specify.
    #[command(
        after_help = "Examples:\n  copepod backup schedule nightly s3://backups/prod --password-file password --cron '0 3 * * *'\n  copepod backup schedule nightly --keep-weekly 52"
    )]
    Schedule(Box<schedule::ScheduleArgs>),
    /// Run a backup schedule now, and wait for its backup
    ///
    /// The cluster takes the backup with the schedule's settings, including its retention. The command fails unless the
    /// backup is complete. If you interrupt the command, the backup continues.
    #[command(after_help = "Examples:\n  copepod backup run nightly")]
    Run {
        /// Name of the backup schedule
        #[arg(value_name = "SCHEDULE")]
        name: String,
    },
    /// Resume a suspended backup schedule
    ///
    /// Restoring a cluster suspends all of its schedules.
    #[command(after_help = "Examples:\n  copepod backup resume nightly")]
    Resume {
        /// Name of the backup schedule
        name: String,
    },
    /// List the files of a PVC in a scheduled backup
    #[command(
        after_help = "Examples:\n  copepod backup files data-db-0\n  copepod backup files uploads photos/2030 --at 2d --recursive"
    )]
    Files(contents::BackupFilesArgs),
}

pub async fn run(command: ScheduleCommand, global: &Global) -> CliResult {
    match command {
        ScheduleCommand::Schedule(wanted) => schedule::run(*wanted, global).await,
        ScheduleCommand::Run { name } => run::run(&name, global).await,
        ScheduleCommand::Resume { name } => schedule::resume(&name, global).await,
        ScheduleCommand::Files(args) => contents::list_files(args, global).await,
    }
}

pub fn selector(text: Option<&str>, namespace: Option<&str>) -> CliResult<Option<ClaimSelector>> {
    text.filter(|text| *text != "none")
        .map(|text| ClaimSelector::parse(text, namespace).context("--volumes"))
        .transpose()
}

pub fn for_administrators(refusal: Status) -> CliError {
    CliError::from(refusal).hint(
        "this command needs the role cluster-admin in all namespaces. With another role, use `copepod backup list` and \
         `copepod volume restore` for scheduled backups",
    )
}

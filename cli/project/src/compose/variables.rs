//! The variables of a Compose project, as pure decisions.
//!
//! A value can come from the cluster, the shell, `.env`, an env file or a default, and each member of a team has other
//! sources. A check for each source misses their combinations. So `judgement` ignores how a value was fetched, and
//! compares what each service has with what it would get. `stored` is what the cluster keeps, and `edit` changes that.
//! `tracked` finds the values that came from Git, which a commit may remove, and `local_inputs` those that only this
//! machine has. `kept` combines the code of an earlier release with the current variables. `audience` chooses the env
//! file of a new variable, and `unstored` refuses a preview or a promotion that is missing a variable of its
//! parent or source.

pub(crate) mod audience;
pub mod containers;
pub mod edit;
pub mod judgement;
pub(crate) mod kept;
pub mod local_inputs;
pub mod report;
pub mod stored;
#[cfg(test)]
mod tests;
pub mod tracked;
pub mod unstored;

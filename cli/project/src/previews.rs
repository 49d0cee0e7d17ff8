//! Checks the files of `apply --preview` before the preview exists.

use crate::{Decided, ProjectError, Undecided, checkout::ProjectCheckout};

/// Refuses the files that no preview can be made from. This needs no preview, so that they create none.
pub fn check(checkout: &ProjectCheckout) -> Decided<()> {
    let mut mistakes = Vec::new();
    if checkout.compose.is_empty() && checkout.manifests.is_empty() {
        mistakes.push(ProjectError::new("the input contains no objects"));
    }

    for manifest in checkout.manifests.iter().filter(|manifest| !manifest.kind.is_namespaced()) {
        let message = format!("{}: {} belongs to the whole cluster", manifest.source.place("kind"), manifest.label());
        mistakes.push(ProjectError::new(message).hint("a preview changes only its own namespace; leave this file out"));
    }

    for project in checkout.compose.iter().filter(|project| !project.needs_release) {
        let checked = copepod_compose::check_without_variables(&project.recording.described(), project.machine());
        mistakes.extend(checked.err().into_iter().flatten().map(|error| ProjectError::new(error.to_string())));
    }
    if mistakes.is_empty() { Ok(()) } else { Err(Undecided::Refused(mistakes)) }
}

//! Tolerates whitespace that was added to the end of a password, for example by an editor.

/// Returns the spellings to try. The exact one comes first, because a backup may be encrypted with that whitespace.
pub(crate) fn spellings(password: &str) -> impl Iterator<Item = &str> {
    let trimmed = password.trim_end();
    std::iter::once(password).chain((trimmed != password).then_some(trimmed))
}

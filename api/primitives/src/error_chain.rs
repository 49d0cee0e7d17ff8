//! Errors in one line, with their causes.

use std::error::Error;

/// An error followed by its causes. Many transports name the reason only in the innermost one.
pub fn error_chain(error: &dyn Error) -> String {
    with_causes(error.to_string(), error)
}

/// `text`, followed by the causes of `error`. A cause that the text contains already is left out.
pub fn with_causes(mut text: String, error: &dyn Error) -> String {
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Outer(&'static str, #[source] io::Error);

    #[test]
    fn causes_follow_unless_the_text_has_them() {
        let refused = || io::Error::other("refused");
        assert_eq!(error_chain(&Outer("cannot connect", refused())), "cannot connect: refused");
        assert_eq!(error_chain(&Outer("cannot connect: refused", refused())), "cannot connect: refused");
    }
}

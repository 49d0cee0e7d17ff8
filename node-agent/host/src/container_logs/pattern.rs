//! The pattern of a search, and a looser one that finds candidate lines in a buffer of unparsed records.

use copepod_api::log_search::compile_pattern;
use regex::bytes::Regex;
use regex_syntax::{
    ParserBuilder,
    hir::{Capture, Hir, HirKind, Look},
};

pub(super) struct LogPattern {
    /// Matches the text of one line.
    pub(super) exact: Regex,
    /// Matches in every record whose text `exact` matches. Without it, every record is a candidate.
    pub(super) candidates: Option<Regex>,
}

impl LogPattern {
    pub(super) fn new(text: &str) -> Result<LogPattern, String> {
        let exact = compile_pattern(text)?;
        let parsed = ParserBuilder::new().utf8(false).build().parse(text).map_err(|error| error.to_string())?;
        let candidates = if parsed.properties().look_set().contains_anchor() {
            // The size was checked above, but the printed form spells out classes, and may be long.
            Regex::new(&loosen(&parsed).to_string()).ok()
        } else {
            Some(exact.clone())
        };

        Ok(LogPattern { exact, candidates })
    }
}

/// Adapts anchors to a buffer, where the text of a line follows a header and ends at a line feed.
fn loosen(hir: &Hir) -> Hir {
    match hir.kind() {
        HirKind::Look(Look::Start | Look::StartLF | Look::StartCRLF | Look::EndCRLF) => Hir::empty(),
        HirKind::Look(Look::End) => Hir::look(Look::EndLF),
        HirKind::Repetition(repetition) => {
            // The group keeps a nested repetition from being printed as `a+?`.
            let group = Capture { index: 1, name: None, sub: Box::new(loosen(&repetition.sub)) };
            Hir::repetition(repetition.with(Hir::capture(group)))
        }
        HirKind::Capture(capture) => loosen(&capture.sub),
        HirKind::Concat(parts) => Hir::concat(parts.iter().map(loosen).collect()),
        HirKind::Alternation(parts) => Hir::alternation(parts.iter().map(loosen).collect()),
        _ => hir.clone(),
    }
}

//! Runs targets, and reports each distinct panic once, so that a known one does not hide the others.
//!
//! Panics are seen by the panic hook. That includes those which the code under test catches itself.

use std::{
    backtrace::Backtrace,
    cell::RefCell,
    collections::BTreeSet,
    panic::{self, AssertUnwindSafe},
    sync::Once,
};

use crate::{FuzzInput, FuzzTarget};

/// How many of Copepod's innermost functions a report names.
const CALLERS_MAX: usize = 6;

struct SeenPanic {
    location: String,
    message: String,
    callers: Vec<String>,
}

thread_local! {
    /// The panics of the input that this thread runs; `None` while it runs none.
    static SEEN: RefCell<Option<Vec<SeenPanic>>> = const { RefCell::new(None) };
}

#[derive(Default)]
pub struct DistinctPanics {
    /// Many panics have their location in a library, so the innermost caller tells them apart as well.
    known: BTreeSet<(String, Option<String>)>,
}

impl DistinctPanics {
    /// Returns a report if the input panics in a way that no earlier one did.
    pub fn run(&mut self, target: &FuzzTarget, bytes: &[u8]) -> Option<String> {
        let mut panics = panics_of(target, &mut FuzzInput::new(bytes)).into_iter();
        let new = panics.find(|seen| self.known.insert((seen.location.clone(), seen.callers.first().cloned())))?;
        let mut input = FuzzInput::with_notes(bytes);
        panics_of(target, &mut input);
        let callers = new.callers.join("\n  in ");
        let notes = input.into_notes().join("\n  ");
        Some(format!("panic at {}: {}\n  in {callers}\nafter:\n  {notes}\n", new.location, new.message))
    }
}

fn panics_of(target: &FuzzTarget, input: &mut FuzzInput<'_>) -> Vec<SeenPanic> {
    static HOOK: Once = Once::new();
    HOOK.call_once(install_hook);
    SEEN.set(Some(Vec::new()));
    // The hook has recorded the panic.
    let _ = panic::catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    SEEN.take().unwrap_or_default()
}

fn install_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        SEEN.with_borrow_mut(|seen| match seen {
            None => previous(info),
            Some(seen) => seen.push(SeenPanic {
                location: info.location().map(ToString::to_string).unwrap_or_default(),
                message: info.payload_as_str().unwrap_or_default().to_owned(),
                callers: callers(),
            }),
        });
    }));
}

fn callers() -> Vec<String> {
    let backtrace = Backtrace::force_capture().to_string();
    let functions = backtrace.lines().filter_map(|line| Some(line.split_once(": ")?.1));
    let own = functions.filter(|name| name.contains("copepod_") && !name.contains(module_path!()));
    own.take(CALLERS_MAX).map(str::to_owned).collect()
}

//! Hands libFuzzer's inputs to the target of `copepod-fuzzing` that the environment names.
#![no_main]

use std::sync::{LazyLock, Mutex};

use copepod_fuzzing::FuzzSession;

static SESSION: LazyLock<Mutex<FuzzSession>> = LazyLock::new(|| Mutex::new(FuzzSession::start()));

libfuzzer_sys::fuzz_target!(
    init: {
        // The examples must be in the corpus before libFuzzer reads it.
        LazyLock::force(&SESSION);
    },
    |bytes: &[u8]| SESSION.lock().expect("a session catches the panics of its target").run(bytes)
);

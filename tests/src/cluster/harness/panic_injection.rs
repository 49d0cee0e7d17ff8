//! Makes named tasks of a lab's processes panic (`proto/base/src/task/injection.rs`).

use std::{cell::RefCell, fs, path::PathBuf};

use super::LAB;

thread_local! {
    static DIRECTORY: RefCell<Option<PathBuf>> = const { RefCell::new(None) };
}

/// It applies to the members that this test starts from now on.
pub struct PanicInjection(PathBuf);

impl PanicInjection {
    pub fn enable() -> PanicInjection {
        let directory = std::env::temp_dir().join(format!("copepod-panics-{LAB}"));
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir(&directory).expect("made");
        DIRECTORY.set(Some(directory.clone()));
        PanicInjection(directory)
    }

    pub(super) fn variable() -> Option<(&'static str, PathBuf)> {
        DIRECTORY.with_borrow(Clone::clone).map(|directory| ("COPEPOD_INJECT_PANICS", directory))
    }

    /// From now on `task` panics, on subjects that contain `subject`.
    pub fn start(&self, task: &str, subject: &str) {
        // An empty file, if only for a moment, would mean every subject.
        let draft = self.0.join(".draft");
        fs::write(&draft, subject).and_then(|()| fs::rename(draft, self.0.join(task))).expect("written");
    }

    pub fn end(&self, task: &str) {
        fs::remove_file(self.0.join(task)).expect("removed");
    }
}

impl Drop for PanicInjection {
    fn drop(&mut self) {
        DIRECTORY.set(None);
        let _ = fs::remove_dir_all(&self.0);
    }
}

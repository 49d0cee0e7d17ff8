//! Compiled patterns, shared by all hosts that use them and kept while one does.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use copepod_routes::{PATTERN_BYTES_MAX, compile_pattern};
use regex::bytes::Regex;

#[derive(Debug, Default)]
pub struct RegexCache(Mutex<HashMap<String, Weak<Regex>>>);

impl RegexCache {
    pub fn get(&self, pattern: &str) -> Result<Arc<Regex>, String> {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(compiled) = known.get(pattern).and_then(Weak::upgrade) {
            return Ok(compiled);
        }
        let compiled = Arc::new(compile_pattern(pattern, PATTERN_BYTES_MAX).map_err(|error| error.to_string())?);
        if known.len() == known.capacity() {
            known.retain(|_, compiled| compiled.strong_count() > 0);
        }
        known.insert(pattern.to_owned(), Arc::downgrade(&compiled));
        Ok(compiled)
    }
}

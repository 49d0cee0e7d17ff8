//! A configuration file whose changes take effect without a restart.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use copepod_api::decode::{self, DecodeLimits};
use copepod_base::lock;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

/// How often the file is read again, at most.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

type Parse<T> = fn(&str) -> Result<Vec<T>, String>;

/// Without a path, it has no entries.
pub struct WatchedFile<T>(Option<Mutex<LoadedFile<T>>>);

struct LoadedFile<T> {
    flag: &'static str,
    path: PathBuf,
    parse: Parse<T>,
    read_at: Instant,
    text: Option<String>,
    /// Why `entries` are not those of the file.
    error: Option<String>,
    entries: Arc<[T]>,
}

impl<T> Default for WatchedFile<T> {
    fn default() -> WatchedFile<T> {
        WatchedFile(None)
    }
}

impl<T> WatchedFile<T> {
    pub fn open(flag: &'static str, path: Option<&Path>, parse: Parse<T>) -> WatchedFile<T> {
        WatchedFile(path.map(|path| {
            let mut file = LoadedFile {
                flag,
                path: path.to_owned(),
                parse,
                read_at: Instant::now(),
                text: None,
                error: None,
                entries: Arc::default(),
            };
            file.reload();
            Mutex::new(file)
        }))
    }

    pub fn is_named(&self) -> bool {
        self.0.is_some()
    }

    /// Those of the last valid content.
    pub fn entries(&self) -> Arc<[T]> {
        self.current().map(|file| file.entries.clone()).unwrap_or_default()
    }

    pub fn check(&self) -> Result<(), String> {
        self.current().and_then(|file| file.error.clone()).map_or(Ok(()), Err)
    }

    fn current(&self) -> Option<MutexGuard<'_, LoadedFile<T>>> {
        let mut file = lock(self.0.as_ref()?);
        if file.read_at.elapsed() >= RELOAD_INTERVAL {
            file.reload();
        }
        Some(file)
    }
}

impl<T> LoadedFile<T> {
    fn reload(&mut self) {
        self.read_at = Instant::now();
        let text = std::fs::read(&self.path).and_then(|bytes| Ok(copepod_api::decode_text(&bytes)?.into_owned()));
        let text = text.map_err(|error| error.to_string());
        if text.as_ref().is_ok_and(|text| self.text.as_ref() == Some(text)) {
            return;
        }
        self.text = text.clone().ok();
        let loaded = text.and_then(|text| (self.parse)(&text)).map(|entries| self.entries = entries.into());
        self.error = loaded.err().map(|why| format!("{} {}: {why}", self.flag, self.path.display()));
    }
}

/// Decodes a file of one YAML document without duplicate fields.
pub fn one_document<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let documents = decode::documents(text, &DecodeLimits::default());
    let documents = documents.map_err(|error| error.to_string())?;
    let [document] = documents.as_slice() else { return Err("expected one YAML document".to_owned()) };
    if let Some(duplicate) = document.duplicates.first() {
        return Err(format!("duplicate field {:?}", duplicate.path));
    }
    T::deserialize(&document.value).map_err(|error| error.to_string())
}

//! The list of files that `copepod install` has created. Each is entered before it is written.

use std::{fs, io, path::Path};

use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os::{paths::ETC, write_private},
};

const LIST: &str = "/etc/copepod/installed";

pub struct InstalledFiles(Vec<String>);

impl InstalledFiles {
    pub fn read() -> CliResult<InstalledFiles> {
        match fs::read_to_string(LIST) {
            Ok(text) => Ok(InstalledFiles(text.lines().map(str::to_owned).collect())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(InstalledFiles(Vec::new())),
            Err(error) => Err(error).context(LIST),
        }
    }

    pub fn has(&self, path: &str) -> bool {
        self.0.iter().any(|made| made == path)
    }

    /// Enters a file that is about to be created. A file that exists belongs to somebody else.
    pub fn claim(&mut self, path: &str) -> CliResult {
        if self.has(path) {
            return Ok(());
        }
        if Path::new(path).exists() {
            return Err(CliError::new(format!("{path} already exists and was not created by `copepod install`"))
                .hint("move it away, and run this again"));
        }
        self.0.push(path.to_owned());
        self.write()
    }

    fn write(&self) -> CliResult {
        copepod_base::create_directories(Path::new(ETC), 0o755).context(ETC)?;
        let text: String = self.0.iter().flat_map(|path| [path.as_str(), "\n"]).collect();
        write_private(Path::new(LIST), text.as_bytes())
    }

    /// Removes the files that `goes` selects, and the list with the last of them.
    pub fn remove(&mut self, goes: impl Fn(&str) -> bool) -> CliResult {
        for path in self.0.iter().filter(|path| goes(path)) {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error).context(path),
                _ => (),
            }
        }
        self.0.retain(|path| !goes(path));
        if !self.0.is_empty() {
            return self.write();
        }
        let _ = fs::remove_file(LIST);
        // Fails if others have put files there, which stay.
        let _ = fs::remove_dir(ETC);
        Ok(())
    }
}

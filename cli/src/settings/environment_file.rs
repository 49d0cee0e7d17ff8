//! The environment file of a service. People may edit it too, so lines that are not to be changed stay as they are. It
//! wins over the configuration files, which provide what it does not set.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Args, Command};
use copepod_client::{
    error::{CliResult, ErrorContext},
    os::{
        paths::{ETC, SERVER_DIR},
        write_private,
    },
};

use super::{DaemonRole, FILE, as_environment};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvironmentFile {
    path: String,
    lines: Vec<String>,
    /// Settings of the configuration files, by the same names.
    behind: BTreeMap<String, String>,
}

impl EnvironmentFile {
    /// The environment file of a service, updated with `given`.
    pub fn of(role: DaemonRole, given: &[(String, String)]) -> CliResult<EnvironmentFile> {
        let mut settings = EnvironmentFile::beside(role)?.with(given);
        let config = settings.own("COPEPOD_CONFIG").unwrap_or(FILE).to_owned();
        settings.behind = as_environment(Path::new(&config), role)?;
        Ok(settings)
    }

    /// The environment file alone, without the configuration files.
    pub fn beside(role: DaemonRole) -> CliResult<EnvironmentFile> {
        let (service, behind) = (role.name(), BTreeMap::new());
        let path = format!("{ETC}/{service}.env");
        match fs::read_to_string(&path) {
            Ok(text) => Ok(EnvironmentFile { path, lines: text.lines().map(str::to_owned).collect(), behind }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let head =
                    format!("# Read by copepod-{service}.service. `copepod {service} --help` lists the variables.");
                Ok(EnvironmentFile { path, lines: vec![head], behind })
            }
            Err(error) => Err(error).context(path),
        }
    }

    /// The data directory of this machine's server. Users who cannot read its settings get the default; they could not read
    /// the directory either.
    pub fn data_dir_of_server() -> PathBuf {
        let settings = EnvironmentFile::of(DaemonRole::Server, &[]).ok();
        let said = settings.as_ref().and_then(|settings| settings.get("COPEPOD_DATA_DIR"));
        said.unwrap_or(SERVER_DIR).into()
    }

    /// The flags as the service will have them. The environment of this process plays no part.
    pub fn parse<T: Args>(&self) -> CliResult<T> {
        let command = T::augment_args(Command::new("service")).mut_args(|flag| {
            let value = flag.get_env().and_then(|name| self.get(name.to_str()?));
            // A default has to live as long as the program.
            match value.map(|value| &*value.to_owned().leak()) {
                Some(value) => flag.env(None).default_value(value),
                None => flag.env(None),
            }
        });
        let flags = command.try_get_matches_from(["service"]).and_then(|matches| T::from_arg_matches(&matches));
        flags
            .map_err(|error| error.to_string().lines().next().unwrap_or_default().replacen("error: ", "", 1))
            .context(&self.path)
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    /// The value in effect for the service, if there is one.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.own(name).or_else(|| self.behind.get(name).map(String::as_str))
    }

    /// The value that this file sets.
    pub fn own(&self, name: &str) -> Option<&str> {
        let value = self.lines.iter().rev().find_map(|line| value(line, name))?;
        Some(value.trim_matches('"')).filter(|value| !value.is_empty())
    }

    /// Sets the given values. Empty ones change nothing.
    fn with(mut self, given: &[(String, String)]) -> EnvironmentFile {
        for (name, value) in given.iter().filter(|(_, value)| !value.is_empty()) {
            self = self.without(name);
            self.lines.push(format!("{name}=\"{value}\""));
        }
        self
    }

    pub fn without(mut self, name: &str) -> EnvironmentFile {
        self.lines.retain(|line| value(line, name).is_none());
        self
    }

    pub fn write(&self) -> CliResult {
        // The file may contain a token.
        let text: String = self.lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect();
        write_private(Path::new(&self.path), text.as_bytes())
    }
}

fn value<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.trim().strip_prefix(name)?.strip_prefix('=')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_people_have_written_stays() {
        let lines = ["# mine", "COPEPOD_NAME=n1", "HTTPS_PROXY=http://p", "COPEPOD_TOKEN=\"t\""];
        let behind =
            BTreeMap::from(["COPEPOD_NAME", "COPEPOD_DATA_DIR"].map(|name| (name.to_owned(), "/d".to_owned())));
        let settings = EnvironmentFile { path: String::new(), lines: lines.map(str::to_owned).to_vec(), behind };
        let changed = settings.with(&[("COPEPOD_NAME".into(), "n2".into()), ("COPEPOD_TOKEN".into(), String::new())]);
        assert_eq!(changed.lines, ["# mine", "HTTPS_PROXY=http://p", "COPEPOD_TOKEN=\"t\"", "COPEPOD_NAME=\"n2\""]);
        assert_eq!(
            [changed.get("COPEPOD_NAME"), changed.get("COPEPOD_TOKEN"), changed.get("COPEPOD")],
            [Some("n2"), Some("t"), None]
        );
        assert_eq!(changed.get("COPEPOD_DATA_DIR"), Some("/d"), "said by the files behind it");
        assert_eq!(changed.without("COPEPOD_TOKEN").get("COPEPOD_TOKEN"), None);
    }
}

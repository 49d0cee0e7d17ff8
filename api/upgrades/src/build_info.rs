//! What a binary says about itself.

use std::{fmt, str::FromStr};

use copepod_api::{ClusterLevel, Object, k8s_openapi::api::core::v1::Node};
use semver::Version;
use serde::{Deserialize, Serialize};

/// The response header in which a server reports the cluster level to Copepod's own client.
pub const LEVEL_HEADER: &str = "copepod-level";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BuildInfo {
    pub version: String,
    pub commit: String,
    /// `amd64` or `arm64`.
    pub architecture: String,
    /// The cluster levels that it supports.
    pub oldest_level: ClusterLevel,
    pub newest_level: ClusterLevel,
}

impl BuildInfo {
    /// The header in which servers and agents name their build when they connect.
    pub const HEADER: &str = "copepod-build";
    /// The annotation in which the leader records that header on a Node.
    pub const ANNOTATION: &str = "copepod.io/build";

    /// The build that a header or an annotation names. Version 0.1.0 names none.
    pub fn named(text: Option<&str>) -> BuildInfo {
        text.and_then(|text| text.parse().ok()).unwrap_or_else(|| BuildInfo {
            version: "0.1.0".to_owned(),
            commit: "unknown".to_owned(),
            architecture: "unknown".to_owned(),
            oldest_level: ClusterLevel::default(),
            newest_level: ClusterLevel::default(),
        })
    }

    /// The build with which a node last tried to connect. `None` if another agent, such as a kubelet, runs it.
    pub fn last_run_by(node: &Object) -> Option<BuildInfo> {
        let kubelet_version = node.decoded::<Node>().ok()?.status?.node_info?.kubelet_version;
        kubelet_version.contains("+copepod").then(|| BuildInfo::named(node.meta.annotations.get(BuildInfo::ANNOTATION)))
    }

    pub fn supports(&self, level: ClusterLevel) -> bool {
        (self.oldest_level..=self.newest_level).contains(&level)
    }

    pub fn is_older_than(&self, other: &BuildInfo) -> bool {
        precedes(&self.version, &other.version)
    }

    /// Version and commit, for messages.
    pub fn name(&self) -> String {
        match self.commit.as_str() {
            "unknown" => self.version.clone(),
            commit => format!("{} ({commit})", self.version),
        }
    }

    /// The version of Kubernetes whose API a node implements, and this version.
    pub fn kubelet_version(&self) -> String {
        format!("v1.36.0+copepod.{}", self.version)
    }

    pub fn levels(&self) -> String {
        match self.oldest_level == self.newest_level {
            true => self.newest_level.to_string(),
            false => format!("{}-{}", self.oldest_level, self.newest_level),
        }
    }

    /// Fails unless this build can be a member of a cluster at `level`.
    pub fn check_level(&self, level: ClusterLevel) -> Result<(), String> {
        if self.supports(level) {
            return Ok(());
        }
        let (name, levels) = (self.name(), self.levels());
        Err(format!("the cluster is at level {level}, and Copepod {name} supports only level {levels}"))
    }

    /// Returns why a server refuses this build on `machine`, and what to install there.
    ///
    /// The `stored` level is below the server's range until a leader has converted the data, which raises it.
    pub fn refusal_by(&self, server: &BuildInfo, stored: ClusterLevel, machine: &str) -> Option<String> {
        let level = stored.max(server.oldest_level);
        let mut why = self.check_level(level).err()?;
        if self.newest_level < server.oldest_level {
            why = format!("Copepod {} cannot run beside Copepod {}", self.name(), server.version);
        }

        let is_too_new = self.oldest_level > level;
        let alternative = if is_too_new { ", or upgrade the cluster and finalize that upgrade first" } else { "" };
        Some(format!("{why}; install Copepod {} on {machine}{alternative}", server.version))
    }
}

/// Returns whether a program of this version is too old to work with this one.
pub fn precedes_previous_release(version: &str) -> bool {
    precedes(version, ClusterLevel::PREVIOUS_RELEASE)
}

/// Returns false unless both are semantic versions.
fn precedes(version: &str, other: &str) -> bool {
    matches!((Version::parse(version), Version::parse(other)), (Ok(one), Ok(other)) if one.cmp_precedence(&other).is_lt())
}

/// `copepod VERSION COMMIT ARCHITECTURE OLDEST-NEWEST`. Later versions may add words.
impl fmt::Display for BuildInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BuildInfo { version, commit, architecture, oldest_level, newest_level } = self;
        write!(f, "copepod {version} {commit} {architecture} {oldest_level}-{newest_level}")
    }
}

impl FromStr for BuildInfo {
    type Err = ();

    fn from_str(text: &str) -> Result<BuildInfo, ()> {
        let words: Vec<&str> = text.split(' ').take(5).collect();
        let ["copepod", version, commit, architecture, levels] = words[..] else { return Err(()) };
        // The words are shown in terminals and sent in headers.
        if !words.iter().all(|word| (1..=64).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            return Err(());
        }
        let (oldest, newest) = levels.split_once('-').ok_or(())?;
        Ok(BuildInfo {
            version: version.to_owned(),
            commit: commit.to_owned(),
            architecture: architecture.to_owned(),
            oldest_level: ClusterLevel(oldest.parse().map_err(drop)?),
            newest_level: ClusterLevel(newest.parse().map_err(drop)?),
        })
    }
}

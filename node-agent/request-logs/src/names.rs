//! The names of the files: `OWNER_ROUTE_NANOSECONDS.EXTENSION`.
//!
//! The owner is the UID of the namespace, so a later namespace of the same name finds nothing of an earlier one.

use std::fmt;

use copepod_api::Timestamp;

/// The extensions include the version of the format.
const LINES: &str = "v1.log";
const REMOVAL: &str = "v1.removed";

/// File names have at most 255 bytes. A hash stands for the rest of a longer route.
const PART_BYTES_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteName {
    pub owner: String,
    route: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFileName {
    pub site: SiteName,
    pub role: LogFileRole,
    pub time: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFileRole {
    /// It has the lines from its time on.
    Lines,
    /// It is empty, and records that lines up to its time were removed.
    Removal,
}

impl SiteName {
    /// `route` is `KIND/NAMESPACE/NAME`.
    pub fn new(owner: &str, route: &str) -> SiteName {
        // FNV-1a. Only routes of one namespace can collide.
        let hash = route
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
        SiteName { owner: name_part(owner), route: format!("{}.{hash:016x}", name_part(route)) }
    }
}

impl LogFileName {
    pub fn parse(name: &str) -> Option<LogFileName> {
        let (owner, rest) = name.split_once('_')?;
        let (route, rest) = rest.split_once('_')?;
        let (nanoseconds, extension) = rest.split_once('.')?;
        let role = match extension {
            LINES => LogFileRole::Lines,
            REMOVAL => LogFileRole::Removal,
            _ => return None,
        };

        let time = Timestamp::from_nanosecond(nanoseconds.parse::<u64>().ok()?.into()).ok()?;
        Some(LogFileName { site: SiteName { owner: owner.to_owned(), route: route.to_owned() }, role, time })
    }
}

impl fmt::Display for SiteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}_", self.owner, self.route)
    }
}

impl fmt::Display for LogFileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extension = if self.role == LogFileRole::Lines { LINES } else { REMOVAL };
        write!(f, "{}{}.{extension}", self.site, self.time.as_nanosecond())
    }
}

/// Returns a text in the form that it has within a file name.
pub fn name_part(text: &str) -> String {
    let safe = |letter: char| if letter.is_ascii_alphanumeric() || letter == '-' { letter } else { '.' };
    text.chars().take(PART_BYTES_MAX).map(safe).collect()
}

//! The ranges that ServiceCIDRs add to the cluster's network. An agent reads them from a file when it starts, and
//! restarts when they change: that is rare, and its pods keep running.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_api::cidr::{self, AddedRanges, Ipv6PodRange};
use copepod_base::{Durability, replace_file};

fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("added-ranges")
}

/// What cannot be read is saved again when the agent has the cluster's objects.
pub fn load(data_dir: &Path) -> AddedRanges {
    let text = fs::read_to_string(file(data_dir)).unwrap_or_default();
    let of = |kind: &'static str| text.lines().filter_map(move |line| line.strip_prefix(kind));
    AddedRanges {
        services: of("services ").filter_map(cidr::parse_range).collect(),
        ipv6_pods: of("pods ").find_map(|range| Ipv6PodRange::parse(range).ok()),
    }
}

pub(super) fn save(data_dir: &Path, ranges: &AddedRanges) -> io::Result<()> {
    let services = ranges.services.iter().map(|range| format!("services {range}\n"));
    let text: String = services.chain(ranges.ipv6_pods.map(|pods| format!("pods {}\n", pods.whole()))).collect();
    replace_file(&file(data_dir), text.as_bytes(), Durability::PowerCuts)
}

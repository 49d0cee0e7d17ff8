//! Changes the resources of a running container.
//!
//! With cgroup v2, CPU shares become a weight by one of two formulas. Pods get the kubelet's, which is linear.
//! libcontainer creates containers with that of current OCI runtimes, by which one CPU weighs 100 instead of 39. The
//! containers of a pod are weighed against each other, so a resize must keep to the formula of their creation.

use std::{fs, io};

use crate::{
    Resources,
    cgroup::{self, CgroupLayout},
};

pub fn container(path: &str, resources: &Resources) -> io::Result<()> {
    let (CgroupLayout::V2(_), Some(shares)) = (cgroup::layout(path), resources.cpu_shares) else {
        return cgroup::resize(path, resources);
    };
    cgroup::resize(path, &Resources { cpu_shares: None, ..*resources })?;
    // The file is absent if the kernel runs without the CPU controller.
    let files = cgroup::directories(path).into_iter().map(|directory| directory.join("cpu.weight"));
    files.filter(|file| file.exists()).try_for_each(|file| fs::write(file, weight(shares).to_string()))
}

/// The parabola through the logarithms of the least, the default and the greatest value of both versions: 2, 1024 and
/// 262144 shares weigh 1, 100 and 10000.
fn weight(shares: u64) -> u64 {
    if shares <= 2 {
        return 1;
    }
    let bits = (shares as f64).log2();
    let digits = (bits * bits + 125.0 * bits) / 612.0 - 7.0 / 34.0;
    (10f64.powf(digits).ceil() as u64).min(10_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resized_container_weighs_as_much_as_a_new_one() {
        let shares = [2, 20, 102, 512, 1024, 2048, 262_144];
        assert_eq!(shares.map(weight), [1, 6, 17, 59, 100, 174, 10_000]);
    }
}

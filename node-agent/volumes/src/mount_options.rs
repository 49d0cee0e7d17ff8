//! `mountOptions`: separates options of any mount from those of one file system.

use nix::mount::MsFlags;

/// The options of mount(8) that apply to any file system. Those without a flag are the default.
const FLAGS: [(&str, MsFlags); 14] = [
    ("defaults", MsFlags::empty()),
    ("rw", MsFlags::empty()),
    ("exec", MsFlags::empty()),
    ("suid", MsFlags::empty()),
    ("dev", MsFlags::empty()),
    ("_netdev", MsFlags::empty()),
    ("ro", MsFlags::MS_RDONLY),
    ("noexec", MsFlags::MS_NOEXEC),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];

/// The mount flags, and the options for the file system.
pub fn split(options: &[String]) -> (MsFlags, Vec<&str>) {
    let mut flags = MsFlags::empty();
    let mut words = Vec::new();
    for word in options.iter().flat_map(|option| option.split(',')).map(str::trim).filter(|word| !word.is_empty()) {
        match FLAGS.iter().find(|(name, _)| *name == word) {
            Some((_, flag)) => flags |= *flag,
            None => words.push(word),
        }
    }
    (flags, words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_told_apart() {
        let options = ["ro", "noexec,vers=4.1", "defaults", " hard "].map(str::to_owned);
        let (flags, words) = split(&options);
        assert_eq!(flags, MsFlags::MS_RDONLY | MsFlags::MS_NOEXEC);
        assert_eq!(words, ["vers=4.1", "hard"]);
    }
}

//! The directories of volumes that come from another node or have gone to one.
//!
//! A directory that a move has made obsolete is never deleted at once. It loses its name, so that no pod can get stale
//! data, and stays in `.old/` for a day.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use super::LocalVolumes;

const OLD_COPIES: &str = ".old";

/// Long enough for a night and a morning, in which people notice that something is wrong.
const OLD_COPY_SECONDS: i64 = 24 * 60 * 60;

impl LocalVolumes {
    /// How long an old copy stays.
    pub const OLD_COPY_TIME: Duration = Duration::from_secs(OLD_COPY_SECONDS.unsigned_abs());

    /// Fails if this node has a directory for a volume that is about to come here.
    pub fn check_absent(&self, name: &str) -> io::Result<()> {
        let path = self.path(name)?;
        if !path.try_exists()? {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{} is another copy of the volume, and may have data that exists nowhere else; rename or delete it first",
            path.display()
        )))
    }

    /// Creates the directories of volumes that arrive. They get their names only if `fill` succeeds.
    pub fn receive(&self, names: &[&str], fill: &mut dyn FnMut(&[PathBuf]) -> io::Result<()>) -> io::Result<()> {
        let _busy = self.occupy(names);
        names.iter().try_for_each(|name| self.set_aside(name))?;
        self.create_all(names, &[], fill)
    }

    fn create_all(
        &self,
        names: &[&str],
        created: &[PathBuf],
        fill: &mut dyn FnMut(&[PathBuf]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some((name, rest)) = names.split_first() else { return fill(created) };
        self.create_with(name, true, |new: &Path| self.create_all(rest, &[created, &[new.to_owned()]].concat(), fill))
    }

    /// Sets the directory of a volume aside that is in use elsewhere, and removes what an unfinished move has left.
    pub fn retire(&self, name: &str) -> io::Result<()> {
        let _busy = self.occupy(&[name]);
        self.set_aside(name)?;
        self.remove_files(name)
    }

    fn set_aside(&self, name: &str) -> io::Result<()> {
        let (path, old) = (self.path(name)?, self.dir.join(OLD_COPIES).join(name));
        if !path.try_exists()? {
            return Ok(());
        }
        fs::create_dir_all(self.dir.join(OLD_COPIES))?;
        copepod_archive::remove_tree(&old)?;
        fs::rename(path, &old)?;
        tracing::info!(path = %old.display(), "set aside a copy of a volume that is not in use; it is kept for a day");
        File::open(&self.dir)?.sync_all()
    }

    /// `now` is in seconds since 1970. A directory's age counts from its rename.
    pub fn remove_expired_copies(&self, now: i64) -> io::Result<()> {
        for entry in fs::read_dir(self.dir.join(OLD_COPIES)).into_iter().flatten() {
            let entry = entry?;
            let is_expired = || fs::symlink_metadata(entry.path()).is_ok_and(|it| it.ctime() + OLD_COPY_SECONDS < now);
            if is_expired() {
                let _busy = self.occupy(&[&*entry.file_name().to_string_lossy()]);
                // A newer copy may have taken its place during the wait.
                if is_expired() {
                    copepod_archive::remove_tree(&entry.path())?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_appears_whole_and_its_old_copy_stays_for_a_day() {
        let data = tempfile::tempdir().unwrap();
        let volumes = LocalVolumes::new(data.path());
        let read = |path: &str| fs::read_to_string(volumes.dir().join(path).join("file")).ok();
        let receive = |text: &str| {
            volumes.receive(&["a", "b"], &mut |roots| {
                roots.iter().try_for_each(|root| fs::write(root.join("file"), text))?;
                if text == "cut" { Err(io::Error::other("the link broke")) } else { Ok(()) }
            })
        };
        assert!(receive("cut").is_err());
        assert_eq!(fs::read_dir(volumes.dir()).unwrap().count(), 0);
        receive("first").unwrap();
        assert!(volumes.check_absent("a").is_err());
        volumes.retire("a").unwrap();
        volumes.retire("a").unwrap();
        volumes.check_absent("a").unwrap();
        assert_eq!([read("a"), read(".old/a")], [None, Some("first".to_owned())]);
        receive("second").unwrap();
        assert_eq!([read("b"), read(".old/b")], [Some("second".to_owned()), Some("first".to_owned())]);
        let now = fs::metadata(volumes.dir().join(".old/b")).unwrap().ctime();
        volumes.remove_expired_copies(now + OLD_COPY_SECONDS - 600).unwrap();
        assert!(read(".old/a").is_some());
        volumes.remove_expired_copies(now + OLD_COPY_SECONDS + 1).unwrap();
        assert_eq!([read(".old/a"), read(".old/b"), read("a")], [None, None, Some("second".to_owned())]);
    }
}

//! Tells apart the people who deploy untracked files, of which each of them may have another version.
//!
//! A user name identifies a person or a CI job on any machine. The administrator's kubeconfig is shared, so with that,
//! each checkout counts as a person. CI jobs have a new checkout on every run, and all of them count as one.
//!
//! The cluster stores only a hash of the identity, called a mark, and stores it in Secrets.

use std::{collections::BTreeSet, fmt::Display, path::Path};

use copepod_api::{
    compose::file_transfer::{SentDigest, SentKind},
    hazards::{Hazard, HazardKind},
};

/// What can be observed about whoever runs a command.
#[derive(Clone, Default)]
pub struct Deployer {
    pub user: String,
    /// Whether the credential is the administrator's, which does not identify a person.
    pub is_shared: bool,
    pub is_ci_job: bool,
    pub host_name: String,
    /// Identifies the machine even if its host name follows the network, as it does on macOS.
    pub machine_id: Option<String>,
}

/// A deployer, in one directory.
#[derive(Clone, Default)]
pub struct ContentSender {
    /// The mark to record for new content.
    pub mark: u32,
    /// The mark of the machine and directory. Clients up to 0.5.0 record this one in volumes.
    pub checkout: u32,
    /// Takes the place of `checkout` after the host name has changed.
    renamed: u32,
    /// The mark that `release_marks` gives to an apply of this user from this path.
    released: u32,
    is_shared: bool,
}

impl Deployer {
    pub fn in_directory(&self, directory: &Path) -> ContentSender {
        let on_machine = |machine: &str| mark(&format!("{machine} {}", directory.display()));
        let checkout = on_machine(&self.host_name);
        let renamed = self.machine_id.as_deref().map_or(checkout, on_machine);
        let [of_user, released] = marks_of(&self.user, &copepod_compose::with_slashes(directory));
        let own = match (self.is_shared, self.is_ci_job) {
            (false, _) => of_user,
            (true, true) => mark("ci"),
            (true, false) => checkout,
        };
        ContentSender { mark: own, checkout, renamed, released, is_shared: self.is_shared }
    }
}

impl ContentSender {
    pub fn is_own(&self, mark: u32) -> bool {
        [self.mark, self.checkout, self.renamed, self.released].contains(&mark)
    }

    /// Returns the marks for a release. A volume has room for only one, and relies on the local index of sent files.
    pub fn marks(&self) -> [u32; 2] {
        [self.mark, if self.mark == self.checkout { self.renamed } else { self.mark }]
    }

    /// Returns the hazard of replacing somebody else's content with `what`.
    pub fn hazard(&self, subject: impl Display, what: &str) -> Hazard {
        let who = if self.is_shared { "another user or checkout" } else { "another user" };
        let effect = format!("replace what {who} has deployed with this machine's untracked {what}");

        let mut fix = "if your copy is old or for development, get the deployed one from whoever has it".to_owned();
        if self.is_shared {
            fix += "; to deploy your own files from several checkouts, create a user with `copepod user add`";
        }
        Hazard::new(HazardKind::ReplacesContent, subject, effect).with_fix(fix)
    }
}

/// Returns the marks for content whose release has recorded only a user and a directory.
pub(crate) fn release_marks(user: &str, directory: &str) -> BTreeSet<u32> {
    marks_of(user, directory).into()
}

fn marks_of(user: &str, directory: &str) -> [u32; 2] {
    [mark(&format!("user\0{user}")), mark(&format!("user\0{user}\0{directory}"))]
}

fn mark(identity: &str) -> u32 {
    u128::from_le_bytes(SentDigest::of(SentKind::File, identity.as_bytes()).0) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words are the user, the host, the directory, and optionally `ci`.
    fn sender(words: &str) -> ContentSender {
        let words: Vec<&str> = words.split(' ').collect();
        let deployer = Deployer {
            user: words[0].to_owned(),
            is_shared: words[0] == "admin",
            is_ci_job: words.len() > 3,
            host_name: words[1].to_owned(),
            machine_id: words[1].split_once('.').map(|(machine, _)| format!("id-of-{machine}")),
        };
        deployer.in_directory(Path::new(words[2]))
    }

    #[test]
    fn a_user_is_one_sender_and_a_shared_credential_is_one_per_checkout() {
        for (first, second, is_own) in [
            ("ann laptop /shop", "ann desktop /work/shop", true),
            ("ann laptop /shop", "bob laptop /shop", false),
            ("ci runner-1 /1 ci", "ci runner-2 /2", true),
            ("ci runner-1 /1 ci", "bob runner-2 /2 ci", false),
            ("admin laptop /shop", "admin laptop /shop", true),
            ("admin mac.home /shop", "admin mac.office /shop", true),
            ("admin laptop /shop", "admin other /shop", false),
            ("admin laptop /shop", "admin laptop /clone", false),
            ("admin laptop /shop", "ann laptop /shop", true),
            ("admin runner-1 /1 ci", "admin runner-2 /2 ci", true),
            ("admin runner-1 /1 ci", "admin laptop /shop", false),
        ] {
            let marks = sender(first).marks();
            assert_eq!(marks.into_iter().any(|mark| sender(second).is_own(mark)), is_own, "{first}, then {second}");
        }
    }

    #[test]
    fn a_release_without_marks_belongs_to_its_user_or_to_the_directory_of_a_shared_credential() {
        for (user, next, is_own) in [
            ("ann", "ann desktop /other", true),
            ("ann", "bob laptop /shop", false),
            ("admin", "admin laptop /shop", true),
            ("admin", "admin laptop /other", false),
        ] {
            let marks = release_marks(user, "/shop");
            assert_eq!(marks.into_iter().any(|mark| sender(next).is_own(mark)), is_own, "{user}, then {next}");
        }
    }
}
